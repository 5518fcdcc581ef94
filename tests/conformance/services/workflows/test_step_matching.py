"""A step never gets the result of another call, and a run that began before 0.10 goes on while that holds."""

import asyncio
import contextlib
import functools
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import blixard
from blixard.domain.job_io.publication import PUBLISH_CALL
from blixard.domain.job_io.stream import STREAM_CALL
from blixard.job.step_writes import record_write
from blixard.job.steps import SUBMIT
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import broken, calls, echo

pytestmark = cluster_in_release
job = blixard.current_job
any_job = pytest.mark.parametrize("workflow", [True, False])


async def replay(rig, body, *, workflow=False):
    """Run a body that sleeps once, and return the job after the replay."""
    return await rig.advance((await rig.run(body, workflow=workflow)).id, 2)


async def fetch(value):
    await asyncio.sleep(0)
    return echo(value)


async def read(item):
    return await fetch(item.name)


def in_order(first, later):
    return first if job().attempt == 1 else later


# Changed calls


@pytest.mark.parametrize("form", ["function", "coroutine", "own loop"])
async def test_a_sequential_job_stops_before_a_changed_step(rig, form):
    async def coroutine():
        await job().step_async("fetch", fetch, job().attempt)
        job().sleep(1)

    bodies = {
        "function": lambda: [job().step("fetch", echo, job().attempt), job().sleep(1)],
        "coroutine": coroutine,
        "own loop": lambda: asyncio.run(coroutine()),
    }
    assert ((await replay(rig, bodies[form])).error.type, calls) == ("StepChanged", [1])


async def test_a_caught_refusal_still_fails_the_job(rig):
    def body():
        for name in "fetch", "fallback":
            with contextlib.suppress(Exception):
                job().step(name, echo, f"{name} {job().attempt}")
        if job().attempt == 1:
            job().sleep(1)

    assert ((await replay(rig, body)).error.type, calls) == ("StepChanged", ["fetch 1", "fallback 1"])


async def test_a_concurrent_job_fails_at_its_end(rig):
    async def body():
        await asyncio.gather(*(job().step_async("fetch", fetch, name) for name in in_order("ab", "cb")))
        job().sleep(1)
        job().sleep(1)

    ended = await rig.advance((await replay(rig, body)).id, 2)
    assert (ended.error.type, calls) == ("StepChanged", ["a", "b", "c"])


@pytest.fixture
def own_process(monkeypatch):
    """Hide the threads of the test's process, as if the job had its own."""
    monkeypatch.setattr("blixard.job.callers.threading.enumerate", lambda: [threading.current_thread()])


@pytest.mark.usefixtures("own_process")
async def test_a_job_stops_before_a_changed_step_once_its_tasks_have_ended(rig):
    async def body():
        await asyncio.gather(*(job().step_async("fetch", fetch, name) for name in "ab"))
        job().step("charge", echo, job().attempt)
        job().sleep(1)

    assert ((await replay(rig, body)).error.type, calls) == ("StepChanged", ["a", "b", 1])


@pytest.mark.usefixtures("own_process")
async def test_a_retry_stops_before_a_changed_step_once_its_tasks_have_ended(rig):
    async def body():
        await asyncio.gather(*(job().step_async("fetch", fetch, name) for name in "ab"))
        job().step("charge", echo, job().attempt)
        assert job().attempt > 1

    failed = await rig.run(body, workflow=False)
    assert ((await rig.retry(failed.id)).error.type, calls) == ("StepChanged", ["a", "b", 1])


@pytest.mark.usefixtures("own_process")
async def test_an_unfinished_step_of_a_concurrent_job_runs_again(rig):
    async def body():
        await asyncio.gather(job().step_async("other", fetch, "task"))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await job().step_async("wait", asyncio.sleep, 60)
        await job().step_async("wait", fetch, "fallback")
        job().sleep(1)

    value_of(await replay(rig, body))
    assert calls == ["task", "fallback"]


@any_job
async def test_a_retried_failure_may_have_other_arguments(rig, workflow):
    broken.add("1")
    failed = await rig.run(lambda: job().step("fetch", echo, str(job().attempt)), workflow=workflow)
    assert value_of(await rig.retry(failed.id)) == "2"


