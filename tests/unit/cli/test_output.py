"""How values and tables look, on wide and narrow terminals and in pipes."""

from __future__ import annotations

import datetime as dt
import io
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from blixard.cli.error_report import show_error
from blixard.cli.output import fit_columns, note, print_json, print_line, print_table
from blixard.cli.views.job_view import print_jobs
from blixard.domain.outcome import AttemptError
from blixard.domain.payload import Runtime
from blixard.domain.requirements import Isolation
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import format_duration
from blixard.protocol.jobs import JobView
from blixard.protocol.schedules import BackfillReply


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "-"), (0.0, "0 ms"), (0.00051, "0.51 ms"), (0.25, "250 ms"),
        (0.9999, "1 s"), (1.5, "1.5 s"), (59.9, "59.9 s"),
        (59.99, "1 min"), (61.0, "1 min 1 s"), (3600.0, "1 h"), (90_000.0, "1 d 1 h"),
    ],
)  # fmt: skip
def test_durations_are_short(seconds: float | None, text: str) -> None:
    assert format_duration(seconds) == text


def test_columns_are_left_out_from_the_right_and_three_always_stay() -> None:
    widths = [30, 9, 40, 5, 5]
    assert fit_columns(widths, {0, 1}, 200) == widths
    assert fit_columns(widths, {0, 1}, 80) == [30, 9, 21, 5, 5]
    assert fit_columns(widths, {0, 1}, 71) == [30, 9, 12, 5, 5]
    assert fit_columns(widths, {0, 1}, 70) == [30, 9, 18, 5]
    assert fit_columns(widths, {0, 1}, 20) == [30, 9, 12]
    assert fit_columns([90, 9, 21], {0, 1}, 80) == [53, 9, 12], "a long name takes several lines"


class Tty(io.StringIO):
    def isatty(self) -> bool:
        return True


ROWS = [["job_01m85616dc1sz6p13d4pvm66ag", "completed", "a very long name that is cut somewhere", "5s", "default"]]


@pytest.mark.parametrize("width", [40, 60, 80, 120])
def test_the_id_and_the_state_are_never_cut(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], width: int
) -> None:
    stream = Tty()
    monkeypatch.setattr("sys.stdout", stream)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("NO_COLOR", "1")
    print_table(["ID", "STATE", "NAME", "AGE", "QUEUE"], ROWS, state="STATE")
    text = stream.getvalue()
    assert "job_01m85616dc1sz6p13d4pvm66ag  completed" in text or width < 60
    assert "job_01m85616dc1sz6p13d4pvm66ag" in text
    assert ("default" in text) == (width >= 80)
    assert "\x1b[3" not in text
    assert ("too narrow for" in capsys.readouterr().err) == (width < 80)


JOB = JobView(
    id="map_795ddced66d09df5663ce388_1.00000002", namespace="default",
    name="prices.py:read", state=JobState.FAILED, queue="default",
    runtime=Runtime.PYTHON, isolation=Isolation.STANDARD, priority=0, tags=(), attempt=1, failures=1, lost=0,
    created_at=dt.datetime(2026, 12, 1, tzinfo=dt.UTC), updated_at=dt.datetime(2026, 12, 1, tzinfo=dt.UTC),
    run_at=dt.datetime(2026, 12, 1, tzinfo=dt.UTC),
    started_at=None, finished_at=dt.datetime(2026, 12, 2, tzinfo=dt.UTC), duration=1.0,
    worker="w", batch=None, batch_index=None,
    exit_code=1, outcome=None,
    error=AttemptError(type="PermissionError", message="Permission denied: 'a.csv'"), cancel_requested=False,
)  # fmt: skip


def test_a_list_of_jobs_answers_at_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = Tty()
    monkeypatch.setattr("sys.stdout", stream)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "80")
    print_jobs([msgspec.structs.replace(JOB, finished_at=dt.datetime.now(dt.UTC) - dt.timedelta(minutes=5))])
    head, row = re.sub(r"\x1b\[\d*m", "", stream.getvalue()).splitlines()
    assert head.split() == ["ID", "STATE", "SINCE", "NAME", "ERROR"]
    assert row.startswith("map_795ddced.._1.2  failed  5m     prices.py:read  PermissionError: Perm")
    assert len(row) <= 80
    monkeypatch.setenv("COLUMNS", "150")
    scheduled = msgspec.structs.replace(
        JOB,
        id=f"sch_{26 * '1'}.2026-12-01T00:00:00Z",
        error=AttemptError(type="ExitCode", message="the job ended with exit code 1"),
    )
    print_jobs([JOB, scheduled])
    assert JOB.id in stream.getvalue()
    assert "PermissionError: Permission denied" in stream.getvalue()
    assert re.search(r"^sch_11111111\.\.00:00Z .* exit code 1 ", stream.getvalue(), re.MULTILINE)


