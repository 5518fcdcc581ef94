"""Which thread an installed app's functions run in, and how they are stopped."""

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


async def test_errors_in_threads_name_the_option(tmp_path, monkeypatch):
    monkeypatch.setenv("THREADS", "1")
    async with started(tmp_path) as backend:
        errors = await results(backend, map(call, NEED_MAIN_THREAD))
        late, _ = await stop_job(backend, "returns_late")
        hung, _ = await stop_job(backend, "hangs", kill=True)
    assert all("main_thread=True" in error.hint for error in [*errors, late.error, hung.error])
    assert late.kind == "timed_out"
    assert "ran to its end" in late.error.message
    assert "ran to its end" not in hung.error.message
    assert "in hangs" in hung.error.traceback


async def test_the_stack_of_a_blocking_coroutine(tmp_path):
    async with started(tmp_path) as backend:
        outcome, _ = await stop_job(backend, "blocks_loop", kill=True)
    assert "in blocks_loop" in outcome.error.traceback


async def test_a_timeout_names_the_job_that_blocks_the_loop(tmp_path, monkeypatch):
    monkeypatch.setenv("THREADS", "1")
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


async def test_invalid_uses_are_refused(tmp_path):
    with pytest.raises(blixard.InvalidRequest, match="installed"):
        blixard.App("shop", main_thread=True)
    with pytest.raises(ConfigError, match="--concurrency is 2"):
        async with started(tmp_path, concurrency=2):
            pass
