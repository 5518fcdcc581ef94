"""How the backend of installed apps assigns jobs to processes."""

import asyncio
import signal
from collections import Counter

import pytest
import uvloop

from blixard.errors import ConfigError
from blixard.execution.backends.contract import StopReason
from blixard.execution.backends.installed.backend import MAX_UNKNOWN_CLAIMS
from tests.conformance.backends.harness import Recorder
from tests.support.app_backend import call, results, started
from tests.waiting import PATIENCE, until_async

SOURCE = """
import asyncio, atexit, builtins, contextlib, multiprocessing, os, threading, blixard

@contextlib.contextmanager
def lifespan():
    assert asyncio._get_running_loop() is None
    yield
    atexit.register(os.mkdir, f"exited-{os.getpid()}")

app = blixard.App("shop", installed=True, lifespan=lifespan)
uploaded = blixard.App("other")
active, barrier, starts = [], threading.Barrier(5), []

async def service():
    starts.append(1)
    assert len(starts) > 1
    open(f"service-{os.getpid()}", "w").close()

app.installation.services.append(service)
app.installation.resolvers.append(lambda name: os._exit(3) if name == "shop:poison" else None)

@app.job
async def count(goal):
    active.append(1)
    seen = len(active)
    if seen == goal:
        starts.append(goal)
    while goal not in starts:
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.05)
    active.pop()
    return seen

@app.job
def meet(): return barrier.wait()

@app.job
def pid(): return os.getpid()

@app.job
def read(): open("missing")

@app.job
async def asks():
    def ask():
        try: blixard.current_job().ask("echo", 1)
        finally: open("released", "w").close()
    await asyncio.to_thread(ask)

@app.job
def opaque(): return object()

@app.job
async def raises(name): raise getattr(builtins, name, asyncio.CancelledError)("on purpose")

@app.job
def raises_in_wrapper(name): return raises(name)

@app.job
async def raises_in_task(name): await asyncio.create_task(raises(name))

@app.job
def tick(): return str(blixard.current_job().scheduled_for), blixard.current_job().attempt

@app.job
def square(number): return number * number

@app.job
def uses_pool(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.map(square, [2, 3])
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)


async def test_lost_jobs_have_fewer_neighbors(tmp_path):
    async with started(tmp_path, concurrency=600) as backend:
        for lost, limit in enumerate([600, 64, 8, 1]):
            assert max(await results(backend, [call("count", limit, lost=lost) for _ in range(limit + 2)])) == limit


async def test_functions_run_in_threads(tmp_path):
    async with started(tmp_path, concurrency=5) as backend:
        assert Counter(await results(backend, [call("meet") for _ in range(10)])) == dict.fromkeys(range(5), 2)


async def test_one_process_runs_the_services(tmp_path):
    async with started(tmp_path, processes=2):
        await until_async(lambda: list(tmp_path.glob("service-*")), "the failed service to restart")
    assert len(list(tmp_path.glob("service-*"))) == 1


async def test_each_job_sees_its_own_tick(tmp_path):
    async with started(tmp_path) as backend:
        calls = [call("tick", scheduled_for="2026-11-01T02:00:00Z", unstarted_claims=3), call("tick")]
        assert await results(backend, calls) == [["2026-11-01 02:00:00+00:00", 97], ["None", 100]]


async def test_max_jobs(tmp_path):
    async with started(tmp_path, concurrency=2, max_jobs=3) as backend:
        assert list(Counter(await results(backend, [call("pid") for _ in range(7)])).values()) == [3, 3, 1]


async def test_no_claims_while_no_process_can_be_replaced(tmp_path):
    async with started(tmp_path, concurrency=5, max_jobs=1) as backend:
        running = asyncio.gather(*(backend.execute(call("count", 9), Recorder()) for _ in range(2)))
        await until_async(lambda: not backend.can_claim())
    await running


async def test_the_ticket_of_a_finished_attempt_is_not_reclaimed(tmp_path):
    async with started(tmp_path) as backend:
        (process,) = backend._list_processes()
        process._pipeline.issue_tickets([7])  # What remains after a job has forged the result of a queued call.
        assert process.reclaim() == []
        assert await results(backend, [call("square", 3)]) == [9]


async def test_a_finished_job_releases_its_waiting_threads(tmp_path):
    async with started(tmp_path) as backend:
        execution, observer = call("asks"), Recorder()
        observer.answer = lambda _: backend.interrupt(execution.ref, StopReason.CANCEL)
        await backend.execute(execution, observer)
        await until_async((tmp_path / "released").exists)


async def test_a_lost_lease_spares_the_process(tmp_path):
    async with started(tmp_path, concurrency=2) as backend:
        before, execution, observer = await results(backend, [call("pid")]), call("count", 9), Recorder()
        running = asyncio.create_task(backend.execute(execution, observer))
        await observer.wait(lambda: observer.started_at)
        backend.interrupt(execution.ref, StopReason.KILL)
        assert (await running).kind == "lost"
        assert await results(backend, [call("pid")]) == before


async def test_the_lifespan_exits_beside_a_job_that_ignores_the_shutdown(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.backends.installed.process.FORCED_EXIT_SECONDS", PATIENCE)
    async with started(tmp_path) as backend:
        running = asyncio.create_task(backend.execute(call("meet"), observer := Recorder()))
        await observer.wait(lambda: observer.started_at)
    assert (await running).kind == "lost"
    assert list(tmp_path.glob("exited-*"))


async def test_no_exception_stops_the_event_loop(tmp_path):
    """Compare Bogdanp/dramatiq#791."""
    names = ["TimeoutError", "CancelledError", "SystemExit", "KeyboardInterrupt"]
    async with started(tmp_path) as backend:
        before = await results(backend, [call("pid")])
        for function in ("raises", "raises_in_wrapper", "raises_in_task"):
            errors = await results(backend, [call(function, name) for name in names])
            assert [error.type.rpartition(".")[2] for error in errors] == names, function
        assert await results(backend, [call("pid")]) == before


