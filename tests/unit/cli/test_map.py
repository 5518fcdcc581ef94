"""`map`: one job a line, attached to again, in bounded memory, with results as they come."""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import signal
import tracemalloc
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard.cli.run.map_inputs import MapInputs
from blixard.cli.views.progress import LINE_SECONDS, LineDisplay, Tally, count_running, describe_progress, summarize
from blixard.domain.job import NewJob
from blixard.domain.outcome import AttemptError, AttemptTimes, OutcomeKind
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES, MAX_BATCH_JOBS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import LimitExceeded
from blixard.protocol.jobs import SubmitReply, SubmitRequest
from tests.support.cli import send_when_waiting
from tests.unit.cli.conftest import Said, Shell
from tests.unit.cli.fake_client import Ending, FakeClient


def _length(spec: JobSpec, job: NewJob) -> Ending:
    ((line,), _) = json.loads(bytes(job.arguments))
    if line.startswith("bad"):
        error = AttemptError(type="ValueError", message=f"{line}!", traceback=f"Traceback …\nValueError: {line}!\n")
        return Ending(outcome=OutcomeKind.FAILED, exit_code=1, error=error)
    return Ending(result=len(line))


@pytest.fixture
def mapping(shell: Shell, here: Path) -> Shell:
    shell.runner = _length
    (here / "list.txt").write_text("a\nbbb\n0\ndd\r\nbbb\n")
    return shell


def _json(said: Said) -> list[dict[str, object]]:
    return [json.loads(line) for line in said.out.splitlines()]


def test_each_line_is_one_job_and_json_tells_input_id_state_and_result(mapping: Shell) -> None:
    said = mapping.run("map", "--json", "facts.py:measure", "list.txt")
    assert said.code == 0
    assert [(line["input"], line["state"], line["result"]) for line in _json(said)] == [
        ("a", "completed", 1), ("bbb", "completed", 3), ("0", "completed", 1),
        ("dd", "completed", 2), ("bbb", "completed", 3),
    ]  # fmt: skip
    assert {line["id"] for line in _json(said)} == set(mapping.store.jobs)
    assert all(set(line) == {"input", "id", "state", "result"} for line in _json(said))
    assert "5 jobs: 5 completed; 5 ran now" in said.err


def test_headers_count_toward_the_size_of_a_request(mapping: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.client.submission.REQUEST_BYTES", 10_000)
    assert mapping.run("map", "--header", f"a={'x' * 8000}", "facts.py:measure", "list.txt").code == 0
    assert [len(request.jobs) for request in mapping.client.requests] == [1] * 5


def test_who_shares_an_output_directory_is_told_so(mapping: Shell) -> None:
    told = "these jobs share out/"
    for isolation, path, is_told in (("minimal", ".", True), ("minimal", "list.txt", False), ("standard", ".", False)):
        options = ["--isolation", isolation, "--allow-write", path]
        assert (told in mapping.run("map", *options, "facts.py:measure", "list.txt").err) is is_told


def test_a_typed_function_gets_what_its_annotation_says_of_a_line(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("0.10\n")
    mapping.run("map", "--typed", "facts.py:measure", "list.txt")
    (request,) = [request for client in mapping.clients for request in client.requests]
    assert json.loads(bytes(request.jobs[0].arguments)) == [[{"$command-line": "0.10"}], {}]


def test_only_so_many_jobs_are_submitted_and_not_ended_at_a_time(mapping: Shell) -> None:
    most = 0

    def watch(client: FakeClient) -> None:
        submit = client.submit_many

        async def counting(request: SubmitRequest) -> SubmitReply:
            nonlocal most
            reply = await submit(request)
            most = max(most, sum(not job.state.is_terminal for job in mapping.store.jobs.values()))
            return reply

        client.submit_many = counting  # type: ignore[method-assign]  # to look at the store with each request

    mapping.on_connect = watch
    said = mapping.run("map", "-j", "2", "facts.py:measure", "list.txt")
    assert (said.code, said.out) == (0, "a\t1\nbbb\t3\n0\t1\ndd\t2\nbbb\t3\n")
    assert most == 2


def test_without_json_a_line_has_input_and_result(mapping: Shell) -> None:
    assert mapping.run("map", "facts.py:measure", "list.txt").out == "a\t1\nbbb\t3\n0\t1\ndd\t2\nbbb\t3\n"


def test_the_list_may_come_from_standard_input(mapping: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"one\nthree")))
    assert mapping.run("map", "facts.py:measure", "-").out == "one\t3\nthree\t5\n"