async def test_new_code_stops_at_changed_arguments_until_they_are_accepted(rig):
    def body():
        job().step("charge", echo, in_order("EUR", "USD"))
        assert job().attempt > 1

    job_id = (await rig.run(body)).id
    assert "other arguments" in (await rig.retry(job_id, new_code=True)).error.message
    assert ((await rig.retry(job_id)).error.type, calls) == ("StepChanged", ["EUR"])
    value_of(await rig.retry(job_id, new_code=True))
    assert calls == ["EUR", "USD"]


# Tasks


async def test_a_history_is_concurrent_from_its_first_task(rig):
    async def body():
        names = in_order("a", "ba")
        reads = [job().step_async("read", read, SimpleNamespace(name=name)) for name in names]
        result = await asyncio.gather(*reads, asyncio.sleep(0.05))
        job().sleep(1)
        return result[:-1]

    assert (value_of(await replay(rig, body)), calls) == (["b", "a"], ["a", "b"])


async def test_the_jobs_own_task_may_overtake_a_waiting_one(rig):
    async def sleep():
        job().sleep(1)

    async def body():
        task = asyncio.create_task(sleep())
        if job().attempt == 1:
            await task
        return [job().step("own", echo, "own"), await task]

    assert value_of(await replay(rig, body)) == ["own", None]


async def test_a_task_does_not_get_the_result_of_a_call_inside_a_skipped_step(rig):
    async def outer():
        return await job().step_async("count", count)

    async def count():
        return echo(len(calls))

    async def body():
        steps = in_order([("outer", outer)], [("count", count), ("outer", outer)])
        result = await asyncio.gather(*(job().step_async(*step) for step in steps))
        job().sleep(1)
        return result

    assert value_of(await replay(rig, body)) == [1, 0]


@pytest.mark.parametrize("names", ["a", "ab"])
async def test_objects_may_change_if_the_names_identify_the_calls(rig, names):
    async def body():
        orders = [SimpleNamespace(name=name, is_shipped=name in calls) for name in names]
        await asyncio.gather(*(job().step_async(f"ship {order.name}", read, order) for order in orders))
        job().sleep(1)

    value_of(await replay(rig, body))
    assert calls == list(names)


async def test_a_tie_that_only_the_replay_sees_fails(rig):
    async def save(item, _folder):
        return await read(item)

    async def body():
        pairs = in_order(["a1", "b2"], ["c1", "a1", "b2"])
        await asyncio.gather(*(job().step_async("save", save, SimpleNamespace(name=a), b) for a, b in pairs))
        job().sleep(1)

    assert (await replay(rig, body)).error.type == "StepChanged"


class Private:
    def __init__(self, name):
        self._name = name

    async def fetch(self):
        return await fetch(self._name)


CLOSURES = {
    "lambda": lambda name: [lambda: fetch(name)],
    "partial": lambda name: [functools.partial(fetch, name)],
    "method": lambda name: [Private(name).fetch],
    "private attributes": lambda name: [Private.fetch, Private(name)],
}


@pytest.mark.parametrize("form", CLOSURES)
@pytest.mark.parametrize("has_options", [False, True])
async def test_equal_calls_with_other_closures_are_refused(rig, form, has_options):
    async def body():
        steps = job().step_options(retries=1) if has_options else job()
        async with asyncio.TaskGroup() as group:
            for name in "ab":
                group.create_task(steps.step_async("fetch", *CLOSURES[form](name)))

    error = (await rig.run(body, workflow=False)).error
    assert (error.type, error.retryable, "b" in calls) == ("UnsafeRun", False, False)


