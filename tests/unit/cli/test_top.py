"""`blixard top`: one sentence that says what matters, and parts that fit into the window."""

from __future__ import annotations

import datetime as dt
import fcntl
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from pathlib import Path

import msgspec
import pytest

from blixard.cli.views.overview import Overview, render_overview
from blixard.domain.identifiers.short_ids import shorten_id
from blixard.domain.job import NewJob
from blixard.domain.outcome import AttemptError
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.protocol.history import FunctionTimes, HistoryPoint, HistoryRange, KeyBacklog, Quantiles, Workload
from blixard.protocol.job_problems import JobProblem
from blixard.protocol.jobs import StatsView
from blixard.protocol.troubles import Trouble, summarize_status
from tests.unit.cli.fake_client import FakeClient, FakeStore
from tests.waiting import PATIENCE

NOW = dt.datetime(2026, 12, 22, 12, tzinfo=dt.UTC)


def stats(*, waits: int = 0, due_for: float | None = None, workers: int = 1, queues: int = 1) -> StatsView:
    counts = {JobState.PENDING: waits, JobState.IN_PROGRESS: 2}
    names = [f"queue-{number}" for number in range(queues)]
    return StatsView(
        jobs={state: n * queues for state, n in counts.items()},
        queues=dict.fromkeys(names, counts),
        workers={"online": workers} if workers else {},
        due_since={} if due_for is None else {names[0]: NOW - dt.timedelta(seconds=due_for)},
    )


def summary(given: StatsView) -> str:
    return summarize_status(given, given.workers.get("online", 0), [])


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (stats(), "All is well: 1 worker, 2 jobs running, nothing stuck"),
        (stats(waits=5, due_for=1), "All is well: 1 worker, 2 jobs running, nothing stuck"),
        (stats(waits=5, workers=0), "No worker is connected, and no jobs are waiting"),
    ],
)
def test_the_first_sentence_says_what_keeps_jobs_from_running(given: StatsView, said: str) -> None:
    assert said in summary(given)


@pytest.mark.parametrize(("width", "height"), [(80, 24), (200, 50), (50, 9), (20, 3)])
def test_it_fits_into_the_window(width: int, height: int) -> None:
    given = stats(waits=5, due_for=1, queues=90)
    glance = Overview(
        at=NOW, summary=summary(given), stats=given, last_hour=HistoryPoint(at=NOW), failing=[], running=[], failed=[]
    )
    lines = render_overview(glance, width, height)
    assert len(lines) == height
    assert max(len(text) for text, _ in lines) <= width


def test_troubles_leave_room_for_jobs_in_a_small_window() -> None:
    given = stats(waits=5, queues=3)
    failed = JobProblem(
        id=7, name="import", error="OSError", message="no space", pattern="", jobs=8, first_at=NOW, last_at=NOW
    )
    trouble = Trouble(
        code="labels",
        text="9 jobs like 'export' cannot run: no worker has the label gpu=a100",
        unblock="start one " * 12,
    )
    glance = Overview(
        at=NOW,
        summary="5 problems need attention",
        stats=given,
        last_hour=HistoryPoint(at=NOW),
        failing=[],
        running=[],
        failed=[],
        troubles=[trouble] * 5,
        problems=[failed] * 9,
    )
    small = [text for text, _ in render_overview(glance, 80, 24)]
    assert sum("export" in text for text in small) == 5
    assert sum("OSError" in text for text in small) >= 3
    assert "`blixard status`" in small[0]
    assert "start one" in " ".join(text for text, _ in render_overview(glance, 80, 60))


async def test_the_long_id_of_a_maps_job_stands_apart_from_its_name() -> None:
    client = FakeClient(FakeStore())
    job_id = "map_755d734c6122803f8bb3802c_1.00000004"
    await client.submit(JobSpec(name="thumb", payload=CommandPayload(argv=("true",))), NewJob(id=job_id))
    jobs = await client.jobs()
    given, last_hour = stats(), HistoryPoint(at=NOW)
    glance = Overview(
        at=NOW, summary="", stats=given, last_hour=last_hour, failing=[], running=jobs.jobs, failed=jobs.jobs
    )
    short = shorten_id(job_id)
    rows = [text.split() for text, _ in render_overview(glance, 200, 50) if short in text]
    assert [row[:2] for row in rows] == [[short, "thumb"]] * 2