def test_a_search_shows_the_matching_call(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    job = msgspec.structs.replace(JOB, call=f'read("{"x" * 90}", order=14711)', error=None)
    print_jobs([job], contains="4711")
    assert [line.split("\t")[8] for line in capsys.readouterr().out.splitlines()] == ["CALL", job.call]
    stream = Tty()
    with monkeypatch.context() as patch:
        patch.setattr("sys.stdout", stream)
        patch.setenv("COLUMNS", "80")
        print_jobs([job], contains="4711")
    assert "order=14711" in stream.getvalue()


def test_programs_read_the_columns_that_they_know(capsys: pytest.CaptureFixture[str]) -> None:
    print_jobs([JOB])
    head, row = capsys.readouterr().out.splitlines()
    assert head == "ID\tSTATE\tNAME\tAGE\tDURATION\tATTEMPT\tEXIT\tQUEUE"
    assert row.startswith(f"{JOB.id}\tfailed\tprices.py:read\t")


def test_times_are_never_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = Tty()
    monkeypatch.setattr("sys.stdout", stream)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "60")
    print_table(
        ["NAME", "WHEN", "NEXT", "LAST"], [["nightly", "0 3 * * * (Europe/Berlin)", "2026-12-23 03:00:00", "-"]]
    )
    assert "2026-12-23 03:00:00" in stream.getvalue()


def test_a_cell_of_several_lines_stays_one_line_in_a_pipe(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["A", "B"], [["x\ny", "1\t2"]])
    assert capsys.readouterr().out == "A\tB\nx y\t1 2\n"


@pytest.mark.parametrize("name", ["stdout", "stderr"])
def test_a_slow_reader_of_a_pipe_that_does_not_block_gets_everything(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """As another program leaves a terminal or pipe that it shares with us."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    text = "x" * 1_000_000
    content = f"{text}\n".encode() if name == "stdout" else f"error: {text}\n".encode()
    with ThreadPoolExecutor(1) as pool, os.fdopen(reading, "rb") as reader:
        with os.fdopen(writing, "w") as stream:
            monkeypatch.setattr(f"sys.{name}", stream)
            written = pool.submit(print_line if name == "stdout" else show_error, text)
            time.sleep(0.2)  # sleep: the pipe is full meanwhile
            found = reader.read(len(content))
            written.result(60)
            monkeypatch.undo()
        assert found == content


def test_a_message_is_wrapped_between_words_and_its_commands_stay_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = Tty()
    monkeypatch.setattr("sys.stderr", stream)
    monkeypatch.setattr("blixard.cli.output.write_error", lambda data: stream.write(data.decode()))
    monkeypatch.setenv("COLUMNS", "40")
    command = "`blixard retry --failed --name charge_card --ended-since 1h`"
    note(
        f"the server refuses this job: {command} runs it again\n    an indented line of code that is longer than the "
        f"terminal is wide"
    )
    lines = stream.getvalue().splitlines()
    assert lines == [
        "the server refuses this job:",
        command,
        "runs it again",
        "    an indented line of code that is longer than the terminal is wide",
    ]


def test_cut_columns_share_the_room() -> None:
    assert fit_columns([20, 9, 5, 60, 60], {0, 1}, 84) == [20, 9, 5, 20, 20]


def test_json_omits_an_unset_field(capsys):
    print_json(BackfillReply(ids=[], created=0))
    assert capsys.readouterr().out == '{"ids":[],"created":0}\n'


def test_json_output_resolves_no_annotations(monkeypatch, capfd):
    class Row(msgspec.Struct, rename="camel", omit_defaults=True, tag="row"):
        job_id: int
        note: str | None = None
        missing: int | msgspec.UnsetType = msgspec.UNSET

    resolved = []
    find_fields = msgspec.structs.fields
    monkeypatch.setattr(msgspec.structs, "fields", lambda value: resolved.append(value) or find_fields(value))
    print_json([Row(1), Row(2)])
    assert msgspec.json.decode(capfd.readouterr().out) == [{"type": "row", "jobId": n, "note": None} for n in (1, 2)]
    assert resolved == []