async def test_closures_are_refused_although_one_task_has_finished(rig):
    async def send(name, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        job().step("send", lambda: echo(name))

    async def body():
        await asyncio.gather(send("a", 5), send("b", 0))

    assert ((await rig.run(body, workflow=False)).error.type, calls) == ("UnsafeRun", ["b"])


async def test_equal_calls_that_cannot_be_confused_are_accepted(rig):
    async def body():
        await asyncio.gather(*(job().step_async("same", *CLOSURES["lambda"]("a")) for _ in range(2)))
        for name in "bc":
            await asyncio.create_task(job().step_async("in turn", *CLOSURES["lambda"](name)))
            await asyncio.to_thread(job().step, "in turn", functools.partial(echo, name))
        await job().step_async("in turn", *CLOSURES["lambda"]("d"))
        job().sleep(1)

    value_of(await replay(rig, body))
    assert calls == list("aabbccd")


# Thread pools


@any_job
@pytest.mark.parametrize("form", ["default executor", "own executor", "submit"])
async def test_a_call_in_a_thread_pool_belongs_to_the_step_that_submitted_it(rig, workflow, form):
    def count():
        return echo(len(calls))

    async def outer():
        call = job().step, "count", count
        if form == "submit":
            return pool.submit(*call).result()
        return await asyncio.get_running_loop().run_in_executor(pool if form == "own executor" else None, *call)

    async def body():
        first = await job().step_async("outer", outer)
        job().sleep(1)
        return [first, await job().step_async("outer", outer), job().step("count", count)]

    with ThreadPoolExecutor(1) as pool:
        assert value_of(await replay(rig, body, workflow=workflow)) == [0, 1, 2]


async def test_a_thread_pool_beside_a_step_makes_its_own_calls(rig):
    async def body():
        loop, started, counted = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

        async def unrelated():
            await loop.run_in_executor(pool, int)
            started.set()
            await counted.wait()

        task = asyncio.create_task(job().step_async("unrelated", unrelated))
        await in_order(started.wait, lambda: task)()
        result = await loop.run_in_executor(pool, job().step, "count", lambda: echo(len(calls)))
        counted.set()
        await task
        job().sleep(1)
        return result

    with ThreadPoolExecutor(1) as pool:
        assert (value_of(await replay(rig, body)), calls) == (0, [0])


@any_job
@pytest.mark.parametrize("form", ["task", "pool"])
async def test_a_call_that_outlives_its_step_gives_no_other_call_its_result(rig, workflow, form):
    def count():
        return echo(len(calls))

    async def body():
        ended, late, step = threading.Event(), [], job().step

        async def call_in_task():
            await asyncio.to_thread(ended.wait)
            step("count", count)

        async def start():
            in_pool = functools.partial(pool.submit, lambda: [ended.wait(), step("count", count)])
            late.append(asyncio.create_task(call_in_task()) if form == "task" else asyncio.wrap_future(in_pool()))

        async def join():
            ended.set()
            await asyncio.gather(*late)

        await job().step_async("start", start)
        await job().step_async("join", join)
        job().sleep(1)
        return job().step("count", count)

    with ThreadPoolExecutor(1) as pool:
        assert value_of(await replay(rig, body, workflow=workflow)) == 1


@any_job
@pytest.mark.parametrize("has_options", [False, True])
async def test_an_asynchronous_step_stores_the_result_of_a_plain_function(rig, workflow, has_options):
    async def body():
        steps = job().step_options(retries=1) if has_options else job()
        receipt = await steps.step_async("charge", echo, "receipt")
        job().sleep(1)
        return receipt

    assert (value_of(await replay(rig, body, workflow=workflow)), calls) == ("receipt", ["receipt"])


# Runs that began before 0.10


async def test_an_old_run_keeps_its_closures_and_changed_objects(rig):
    async def body():
        orders = [SimpleNamespace(name=name, is_shipped=name in calls) for name in "ab"]
        shipped = await asyncio.gather(*(job().step_async("ship", read, order) for order in orders))
        fetched = await asyncio.gather(*(job().step_async("fetch", *CLOSURES["lambda"](name)) for name in "cd"))
        job().sleep(1)
        return shipped + fetched

    await make_old(rig)
    assert value_of(await replay(rig, body)) == calls == list("abcd")


async def test_an_old_run_fails_once_it_has_had_another_result(rig):
    async def body():
        await asyncio.gather(*(job().step_async("read", read, SimpleNamespace(name=n)) for n in in_order("a", "ba")))
        job().sleep(1)

    await make_old(rig)
    assert (await replay(rig, body)).error.type == "StepChanged"


@any_job
@pytest.mark.parametrize("waits_inside", [False, True])
async def test_an_old_run_fails_only_if_a_wait_rolls_a_step_back(rig, workflow, waits_inside):
    def body():
        transaction = ["open"]
        job().step("insert", lambda: record_write("connection", lambda: bool(transaction)))
        if not waits_inside:
            transaction.clear()
        job().sleep(1)

    await make_old(rig)
    ended = await replay(rig, body, workflow=workflow)
    assert (ended.error and ended.error.type) == ("UnsafeRun" if waits_inside else None)


async def test_an_old_run_may_store_a_checkpoint_after_a_step(rig):
    def body():
        job().step("load", echo, "base")
        Path("out/state").touch()
        job().checkpoint()
        job().sleep(1)

    rig.store_checkpoint = rig._worker.store_checkpoint
    await make_old(rig)
    ended = await replay(rig, body)
    value_of(ended)
    assert "job.checkpoint() follows" in (await rig.detail(ended.id)).warnings[0]


@pytest.mark.parametrize("is_old", [False, True])
async def test_an_old_run_may_have_a_child_that_is_refused_today(rig, is_old):
    if is_old:
        await make_old(rig)
    child = echo.options(allow_net=False, isolation="minimal")
    ended = await rig.run(lambda: child.submit("child").result(), isolation="minimal")
    assert (ended.error and ended.error.type) == (None if is_old else "InvalidRequest")


# Caught suspensions


def skip_approval():
    with contextlib.suppress(BaseException):
        job().wait_for("approval")


async def gather_approval():
    await asyncio.gather(job().wait_for_any_async("approval"), fetch("other"), return_exceptions=True)


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("body", [skip_approval, gather_approval])
async def test_a_job_that_catches_its_suspension_fails(rig, body, is_old):
    if is_old:
        await make_old(rig)
    error = (await rig.run(body, workflow=False)).error
    assert error is not None
    assert (error.type, "before the end of its wait for 'approval'" in error.message) == ("UnsafeRun", True)


@any_job
async def test_a_step_that_catches_its_suspension_is_not_stored(rig, workflow):
    ended = await rig.run(lambda: [job().step("approve", skip_approval), job().sleep(1)], workflow=workflow)
    assert (ended.error and ended.error.type) == "UnsafeRun"
    assert "approve" not in [step.name for step in (await rig.detail(ended.id)).steps]


@any_job
@pytest.mark.parametrize("is_old", [False, True])
async def test_a_suspension_may_pass_through_handlers(rig, workflow, is_old):
    def nap():
        try:
            job().sleep(1)
        except BaseException:
            echo("interrupted")
            raise

    def body():
        job().step("nap", nap)
        return "rested"

    if is_old:
        await make_old(rig)
    assert value_of(await replay(rig, body, workflow=workflow)) == "rested"


LATER_CALLS = {
    "step": lambda: job().step("ship", echo, "ship"),
    "child": lambda: job().submit(echo, "ship"),
    "emit": lambda: job().emit("ship"),
    "publish": lambda: job().publish("state", "ship"),
}


def list_effects(rig):
    return calls + [kind for kind in (SUBMIT, STREAM_CALL, PUBLISH_CALL) if rig.job_calls[kind]]


@pytest.mark.parametrize("call", LATER_CALLS.values(), ids=LATER_CALLS)
async def test_a_call_after_a_caught_suspension_is_refused(rig, call):
    ended = await rig.run(lambda: [skip_approval(), call()], workflow=False)
    assert (ended.error.type, list_effects(rig)) == ("UnsafeRun", [])


async def test_a_task_that_has_caught_its_suspension_is_refused(rig):
    async def ship():
        skip_approval()
        LATER_CALLS["step"]()

    async def body():
        await asyncio.create_task(ship())

    assert ((await rig.run(body, workflow=False)).error.type, calls) == ("UnsafeRun", [])


@pytest.mark.parametrize("call", LATER_CALLS.values(), ids=LATER_CALLS)
async def test_a_call_in_a_finally_block_follows_the_wait(rig, call):
    def body():
        try:
            job().sleep(1)
        finally:
            call()

    job_id = (await rig.run(body, workflow=False)).id
    assert not list_effects(rig)
    value_of(await rig.advance(job_id, 2))
    assert list_effects(rig)


async def test_a_suspension_does_not_start_a_fallback(rig):
    def body():
        try:
            job().sleep(1)
        except BaseException:
            return job().step("cancel", echo, "cancel")
        return job().step("ship", echo, "ship")

    assert (value_of(await replay(rig, body)), calls) == ("ship", ["ship"])


async def test_a_step_cannot_turn_its_suspension_into_a_stored_error(rig):
    def approve():
        skip_approval()
        raise ValueError

    def body():
        try:
            job().step("approve", approve)
        except ValueError:
            job().step("cancel", echo, "cancel")

    assert ((await rig.run(body, workflow=False)).error.type, calls) == ("UnsafeRun", [])


async def test_other_tasks_continue_after_a_suspension(rig):
    async def body():
        approval = asyncio.create_task(job().wait_for_any_async("approval"))
        await asyncio.wait([approval])
        await job().step_async("request", fetch, "request")
        await approval

    assert ((await rig.run(body, workflow=False)).error, calls) == (None, ["request"])


async def work():
    job().sleep(1)
    job().step("work", echo, "work")


async def unlock():
    await job().step_async("unlock", fetch, "unlock")


async def run_in_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


async def unlock_after_error():
    try:
        int("")
    except ValueError:
        await unlock()


def unlock_in_thread():
    job().step("unlock", echo, "unlock")


async def unlock_in_pool():
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(job().step, ["unlock"], [echo], ["unlock"]))