def test_what_fails_every_minute_takes_one_line() -> None:
    problems = [
        JobProblem(
            id=7,
            name="sh",
            error="ExitCode",
            message="exit code 4: pay",
            pattern="",
            jobs=4_117,
            first_at=NOW,
            last_at=NOW,
        ),
        JobProblem(id=2, name="load", error="ValueError", message="", pattern="", jobs=1, first_at=NOW, last_at=NOW),
    ]
    glance = Overview(
        at=NOW,
        summary="",
        stats=stats(),
        last_hour=HistoryPoint(at=NOW),
        failing=[],
        running=[],
        failed=[],
        problems=problems,
    )
    lines = [text.split() for text, _ in render_overview(glance, 80, 50)]
    assert ["7", "4,117", "sh", "0s", "ExitCode:", "exit", "code", "4:", "pay"] in lines
    assert ["2", "1", "load", "0s", "ValueError"] in lines


async def test_colours_of_an_error_do_not_colour_the_window() -> None:
    client = FakeClient(FakeStore())
    await client.submit(JobSpec(name="thumb", payload=CommandPayload(argv=("true",))), NewJob(id="job_1"))
    (job,) = (await client.jobs()).jobs
    failed = msgspec.structs.replace(job, error=AttemptError(type="Busy", message="\x1b[1;31mall\x1b[0m\ntaken"))
    last_hour = HistoryPoint(at=NOW)
    glance = Overview(at=NOW, summary="", stats=stats(), last_hour=last_hour, failing=[], running=[], failed=[failed])
    (row,) = [text for text, _ in render_overview(glance, 200, 50) if "job_1" in text]
    assert row.endswith("Busy: all taken")


def blixard(data_dir: Path, *words: str) -> list[str]:
    return [sys.executable, "-m", "blixard", "--data-dir", str(data_dir), "top", *words]


def test_without_a_terminal_it_is_printed_once(tmp_path: Path) -> None:
    done = subprocess.run(blixard(tmp_path / "data"), capture_output=True, text=True, timeout=PATIENCE, check=True)
    assert done.stdout.startswith("No worker is connected")
    done = subprocess.run(
        blixard(tmp_path / "data", "--json"), capture_output=True, text=True, timeout=PATIENCE, check=True
    )
    assert msgspec.json.decode(done.stdout)["stats"]["jobs"] == {}


@pytest.mark.integration
@pytest.mark.parametrize(("key", "codes"), [(b"q", {0}), (b"\x03", {130, -signal.SIGINT})])
def test_a_key_ends_it_and_leaves_the_terminal_as_it_was(tmp_path: Path, key: bytes, codes: set[int]) -> None:
    master, slave = pty.openpty()
    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    before = termios.tcgetattr(slave)
    program = subprocess.Popen(
        blixard(tmp_path / "data", "--interval", "1h"),
        stdin=slave,
        stdout=slave,
        stderr=slave,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509 - no threads; Ctrl-C is the terminal's own
        env={**os.environ, "TERM": "xterm"},
    )
    try:
        shown, deadline = b"", time.monotonic() + PATIENCE
        while b"No worker is connected" not in shown and time.monotonic() < deadline:
            if select.select([master], [], [], 1)[0]:
                shown += os.read(master, 65_536)
        os.write(master, key)
        while program.poll() is None and time.monotonic() < deadline:
            if select.select([master], [], [], 0.1)[0]:
                shown += os.read(master, 65_536)
        assert program.returncode in codes, shown
        assert termios.tcgetattr(slave) == before
    finally:
        program.kill()
        program.wait()
        os.close(master)
        os.close(slave)


def test_it_names_busy_tenants_and_slow_functions() -> None:
    now, before = Quantiles(p50=2, p95=8, p99=9), Quantiles(p50=1, p95=1.5, p99=2)
    times = FunctionTimes(name="resize", jobs=1_200, running=now, previous_jobs=900, previous=before)
    workload = Workload(range=HistoryRange.HOUR, functions=[times], keys=[KeyBacklog(key="acme", waiting=4_000)])
    glance = Overview(
        at=NOW, summary="", stats=stats(), last_hour=HistoryPoint(at=NOW), failing=[], running=[], failed=[]
    )
    lines = [text.split() for text, _ in render_overview(msgspec.structs.replace(glance, workload=workload), 80, 24)]
    assert ["acme", "4,000"] in lines
    assert lines[-1][:2] == ["resize", "1,200"]
    assert lines[-1][-2:] == ["1.5", "s"]
