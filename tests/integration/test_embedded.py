"""The embedded client with real backends: a data directory, a child worker, and what remains when processes die."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import psutil
import pytest

from blixard.config.settings import Settings
from blixard.domain.dependency import Dependency
from blixard.domain.job import NewJob
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import CommandPayload, FunctionPayload, Payload, ScriptPayload, WasmPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules.limits import MAX_INLINE_RESULT_BYTES
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.embedded.client import EmbeddedClient
from blixard.errors import ConfigError, JobNotFound, NotSupportedHere, StoreUnavailable, WaitTimedOut, WorkerError
from blixard.execution.bundling.archive import pack
from tests.integration.embedded_program import settings_for
from tests.integration.serve_rig import running
from tests.support.processes import is_alive
from tests.waiting import PATIENCE, until, until_async

PROGRAM = Path(__file__).with_name("embedded_program.py")
FORTY_TWO = bytes.fromhex(  # (module (func (export "answer") (result i32) i32.const 42))
    "0061736d010000000105016000017f03020100070a0106616e7377657200000a06010400412a0b"
)


def spec(payload: Payload, **fields: object) -> JobSpec:
    return msgspec.convert(
        {"name": "job", "payload": payload, "requirements": JobRequirements(isolation=Isolation.MINIMAL), **fields},
        JobSpec,
    )


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return settings_for(tmp_path / "data")


async def test_a_function_returns_its_value_and_a_script_its_exit_code_and_output(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        code = pack(
            {"shop.py": b"def total(*prices):\n    print('adding', len(prices))\n    return {'sum': sum(prices)}\n"}
        )
        bundle = await client.put_blob(code)
        job = await client.submit(
            spec(FunctionPayload(function="shop:total", bundle=bundle)),
            NewJob(arguments=msgspec.Raw(b"[[1,2,3],{}]")),
        )
        result = await client.result(job, timeout=PATIENCE)
        assert result.error is None
        assert msgspec.json.decode(result.result or b"null") == {"sum": 6}
        page = await client.logs(job)
        assert b"".join(entry.data for entry in page.entries) == b"adding 3\n"
        assert page.ended

        script = await client.put_blob(pack({"main.py": b"import sys\nprint(sys.argv[1:])\nsys.exit(3)\n"}))
        job = await client.submit(
            spec(ScriptPayload(path="main.py", bundle=script)), NewJob(arguments=msgspec.Raw(b'["--n","3"]'))
        )
        result = await client.result(job, timeout=PATIENCE)
        assert (result.state, result.exit_code) == (JobState.FAILED, 3)
        page = await client.logs(job)
        assert b"".join(entry.data for entry in page.entries) == b"['--n', '3']\n"


@pytest.mark.default
async def test_a_command_and_a_wasm_function(settings: Settings) -> None:
    settings = settings.model_copy(update={"worker": settings.worker.model_copy(update={"types": ()})})
    async with EmbeddedClient(settings) as client:
        module = await client.put_blob(FORTY_TWO)
        wasm = await client.submit(spec(WasmPayload(module=module, function="answer")))
        command = await client.submit(spec(CommandPayload(argv=("sh", "-c", "echo out; echo err >&2; exit 7"))))
        result = await client.result(wasm, timeout=PATIENCE)
        assert result.error is None
        assert msgspec.json.decode(result.result or b"null") in (42, [42])
        result = await client.result(command, timeout=PATIENCE)
        assert result.exit_code == 7
        entries = (await client.logs(command)).entries
        assert {(entry.stream, entry.data) for entry in entries} == {("stdout", b"out\n"), ("stderr", b"err\n")}


async def test_a_large_result_comes_as_a_blob(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        code = await client.put_blob(pack({"big.py": b"def make(n):\n    return 'x' * n\n"}))
        job = await client.submit(
            spec(FunctionPayload(function="big:make", bundle=code)),
            NewJob(arguments=msgspec.Raw(b"[[%d],{}]" % MAX_INLINE_RESULT_BYTES)),
        )
        result = await client.result(job, timeout=PATIENCE)
        assert result.result is None
        assert result.result_blob is not None
        content = await client.get_blob(result.result_blob)
        assert len(msgspec.json.decode(content)) == MAX_INLINE_RESULT_BYTES
        assert b"".join([piece async for piece in client.stream_blob(result.result_blob)]) == content


async def time_cancel(client: EmbeddedClient) -> float:
    """Return how many seconds a running job lives on when it is cancelled."""
    job = await client.submit(spec(CommandPayload(argv=("sleep", "1000"))))
    waiting = asyncio.create_task(client.result(job, timeout=PATIENCE))
    async with asyncio.timeout(PATIENCE):
        while (await client.job(job)).state is not JobState.IN_PROGRESS:
            await client.wait([job], wait=0.05)
    started = time.monotonic()
    await client.cancel(job)
    result = await waiting
    assert (result.state, result.outcome) == (JobState.CANCELLED, OutcomeKind.CANCELLED)
    return time.monotonic() - started


async def test_cancel_ends_a_running_job(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        await time_cancel(client)


@pytest.mark.alone
async def test_cancel_ends_a_running_job_within_a_second(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        assert await time_cancel(client) < 5.0, "a second, and some for a slow machine"


async def test_submitting_starts_nothing_and_leaves_the_job_to_the_next_process(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("true",))))
        assert client.worker_pid is None
        with pytest.raises(JobNotFound):
            await client.job("no-such-job")
    async with EmbeddedClient(settings) as client:
        assert (await client.result(job, timeout=PATIENCE)).state is JobState.COMPLETED


async def test_what_others_left_is_run_by_whoever_waits_for_it_and_by_nobody_else(
    settings: Settings, tmp_path: Path
) -> None:
    mark = tmp_path / "mark"

    def writing(word: str, *, after: str | None = None) -> tuple[JobSpec, NewJob]:
        return spec(CommandPayload(argv=("sh", "-c", f"echo {word} >> {mark}"))), NewJob(
            after=(Dependency(job=after),) if after else ()
        )

    async with EmbeddedClient(settings) as gone:
        left = await gone.submit(*writing("left"))
        first = await gone.submit(*writing("first"))
        second = await gone.submit(*writing("second", after=first))
    async with EmbeddedClient(settings) as client:
        own = await client.submit(*writing("own"))
        assert (await client.result(own, timeout=PATIENCE)).state is JobState.COMPLETED
        third = await client.submit(*writing("third", after=second))
        assert (await client.result(third, timeout=PATIENCE)).state is JobState.COMPLETED
        assert mark.read_text().split() == ["own", "first", "second", "third"]
        detail = await client.job(left)
        assert (detail.state, detail.attempts) == (JobState.PENDING, [])
        assert (await client.result(left, timeout=PATIENCE)).state is JobState.COMPLETED


async def test_what_has_begun_is_given_back_by_name(settings: Settings) -> None:
    told: list[str] = []
    settings = settings.model_copy(update={"server": settings.server.model_copy(update={"shutdown_grace": 0.0})})
    async with EmbeddedClient(settings, notify=told.append) as client:
        long = await client.submit(spec(CommandPayload(argv=("sleep", "600"))))
        async with asyncio.timeout(PATIENCE):
            while (await client.job(long)).state is not JobState.IN_PROGRESS:
                await client.wait([long], wait=0.1)
    assert len(told) == 1
    assert f"blixard wait {long}" in told[0]
    async with EmbeddedClient(settings) as reader:
        job = await reader.job(long)
        assert (job.state, job.attempts[-1].outcome) == (JobState.PENDING, OutcomeKind.RELEASED)


async def test_a_wait_that_is_over_says_so_and_the_job_goes_on(settings: Settings, tmp_path: Path) -> None:
    go = tmp_path / "go"
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("sh", "-c", f"until [ -e {go} ]; do sleep 0.05; done"))))
        with pytest.raises(WaitTimedOut):
            await client.result(job, timeout=0.01)
        go.touch()
        assert (await client.result(job, timeout=PATIENCE)).state is JobState.COMPLETED


async def test_a_killed_worker_is_started_again_and_the_job_runs_again(settings: Settings, tmp_path: Path) -> None:
    marks = tmp_path / "marks"
    script = f"echo run >> {marks}; [ $(wc -l < {marks}) -gt 1 ] || exec sleep 1000"
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("sh", "-c", script))))
        waiting = asyncio.create_task(client.result(job, timeout=PATIENCE))
        await until_async(marks.exists, "the job starts")
        # The store must know of the start, too.
        while (await client.job(job)).state is not JobState.IN_PROGRESS:  # noqa: ASYNC110 - another process reports it
            await asyncio.sleep(0.05)
        first = client.worker_pid
        assert first is not None
        os.kill(first, signal.SIGKILL)
        assert (await waiting).state is JobState.COMPLETED
        assert marks.read_text() == "run\nrun\n"
        assert client.worker_pid not in {first, None}
        attempts = (await client.job(job)).attempts
        assert [attempt.outcome for attempt in attempts] == [OutcomeKind.LOST, OutcomeKind.COMPLETED]


async def test_a_worker_that_cannot_start_is_an_error_with_its_words(settings: Settings, tmp_path: Path) -> None:
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("true",))))
        scratch = settings.storage.data_dir / "scratch"
        scratch.write_text("a file where a directory must be")
        with pytest.raises(WorkerError, match="scratch"):
            await client.result(job, timeout=PATIENCE)


async def test_a_job_that_the_own_worker_can_never_run_is_an_error_and_not_a_wait_for_ever(settings: Settings) -> None:
    """Such as one at isolation standard on a host without user namespaces: here, a label that no worker has."""
    needs = JobRequirements(isolation=Isolation.MINIMAL, labels={"zone": "moon"})
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("true",)), requirements=needs))
        for waiting in (client.result(job, timeout=PATIENCE), client.wait([job], wait=PATIENCE)):
            with pytest.raises(NotSupportedHere, match="it lacks the label zone=moon") as caught:
                await waiting
        assert job in caught.value.message
        assert "doctor" in (caught.value.hint or "")
        assert (await client.job(job)).state is JobState.PENDING, "nothing is lost"


@pytest.mark.parametrize("number", [pytest.param(signal.SIGTERM, marks=pytest.mark.release), signal.SIGKILL])
async def test_it_goes_on_by_itself_when_the_server_of_its_directory_has_ended(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    monkeypatch.setattr(
        "blixard.embedded.client.RESTART_SECONDS", 10 * PATIENCE
    )  # one that has ended is not waited for
    with running(settings.storage.data_dir) as server:
        async with EmbeddedClient(settings) as client:
            before = await client.submit(spec(CommandPayload(argv=("true",))))
            assert client.worker_pid is None
            server.signal(number)
            server.end()
            after = await client.submit(spec(CommandPayload(argv=("true",))))
            assert (await client.result(after, timeout=PATIENCE)).state is JobState.COMPLETED
            assert [job.id for job in (await client.jobs()).jobs] == [after, before]


async def test_a_server_that_starts_gets_what_was_submitted_without_it(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        before = await client.submit(spec(CommandPayload(argv=("true",))))
        with running(settings.storage.data_dir, worker=True):
            async with asyncio.timeout(PATIENCE):
                state = JobState.PENDING
                while state is not JobState.COMPLETED:  # looking is not waiting: nobody here runs it
                    await asyncio.sleep(0.1)
                    state = (await client.job(before)).state
            after = await client.submit(spec(CommandPayload(argv=("true",))))
            assert (await client.result(after, timeout=PATIENCE)).state is JobState.COMPLETED
            assert client.worker_pid is None


async def test_a_data_directory_that_is_deleted_ends_the_wait(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("sleep", "600"))))
        async with asyncio.timeout(PATIENCE):
            while (await client.job(job)).state is not JobState.IN_PROGRESS:
                await client.wait([job], wait=0.1)
        shutil.rmtree(settings.storage.data_dir, ignore_errors=True)  # its worker still writes there
        with pytest.raises(StoreUnavailable, match="deleted or replaced"):
            await client.result(job, timeout=PATIENCE)


async def test_a_directory_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    blocked = tmp_path / "blocked"
    blocked.write_text("")
    with pytest.raises(ConfigError, match="blocked"):
        async with EmbeddedClient(settings_for(blocked / "data")):
            raise AssertionError("opened")


async def test_closing_leaves_no_process_no_lock_and_no_scratch(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        job = await client.submit(spec(CommandPayload(argv=("true",))))
        await client.result(job, timeout=PATIENCE)
        pid = client.worker_pid
    data_dir = settings.storage.data_dir
    assert pid is not None
    assert not psutil.pid_exists(pid)
    assert list((data_dir / "sessions").iterdir()) == []
    assert list((data_dir / "submitters").iterdir()) == []
    assert list((data_dir / "scratch").iterdir()) == []


def start(data_dir: Path, total: int, seconds: str, marks: Path) -> subprocess.Popen[str]:
    command = [sys.executable, str(PROGRAM), str(data_dir), "batch", str(total), seconds, str(marks)]
    environment = {**os.environ, "PYTHONPATH": str(PROGRAM.parents[2])}
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)


def list_descendants(pid: int) -> list[psutil.Process]:
    return psutil.Process(pid).children(recursive=True)


def test_kill_9_of_the_parent_leaves_no_process_and_the_next_one_goes_on_at_once(tmp_path: Path) -> None:
    marks = tmp_path / "marks"
    marks.mkdir()
    total = 40
    first = start(tmp_path / "data", total, "0.05", marks)
    assert first.stdout is not None
    lines = [first.stdout.readline() for _ in range(5)]
    assert lines[0].startswith("created")
    family = list_descendants(first.pid)
    first.kill()
    first.wait()
    first.stdout.close()
    until(lambda: not any(map(is_alive, family)), "all are gone")
    assert family, "there was a worker"

    second = start(tmp_path / "data", total, "0.05", marks)
    output, _ = second.communicate(timeout=PATIENCE)
    assert second.returncode == 0
    found, *results = output.splitlines()
    assert found.startswith("found")
    assert sorted(int(line.split()[0]) for line in results) == list(range(total))
    assert {line.split()[1] for line in results} == {"completed"}
    runs = {mark.name: len(mark.read_text().splitlines()) for mark in marks.iterdir()}
    assert {runs[line.split()[0]] for line in lines[1:]} == {1}, "what was reported when the parent was killed ran once"
    assert max(runs.values()) <= 2