CLEANUPS = {
    "direct": unlock,
    "handler": unlock_after_error,
    "shield": lambda: asyncio.shield(unlock()),
    "thread of a task": lambda: asyncio.gather(asyncio.to_thread(unlock_in_thread)),
    "pool": unlock_in_pool,
}


@pytest.mark.parametrize(("run", "cleanup"), [(asyncio.gather, "direct"), *((run_in_group, name) for name in CLEANUPS)])
async def test_a_finally_block_follows_the_wait_of_an_awaited_task(rig, run, cleanup):
    async def body():
        try:
            await run(work())
        finally:
            await CLEANUPS[cleanup]()

    value_of(await replay(rig, body))
    assert calls == ["work", "unlock"]


@pytest.mark.parametrize(("run", "cleanup"), [(asyncio.gather, "direct"), (run_in_group, "shield")])
async def test_a_finally_block_of_a_cancelled_sibling_follows_the_wait(rig, run, cleanup):
    async def main():
        worked = asyncio.Event()

        async def hold_lock():
            try:
                await worked.wait()
            finally:
                await CLEANUPS[cleanup]()

        async def use_lock():
            await work()
            worked.set()

        await run(hold_lock(), use_lock())

    value_of(await replay(rig, lambda: asyncio.run(main())))
    assert calls == ["work", "unlock"]


async def test_a_finally_block_of_a_generator_follows_the_wait(rig):
    def hold_lock():
        try:
            yield
        finally:
            unlock_in_thread()

    async def body():
        with contextlib.closing(hold_lock()) as lock:
            for _ in lock:
                await asyncio.gather(work())

    value_of(await replay(rig, body))
    assert calls == ["work", "unlock"]


async def test_a_timeout_beside_a_waiting_task_is_no_suspension(rig):
    async def body():
        approval = asyncio.create_task(job().wait_for_any_async("approval"))
        await asyncio.wait([approval])
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                try:
                    await asyncio.Event().wait()
                finally:
                    await unlock()
        await asyncio.gather(job().step_async("request", fetch, "request"))
        await approval

    assert ((await rig.run(body, workflow=False)).error, calls) == (None, ["unlock", "request"])


async def test_an_earlier_task_continues_while_the_jobs_own_is_suspended(rig):
    async def request():
        await asyncio.gather(job().step_async("request", fetch, "request"))

    async def body():
        task = asyncio.create_task(request())
        try:
            job().wait_for("approval")
        finally:
            await task

    assert ((await rig.run(body, workflow=False)).error, calls) == (None, ["request"])