async def test_a_job_may_use_multiprocessing(tmp_path):
    """Compare celery/celery#4525."""
    async with started(tmp_path) as backend:
        assert await results(backend, [call("uses_pool", each) for each in ("fork", "forkserver")]) == [[4, 9]] * 2


async def test_an_unknown_function_fails_after_ten_minutes(tmp_path):
    async with started(tmp_path) as backend:
        calls = [call("new", unstarted_claims=claims) for claims in range(MAX_UNKNOWN_CLAIMS + 1)]
        *postponed, last = [await backend.execute(each, Recorder()) for each in calls]
    assert {(each.kind, each.started_at) for each in postponed} == {("released", None)}
    assert 590 <= sum(each.error.retry_after for each in postponed) <= 600
    assert (last.kind, last.error.type, last.error.retryable) == ("failed", "FunctionNotFound", False)


async def test_a_hanging_import_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.backends.installed.process.START_SECONDS", 0.1)
    (tmp_path / "shop.py").write_text("import signal; signal.pause()")
    with pytest.raises(ConfigError, match="did not start within"):
        async with started(tmp_path):
            pass


async def test_bad_jobs(tmp_path):
    pickled = b'{"arguments": [[null], {}], "results": [[[0, 0], "pickle", "gARLAS4="]]}'
    async with started(tmp_path) as backend:
        calls = [call("pid", app="other"), call("count", arguments=pickled), call("read"), call("poison")]
        (opaque,) = await results(backend, [call("opaque")])
        errors = [(await results(backend, [each]))[0] for each in calls]
    assert [error.type for error in errors] == ["InvalidRequest", "InvalidArguments", "FileNotFoundError", "WorkerLost"]
    assert errors[2].hint is None
    assert opaque.message.endswith("is not serializable")


@pytest.mark.parametrize(
    ("reference", "message"),
    [("shpo:app", "'shpo' was not found"), ("shop.py:active", "is a list"), ("shop:uploaded", "not installed")],
)
async def test_wrong_reference(tmp_path, reference, message):
    with pytest.raises(ConfigError, match=message):
        async with started(tmp_path, reference):
            pass


def test_exit_with_unread_commands_is_noticed(tmp_path):
    async def kill_repeatedly():
        async with started(tmp_path) as backend:
            (process,) = backend._list_processes()
            process._supervisor.send_signal(signal.SIGSTOP)
            for _ in range(5):
                process.kill()
            process._supervisor.send_signal(signal.SIGCONT)
            process._supervisor.wait(PATIENCE)  # The loop then finds the exit report and the reset together.
            await asyncio.wait_for(process.exited.wait(), PATIENCE)
            assert process.problem == "was killed by signal 9"

    uvloop.run(kill_repeatedly())


CYCLES = """
import gc, weakref, blixard.system.garbage

blixard.system.garbage.INTERVAL_SECONDS = 0.1
gc.set_threshold(0)

@app.job
def leave_cycle():
    def cycle():
        return cycle
    weakref.finalize(cycle, os.mkdir, "freed")
"""


async def test_idle_process_frees_cycles(tmp_path):
    (tmp_path / "shop.py").write_text(SOURCE + CYCLES)
    async with started(tmp_path) as backend:
        assert await results(backend, [call("leave_cycle")]) == [None]
        await until_async((tmp_path / "freed").exists, "the cycle is freed")