def test_the_list_may_be_redirected_without_a_name(mapping: Shell, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (here / "list.txt").open(encoding="utf-8") as lines:
        monkeypatch.setattr("sys.stdin", lines)
        assert mapping.run("map", "facts.py:measure").out == mapping.run("map", "facts.py:measure", "list.txt").out
    with Path("/dev/null").open(encoding="utf-8") as nothing:
        monkeypatch.setattr("sys.stdin", nothing)
        said = mapping.run("map", "facts.py:measure")
    assert (said.code, said.err.splitlines()[0]) == (2, "error: missing argument 'LIST'")


def test_a_byte_order_mark_is_no_part_of_a_line(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("\ufeffa\n\ufeffbbb\n")  # two lists of Windows, joined
    assert mapping.run("map", "facts.py:measure", "list.txt").out == "a\t1\nbbb\t3\n"


def test_an_empty_list_is_nothing_to_do(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("")
    said = mapping.run("map", "facts.py:measure", "list.txt")
    assert (said.code, said.out, said.err) == (0, "", "list.txt is empty: nothing to do\n")


def test_failures_give_exit_code_1_and_are_told(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("good\nbad1\n")
    said = mapping.run("map", "--json", "facts.py:measure", "list.txt")
    assert said.code == 1
    failed = _json(said)[1]
    assert (failed["state"], failed["result"]) == ("failed", None)
    assert failed["error"] == {
        "type": "ValueError",
        "message": "bad1!",
        "traceback": "Traceback …\nValueError: bad1!\n",
    }
    assert "bad1:\nTraceback …\nValueError: bad1!" in said.err
    assert "2 jobs: 1 completed, 1 failed; 2 ran now" in said.err


def test_a_function_that_expects_numbers_is_told_to_get_text(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("1\n2\n")
    error = AttemptError(type="TypeError", message="unsupported operand type(s) for /: 'str' and 'int'")
    mapping.runner = lambda spec, job: Ending(outcome=OutcomeKind.FAILED, exit_code=1, error=error)
    assert (
        mapping.run("map", "facts.py:measure", "list.txt").err.count("hint: the function receives each line as text")
        == 1
    )


def test_the_same_hint_for_different_names_is_told_once(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("one.csv\ntwo.csv\n")

    def miss(spec: JobSpec, job: NewJob) -> Ending:
        ((line,), _) = json.loads(bytes(job.arguments))
        error = AttemptError(type="FileNotFoundError", message=f"no such file: '{line}'", hint=f"send {line} along")
        return Ending(outcome=OutcomeKind.FAILED, exit_code=1, error=error)

    mapping.runner = miss
    assert mapping.run("map", "facts.py:measure", "list.txt").err.count("hint: send") == 1


def test_what_blixard_says_of_a_job_is_told_once_for_the_map(mapping: Shell) -> None:
    output = (("stdout", b"blixard: out\n"), ("stderr", b"of its own\nblixard: not kept: a.csv\n"))
    mapping.runner = lambda spec, job: Ending(result=1, output=output)
    said = mapping.run("map", "facts.py:measure", "list.txt")
    assert said.code == 0
    assert said.err.count(": not kept: a.csv\n") == 1
    assert "blixard: out" not in said.err
    assert "of its own" not in said.err


def test_a_map_says_why_its_function_does_not_stay_warm(mapping: Shell) -> None:
    outputs = iter([(), (("stderr", b"blixard: this job's warm process is exiting\n"),)])
    mapping.runner = lambda spec, job: Ending(result=1, output=next(outputs, ()))
    assert mapping.run("map", "--warm", "facts.py:measure", "list.txt").err.count("warm process is exiting") == 1


def test_not_every_one_of_many_failures_is_told(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("".join(f"bad{n}\n" for n in range(100)))
    said = mapping.run("map", "facts.py:measure", "list.txt")
    assert said.err.count("Traceback") == 3
    assert said.err.count("ValueError: bad") == 20
    assert "--state failed --batch map_" in said.err


def test_a_fresh_map_that_was_interrupted_continues_with_resume(mapping: Shell) -> None:
    mapping.most = 2
    mapping.on_connect = lambda client: send_when_waiting(client, signal.SIGINT)
    said = mapping.run("map", "--fresh", "facts.py:measure", "list.txt")
    assert "the same command with --resume instead of --fresh to resume" in said.err
    mapping.most = None
    mapping.on_connect = lambda client: None
    assert "2 of 5 already completed" in mapping.run("map", "--resume", "facts.py:measure", "list.txt").err


def test_the_same_command_attaches_and_runs_only_what_is_not_completed(mapping: Shell) -> None:
    mapping.most = 2
    mapping.on_connect = lambda client: send_when_waiting(client, signal.SIGINT)
    first = mapping.run("map", "facts.py:measure", "list.txt")
    assert first.code == 130
    assert first.out == "a\t1\nbbb\t3\n"
    assert "run the same command with --resume to resume" in first.err
    mapping.most = None
    mapping.on_connect = lambda client: None
    second = mapping.run("map", "--resume", "facts.py:measure", "list.txt")
    assert second.code == 0
    assert "2 of 5 already completed" in second.err
    assert "5 jobs: 5 completed; 3 ran now" in second.err
    assert second.out == "a\t1\nbbb\t3\n0\t1\ndd\t2\nbbb\t3\n"
    assert mapping.client.requests == []
    assert [job.attempt for job in mapping.store.jobs.values()] == [1] * 5


def test_a_map_is_looked_at_and_cancelled_by_its_id(mapping: Shell) -> None:
    mapping.most = 2
    mapping.on_connect = lambda client: send_when_waiting(client, signal.SIGINT)
    mapping.run("map", "facts.py:measure", "list.txt")
    mapping.on_connect = lambda client: None
    (batch,) = mapping.store.batches
    said = mapping.run("job", batch)
    assert f"id           {batch}" in said.out
    assert "state        2 of 5 finished\njobs         2 completed, 3 pending" in said.out
    assert json.loads(mapping.run("job", "--json", batch).out)["counts"] == {"completed": 2, "pending": 3}
    assert mapping.run("cancel", batch).out == f"{batch}\t3 jobs cancelled\n"
    assert "all finished" in mapping.run("job", batch).out


def test_an_interrupt_cancels_no_job(mapping: Shell) -> None:
    mapping.most = 2
    mapping.on_connect = lambda client: send_when_waiting(client, signal.SIGTERM)
    assert mapping.run("map", "facts.py:measure", "list.txt").code == 143
    assert {job.state for job in mapping.store.jobs.values()} == {JobState.COMPLETED, JobState.PENDING}


def test_failed_jobs_of_a_map_run_again_and_completed_ones_do_not(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("good\nbad\n")
    mapping.run("map", "facts.py:measure", "list.txt")
    mapping.runner = lambda spec, job: Ending(result="again")
    said = mapping.run("map", "--resume", "facts.py:measure", "list.txt")
    assert (said.code, said.out) == (0, 'good\t4\nbad\t"again"\n')


def test_submission_goes_on_where_it_was_stopped(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text("".join(f"{n}\n" for n in range(2 * MAX_BATCH_JOBS + 10)))
    mapping.run("map", "facts.py:measure", "list.txt")
    assert [len(request.jobs) for request in mapping.client.requests] == [1000, 1000, 10]
    assert [request.first_index for request in mapping.client.requests] == [0, 1000, 2000]
    for job_id in list(mapping.store.jobs)[1500:]:
        del mapping.store.jobs[job_id]
    said = mapping.run("map", "--resume", "facts.py:measure", "list.txt")
    assert [(request.first_index, len(request.jobs)) for request in mapping.client.requests] == [(1500, 510)]
    assert len(said.out.splitlines()) == 2010


@pytest.mark.parametrize("change", ["code", "list", "option"])
def test_a_change_makes_a_new_map_and_says_so(mapping: Shell, here: Path, change: str) -> None:
    mapping.run("map", "facts.py:measure", "list.txt")
    if change == "code":
        (here / "facts.py").write_text("def measure(path):\n    return 0\n")
    if change == "list":
        (here / "list.txt").write_text("a\n")
    extra = ["--retries", "1"] if change == "option" else []
    said = mapping.run("map", *extra, "facts.py:measure", "list.txt")
    assert "this is a new map" in said.err
    assert len(mapping.store.batches) == 2


def test_files_travel_to_their_own_job_and_nothing_is_sent_twice(mapping: Shell, here: Path) -> None:
    (here / "sub").mkdir()
    for name in ("sub/a.txt", "b.txt", "c.txt"):
        (here / name).write_text("same" if name != "c.txt" else "other")
    (here / "list.txt").write_text(f"sub/a.txt\n./b.txt\n{here}/c.txt\nno file\n")
    said = mapping.run("map", "--files", "facts.py:measure", "list.txt")
    assert said.code == 0
    assert "--files: no local file for 1 line, starting with line 4: no file" in said.err
    jobs = mapping.client.requests[0].jobs
    assert [[item.path for item in job.inputs] for job in jobs] == [["sub/a.txt"], ["b.txt"], [f"{here}/c.txt"], []]
    assert len({item.digest for job in jobs for item in job.inputs}) == 2
    assert len(mapping.client.uploads) == 3  # the code and two contents
    (here / "b.txt").write_text("changed")
    mapping.run("map", "--files", "facts.py:measure", "list.txt")
    assert len(mapping.store.batches) == 2


def test_a_long_line_is_not_taken_for_a_file(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text(f"{'x' * 300}\n")
    assert mapping.run("map", "--files", "facts.py:measure", "list.txt").out.endswith("\t300\n")


def test_files_that_cannot_be_placed_are_refused(mapping: Shell, here: Path) -> None:
    (here / "list.txt").write_text(f"{here}/facts.py\n")
    said = mapping.run("map", "--files", "--isolation", "minimal", "facts.py:measure", "list.txt")
    assert (said.code, mapping.store.batches) == (2, {})
    assert "line 1" in said.err
    (here.parent / "above.txt").write_text("")
    (here / "list.txt").write_text("../above.txt\n")
    said = mapping.run("map", "--files", "facts.py:measure", "list.txt")
    assert said.code == 2
    assert "outside of the current directory" in said.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["facts.py:measure", "missing.txt"], "input list not found: missing.txt"),
        (["facts.py:measure", "."], "is a directory"),
        (["facts.py", "list.txt"], "not of the form FILE.py:FUNCTION\nhint: for example facts.py:measure"),
        (["--", "cat", "list.txt"], "xargs -n 1 blixard submit -- cat"),
        (["facts", "list.txt"], "not of the form FILE.py:FUNCTION"),
        (["facts.py:nope", "list.txt"], "has no function 'nope'"),
        (["missing.py:f", "list.txt"], "no such file: missing.py"),
        (
            ["facts.py:measure"],
            "pass a file with one input per line, or printf '%s\\n' value … | blixard map facts.py:measure -",
        ),
        (["list.txt", "facts.py:measure"], "hint: blixard map facts.py:measure list.txt"),
        (["wc", "-l", "mac.txt"], "no such option: -l"),
        (["wc", "mac.txt", "wide.txt"], "'wc' is a command"),
        (["facts.py:measure", "a", "b"], "value … | blixard map facts.py:measure -"),
        (["facts.py:measure", "mac.txt", "wide.txt"], "value … | blixard map --files facts.py:measure -"),
        (["--input", "x", "facts.py:measure", "list.txt"], "--input: file not found: x"),
        (["facts.py:measure", "book.xlsx"], "the list is not UTF-8 text"),
        (["facts.py:measure", "list.gz"], "the list is not UTF-8 text"),
        (["facts.py:measure", "binary.txt"], "the list is not UTF-8 text"),
        (["facts.py:measure", "wide.txt"], "iconv -f encoding -t UTF-8"),
        (["facts.py:measure", "unmarked.txt"], "the list is not UTF-8 text"),
        (["facts.py:measure", "print0.txt"], "add --null"),
    ],
)
def test_a_mistake_makes_no_map(mapping: Shell, here: Path, arguments: list[str], message: str) -> None:
    (here / "binary.txt").write_bytes(b"ok\n\xff\n")
    (here / "wide.txt").write_text("a\n", encoding="utf-16")
    (here / "unmarked.txt").write_text("a\nb\n", encoding="utf-16-le")
    (here / "print0.txt").write_bytes(b"./a\0./b\0")
    (here / "mac.txt").write_bytes(b"a\rb\r")
    with zipfile.ZipFile(here / "book.xlsx", "w") as book:
        book.writestr("xl/worksheets/sheet1.xml", "<worksheet/>")
    (here / "list.gz").write_bytes(gzip.compress(b"a\nb\n"))
    said = mapping.run("map", *arguments)
    assert (said.code, said.out, mapping.store.batches) == (2, "", {})
    assert message in said.err.lower().replace("utf-8", "UTF-8").replace("file.py:function", "FILE.py:FUNCTION")


@pytest.fixture
def inputs() -> Iterator[MapInputs]:
    with contextlib.closing(MapInputs()) as inputs:
        yield inputs


def _fill(inputs: MapInputs, data: bytes, *, null_terminated: bool = False) -> None:
    inputs.fill(io.BytesIO(data), with_files=False, isolation=Isolation.STANDARD, null_terminated=null_terminated)


def test_inputs_that_end_with_a_zero_byte_may_have_several_lines(inputs: MapInputs) -> None:
    _fill(inputs, b"a\nb\r\n\0c\0last", null_terminated=True)
    assert [inputs[number].line for number in range(len(inputs))] == ["a\nb\r\n", "c", "last"]


def test_an_endless_input_is_refused(inputs: MapInputs) -> None:
    with pytest.raises(LimitExceeded, match="line 2 of the list exceeds 1 MiB"):
        _fill(inputs, b"a\0" + b"x" * 5 * MAX_ARGUMENTS_BYTES, null_terminated=True)


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_lines_end_as_people_save_them(inputs: MapInputs, mark: str, ending: str) -> None:
    lines = ["Zürich", "x\u2028y\x0cz", "last"]
    _fill(inputs, (mark + ending.join(lines) + ending).encode())
    assert [inputs[number].line for number in range(len(inputs))] == lines


def test_a_line_at_the_limit_is_taken_and_one_beyond_is_refused(inputs: MapInputs) -> None:
    room = MAX_ARGUMENTS_BYTES - len('[[""],{}]')
    _fill(inputs, b"x" * room + b"\n" + b"x" * room)
    assert [len(inputs[n].arguments) for n in range(2)] == [MAX_ARGUMENTS_BYTES] * 2
    for beyond in (room + 1, MAX_ARGUMENTS_BYTES, MAX_ARGUMENTS_BYTES + 10):
        with pytest.raises(LimitExceeded, match="line 2"):
            _fill(inputs, b"a\n" + b"x" * beyond)


@pytest.mark.integration
@pytest.mark.release
def test_a_hundred_thousand_inputs_take_next_to_no_memory(inputs: MapInputs) -> None:
    tracemalloc.start()
    _fill(inputs, b"".join(b"some/path/number/%d.txt\n" % n for n in range(100_000)))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert inputs[99_999].line == "some/path/number/99999.txt"
    assert len(inputs) == 100_000
    assert peak < 20_000_000


def test_a_file_that_changes_meanwhile_is_told(mapping: Shell, here: Path) -> None:
    (here / "data.txt").write_text("before")
    (here / "list.txt").write_text("data.txt\n")

    def change(client: FakeClient) -> None:
        (here / "data.txt").write_text("after")

    mapping.on_connect = change
    said = mapping.run("map", "--files", "facts.py:measure", "list.txt")
    assert said.code == 2
    assert "data.txt has changed since the map started" in said.err


def test_progress_is_told_in_lines_now_and_then(capsys: pytest.CaptureFixture[str]) -> None:
    now = 0.0
    view = LineDisplay(clock=lambda: now)
    for second in range(101):
        now = float(second)
        view.show(Tally(total=200, completed=second, failed=0, running=2))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 100 / LINE_SECONDS
    assert lines[0] == "5/200 done, 0 failed, 2 running, 1/s, 3 min 15 s left"


@pytest.mark.parametrize(
    ("starting", "running", "is_advised"), [(2.0, 0.5, True), (2.0, 2.5, False), (0.5, 0.0, False)]
)
def test_a_map_whose_jobs_mostly_started_names_the_option_for_it(
    mapping: Shell, starting: float, running: float, is_advised: bool
) -> None:
    times = AttemptTimes(starting, running)
    mapping.runner = lambda _spec, _job: Ending(result=1, times=times)
    said = mapping.run("map", "--json", "facts.py:measure", "list.txt")
    assert ("the jobs spent 80% of their time starting up" in said.err) is is_advised
    assert ("--warm" in said.err) is is_advised
    assert [line["times"] for line in _json(said)] == [{"starting": starting, "running": running}] * 5


def test_a_map_in_an_image_suggests_forking_once(mapping: Shell) -> None:
    mapping.runner = lambda _spec, _job: Ending(result=1, times=AttemptTimes(2.0, 0.5))
    said = mapping.run("map", "--with", "pandas", "facts.py:measure", "list.txt")
    assert said.err.count("import their libraries on every run; use --warm=fork") == 1


def test_progress_counts_only_what_ran_now() -> None:
    tally = Tally(total=100, completed=60, failed=2, cancelled=1, before=50)
    assert describe_progress(tally, 10.0) == "63/100 done, 2 failed, 1.3/s, 28 s left"
    assert summarize(tally, 10.0) == "100 jobs: 60 completed, 2 failed, 1 cancelled; 13 ran now in 10 s (1.3/s)"


def test_failed_jobs_that_run_again_give_no_negative_rate() -> None:
    tally = Tally(total=100, completed=60, before=80)
    assert (tally.rate(10.0), tally.estimate_remaining(10.0)) == (0.0, None)


def test_quiet_says_nothing_but_results(mapping: Shell) -> None:
    said = mapping.run("-q", "map", "facts.py:measure", "list.txt")
    assert said.err == ""
    assert len(said.out.splitlines()) == 5


@pytest.mark.parametrize(
    ("values", "message", "hint"),
    [
        (["1", "2", "3"], "got 3 values", r"printf '%s\n' VALUE … | blixard map facts.py:measure -"),
        (["1"], "input list not found: 1", r"printf '%s\n' VALUE … | blixard map facts.py:measure -"),
        (
            ["my files"],
            "my files is a directory",
            r"printf '%s\n' 'my files'/* | blixard map --files facts.py:measure -",
        ),
    ],
)
def test_values_in_place_of_a_list_are_told_how_they_are_passed(
    mapping: Shell, here: Path, values: list[str], message: str, hint: str
) -> None:
    (here / "my files").mkdir()
    said = mapping.run("map", "facts.py:measure", *values)
    assert (said.code, said.out) == (2, "")
    assert message in said.err
    assert hint in said.err


def test_the_first_jobs_begin_while_large_files_are_still_being_stored(shell: Shell, here: Path) -> None:
    for name, size in (("a", 3), ("b", 3), ("c", 0), ("d", 0)):
        (here / name).write_bytes(bytes(size << 20))
    (here / "list.txt").write_text("a\nb\nc\nd\n")
    assert shell.run("map", "--files", "facts.py:measure", "list.txt").code == 0
    assert [len(request.jobs) for request in shell.clients[-1].requests] == [1, 3]


@pytest.mark.parametrize(
    ("name", "text", "is_csv"),
    [
        ("list.CSV", "name\nAda\n", True),
        ("list.txt", 'name,note\nAda,"two\nlines"\n', True),
        ("list.txt", "name;born\nAda;1815\n", True),
        ("list.txt", "Hello, world\nGood day, all\n", False),
        ("list.txt", '{"a":1,"b":2}\n{"a":3,"b":4}\n', False),
    ],
)
def test_a_list_that_is_csv_gets_a_note(mapping, here, name, text, is_csv):
    (here / name).write_text(text)
    said = mapping.run("map", "facts.py:measure", name)
    assert (said.code, len(mapping.store.jobs)) == (0, text.count("\n"))
    assert ("looks like CSV" in said.err) is is_csv


@pytest.mark.parametrize(("claimed", "shown"), [(0, 1), (3, 0)])
def test_running_jobs_are_counted_only_if_every_start_has_been_reported(claimed, shown):
    assert count_running({JobState.CLAIMED: claimed, JobState.IN_PROGRESS: 1}) == shown


@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("items.json", '[\n{"a":1},\n{"a":2}\n]\n', "a JSON document"),
        ("list", '[{"a":1},\n{"a":2}]\n', "a JSON document"),
        ("list", '["a", "b"]\n', "a JSON document"),
        ("items.yaml", "- a\n- b\n", "YAML"),
        ("items.json", "[1]\n[2]\n", ""),
        ("list", "[INFO] started\n[2026-01-01] done\n", ""),
    ],
)
def test_a_structured_list_gets_a_note(mapping, here, name, text, kind):
    (here / name).write_text(text)
    said = mapping.run("map", "facts.py:measure", name)
    assert (said.code, f"looks like {kind}" in said.err) == (0, bool(kind))
