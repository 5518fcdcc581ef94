"""Which thread an installed app's functions run in, how they are stopped, and what the next job inherits."""

import asyncio
import shutil

import msgspec
import psutil
import pytest

import blixard
from blixard.errors import ConfigError
from blixard.execution.backends.contract import StopReason
from tests.conformance.backends.harness import Recorder
from tests.support import threads_app
from tests.support.app_backend import call, results, started, stop_job
from tests.waiting import PATIENCE, until_async

NEED_MAIN_THREAD = ["sets_handler", "runs_loop", "query"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    shutil.copy(threads_app.__file__, tmp_path / "shop.py")
    monkeypatch.chdir(tmp_path)


def count_records(directory):
    return (directory / "records").read_text().count("ERROR:blixard.job")


async def test_functions_have_the_main_thread(tmp_path):
    names = [*NEED_MAIN_THREAD, "on_loop", "calls_loop"] * 2
    async with started(tmp_path) as backend:
        assert await results(backend, map(call, names)) == [1] * 10
    assert list(tmp_path.glob("exited-*"))


async def test_asynchronous_lifespan(tmp_path, monkeypatch):
    monkeypatch.setenv("ASYNC_LIFESPAN", "1")
    async with started(tmp_path) as backend:
        assert await results(backend, map(call, ["sets_handler", "on_loop", "calls_loop"])) == [1] * 3
    assert list(tmp_path.glob("exited-*"))


async def test_a_timeout_interrupts_and_replaces_the_process(tmp_path):
    async with started(tmp_path) as backend:
        (before,) = await results(backend, [call("pid")])
        (outcome, lines), after = await asyncio.gather(stop_job(backend, "hangs"), results(backend, [call("pid")]))
        await until_async(lambda: not psutil.pid_exists(int(lines[0])))
    assert (outcome.kind, lines[1]) == ("timed_out", "timed out: True")
    assert "in hangs" in outcome.error.traceback
    assert after[0] != before
    assert (tmp_path / f"exited-{before}").exists()
    assert count_records(tmp_path) == 1


@pytest.mark.parametrize(
    ("reason", "kind"),
    [(StopReason.CANCEL, "cancelled"), pytest.param(StopReason.KILL, "lost", marks=pytest.mark.release)],
)
async def test_other_stops_are_not_errors(tmp_path, monkeypatch, reason, kind):
    monkeypatch.setattr("blixard.execution.backends.installed.process.UNWIND_SECONDS", PATIENCE)
    async with started(tmp_path) as backend:
        await stop_job(backend, "awaits", reason)
        outcome, lines = await stop_job(backend, "hangs", reason)
    assert (outcome.kind, lines[1]) == (kind, "timed out: False")
    assert count_records(tmp_path) == 0


async def test_cooperative_jobs_keep_their_process(tmp_path):
    async with started(tmp_path) as backend:
        before = await results(backend, [call("pid")])
        outcome, lines = await stop_job(backend, "polls")
        assert (outcome.kind, lines[1]) == ("timed_out", "finished")
        for name in ("awaits", "wraps"):
            outcome, _ = await stop_job(backend, name)
            assert "CancelledError" in outcome.error.traceback or "in awaits" in outcome.error.traceback
        assert await results(backend, [call("pid")]) == before
        await stop_job(backend, "wraps", StopReason.CANCEL)
    assert count_records(tmp_path) == 3


@pytest.mark.parametrize(("main_thread", "concurrency"), [("False", 1), ("", 2)])
async def test_errors_in_threads_name_the_option(tmp_path, monkeypatch, main_thread, concurrency):
    monkeypatch.setenv("MAIN_THREAD", main_thread)
    async with started(tmp_path, concurrency=concurrency) as backend:
        errors = await results(backend, map(call, NEED_MAIN_THREAD))
        late, _ = await stop_job(backend, "returns_late")
        hung, _ = await stop_job(backend, "hangs", kill=True)
    assert all("main_thread=True" in error.hint for error in [*errors, late.error, hung.error])
    assert late.kind == "timed_out"
    assert "ran to its end" in late.error.message
    assert "ran to its end" not in hung.error.message
    assert "in hangs" in hung.error.traceback


async def test_errors_on_the_loop_name_the_option(tmp_path, monkeypatch):
    async with started(tmp_path) as backend:
        (error,) = await results(backend, [call("queries_on_loop")])
    assert "main_thread=False" in error.hint
    monkeypatch.setenv("ASYNC_LIFESPAN", "1")
    monkeypatch.setenv("HANDLES_SIGNALS", "1")
    with pytest.raises(ConfigError) as refusal:
        async with started(tmp_path):
            pass
    assert "main_thread=False" in refusal.value.hint
    monkeypatch.setenv("MAIN_THREAD", "False")
    async with started(tmp_path) as backend:
        assert await results(backend, [call("queries_on_loop")]) == [1]


COROUTINES = """
import threading, blixard
app = blixard.App("shop", installed=True)
@app.job
async def has_main_thread():
    return threading.current_thread() is threading.main_thread()
"""


@pytest.mark.parametrize(
    ("addition", "expected"),
    [("", True), ("app.job(lambda: 1)", False), ("app.installation.resolvers.append(print)", False)],
)
async def test_an_app_of_only_coroutines_keeps_its_loop_in_the_main_thread(tmp_path, addition, expected):
    (tmp_path / "shop.py").write_text(COROUTINES + addition)
    async with started(tmp_path) as backend:
        assert await results(backend, [call("has_main_thread")]) == [expected]


async def test_a_lost_job_has_the_same_thread_when_it_runs_alone(tmp_path):
    async with started(tmp_path, concurrency=2) as backend:
        assert await results(backend, [call("queries_on_loop", lost=3)]) == [1]


@pytest.mark.parametrize("name", ["charges", "charges_in_thread"])
async def test_a_timeout_is_reported_only_after_the_thread_has_finished(tmp_path, name):
    execution = call(name)
    execution = msgspec.structs.replace(execution, spec=msgspec.structs.replace(execution.spec, grace=PATIENCE))
    observer = Recorder()
    async with started(tmp_path, concurrency=2) as backend:
        running = asyncio.create_task(backend.execute(execution, observer))
        await observer.wait(lambda: observer.stdout)
        attempt = backend._attempts[execution.ref]
        attempt.timeout = 0
        attempt.runner.check_timeouts()
        await until_async(lambda: attempt.timeout_report.continues or "cancelled" in observer.stdout)
        await results(backend, [call("queries_on_loop")])  # The loop has handled the timeout by then.
        assert not attempt.is_done
        (tmp_path / "released").touch()
        assert (await running).kind == "timed_out"
        assert (tmp_path / "charged").exists()


async def test_a_job_is_postponed_while_its_lost_attempt_runs(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.backends.installed.process.UNWIND_SECONDS", PATIENCE)
    first = call("charges")
    second = msgspec.structs.replace(call("charges"), ref=msgspec.structs.replace(first.ref, attempt=101))
    observer = Recorder()
    async with started(tmp_path, concurrency=2) as backend:
        running = asyncio.create_task(backend.execute(first, observer))
        await observer.wait(lambda: observer.stdout)
        backend.interrupt(first.ref, StopReason.KILL)
        retry = asyncio.create_task(backend.execute(second, Recorder()))
        await until_async(lambda: retry.done() or second.ref in backend._attempts)
        (tmp_path / "released").touch()
        assert ((await retry).kind, (await running).kind) == ("released", "lost")
        assert retry.result().error.retry_after
        assert (await backend.execute(second, Recorder())).kind == "completed"


@pytest.mark.parametrize(("name", "concurrency"), [("meddles", 1), ("meddles_on_loop", 1), ("meddles", 2)])
async def test_the_next_job_gets_the_directory_and_the_environment_back(tmp_path, monkeypatch, name, concurrency):
    (tmp_path / "late.py").write_text("import os; os.environ['LOADED'] = 'import'; del os.environ['UNLOADED']")
    for variable in ("CHANGED", "DELETED", "UNLOADED"):
        monkeypatch.setenv(variable, "worker")
    async with started(tmp_path, concurrency=concurrency) as backend:
        ((directory, zone, *_),) = await results(backend, [call("inspects")])
        (error,) = await results(backend, [call(name)])
        assert error.message == "a bad row"
        assert await results(backend, [call("inspects")]) == [[directory, zone, *[",worker,worker,import,"] * 2]]


STALLS_AFTER_REPORTING = """
import threading
from blixard.execution.backends.installed.executor import AppExecutor
report, reported = AppExecutor._report, threading.Barrier(2)
AppExecutor._report = lambda *args: (report(*args), reported.wait())
"""


async def test_the_process_is_restored_before_the_outcome_is_reported(tmp_path, monkeypatch):
    (tmp_path / "late.py").touch()
    (tmp_path / "shop.py").write_text((tmp_path / "shop.py").read_text() + STALLS_AFTER_REPORTING)
    monkeypatch.setenv("DELETED", "worker")
    async with started(tmp_path, concurrency=2) as backend:
        (error,) = await results(backend, [call("meddles")])
        ((directory, _, variables, _),) = await results(backend, [call("inspects")])
    assert (error.message, directory, variables) == ("a bad row", str(tmp_path), ",,worker,,")


async def test_the_stack_of_a_blocking_coroutine(tmp_path):
    async with started(tmp_path) as backend:
        outcome, _ = await stop_job(backend, "blocks_loop", kill=True)
    assert "in blocks_loop" in outcome.error.traceback


async def test_a_timeout_names_the_job_that_blocks_the_loop(tmp_path):
    blocker = call("blocks_loop")
    short = call("awaits")
    short = msgspec.structs.replace(short, spec=msgspec.structs.replace(short.spec, timeout=0.1, grace=PATIENCE))
    observer = Recorder()
    async with started(tmp_path, concurrency=2) as backend:
        blocking = asyncio.create_task(backend.execute(blocker, observer))
        await observer.wait(lambda: observer.stdout)
        waiting = asyncio.create_task(backend.execute(short, Recorder()))
        await until_async(lambda: short.ref in backend._attempts)
        attempt = backend._attempts[short.ref]
        await until_async(lambda: attempt.timeout_report.blocker)
        attempt.runner.kill()
        outcomes = await asyncio.gather(waiting, blocking)
    assert all(f"blocked by {blocker.ref.job_id} at {tmp_path}/shop.py:" in each.error.message for each in outcomes)
    assert "in blocks_loop" in outcomes[0].error.traceback


async def test_a_timeout_mentions_the_awaited_subprocess(tmp_path):
    async with started(tmp_path) as backend:
        outcome, _ = await stop_job(backend, "converts")
    assert "keeps running" in outcome.error.hint


async def test_invalid_uses_are_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("MAIN_THREAD", "True")
    with pytest.raises(blixard.InvalidRequest, match="installed"):
        blixard.App("shop", main_thread=True)
    with pytest.raises(ConfigError, match="--concurrency is 2"):
        async with started(tmp_path, concurrency=2):
            pass
