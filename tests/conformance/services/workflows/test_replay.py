"""A workflow does what one uninterrupted run would do, or stops before it does harm."""

import asyncio
import contextlib
import contextvars
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import blixard
from blixard.core.services.jobs import workflows
from blixard.errors import InvalidRequest
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.jobs import JobFilter, SignalRequest
from blixard.sdk.replay import children, journal, run, scheduler
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import make_old, value_of
from tests.conformance.services.workflows.jobs import append, broken, calls, echo, listen

pytestmark = pytest.mark.parametrize(
    "plane", ["sqlite-memory", pytest.param("cluster", marks=[pytest.mark.cluster, pytest.mark.release])], indirect=True
)
job = blixard.current_job
any_job = pytest.mark.parametrize("workflow", [True, False])


async def call(value):
    return await echo.submit(value).result_async()


async def release_listener(rig, parent):
    await rig.plane.steps.signal(NAMESPACE, (await rig.named("listen"))[-1].id, SignalRequest(name="note"))
    return await rig.finish(parent.id)


async def fail_then_retry(rig, body, *failing, **options):
    broken.update(failing)
    failed = await rig.advance((await rig.run(body, **options)).id, 10)
    assert failed.state == "failed"
    broken.clear()
    return await rig.retry(failed.id)


# Divergence


async def test_early_return(rig):
    error = (await rig.run(lambda: "nothing to do" if calls else list(echo.map("ab")))).error
    assert error.type == "StepChanged"
    assert 'a map that starts with echo("a")' in error.message


async def test_random_argument_before_a_sleep(rig):
    sleeping = await rig.run(lambda: [echo.submit(uuid.uuid4().hex), job().sleep(3)])
    assert ((await rig.advance(sleeping.id, 4)).error.type, len(calls)) == ("StepChanged", 1)


async def test_changed_input_needs_new_code(both):
    def body():
        return [echo.submit("monday" if broken else "tuesday").result(), echo.submit("mail").result()]

    stopped = await fail_then_retry(both, body, "mail")
    assert (stopped.error.type, calls) == ("StepChanged", ["monday", "mail"])
    assert value_of(await both.retry(stopped.id, new_code=True)) == ["tuesday", "mail"]


async def test_done_keeps_its_answer(both):
    def body():
        child, batch = echo.submit(1), echo.submit_batch([2])
        return child.done(), batch.done(), child.result(), child.state()

    assert await both.result(body) == [False, False, 1, "completed"]


async def test_order_of_a_set(rig):
    orders = iter([{0, 8}, {8, 0}])  # These collide, so they keep their order of insertion.
    assert await rig.result(lambda: echo.submit(next(orders)).result()) == [0, 8]


# Steps


class DeclinedError(ValueError):
    pass


def pay(problem):
    calls.append("card")
    rows = [[str(row).ljust(500, fill) for row in range(300)] for fill in "ab"]
    raise ValueError(rows) if problem == "too large" else DeclinedError()


@any_job
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("problem", ["too large", "class is gone"])
async def test_a_step_whose_error_is_lost_stops_the_replay(rig, monkeypatch, workflow, is_old, problem):
    def body():
        with contextlib.suppress(Exception):
            job().step("card", pay, problem)
        job().sleep(1)

    if is_old:
        await make_old(rig)
    job_id = (await rig.run(body, workflow=workflow)).id
    monkeypatch.delitem(globals(), "DeclinedError")
    error = (await rig.advance(job_id, 2)).error
    assert (error and error.type, len(calls)) == ((None, 2) if is_old else ("UnsafeRun", 1))


@any_job
async def test_a_retry_repeats_a_step_whose_error_is_lost(rig, workflow):
    failed = await rig.run(lambda: job().step("card", lambda: calls or pay("too large")), workflow=workflow)
    assert value_of(await rig.retry(failed.id)) == ["card"]


@any_job
async def test_retry_clears_a_step_error(rig, workflow):
    assert value_of(await fail_then_retry(rig, lambda: job().step("a", echo, "a"), "a", workflow=workflow)) == "a"


@any_job
async def test_concurrent_steps_keep_their_results(rig, workflow):
    async def work(name):
        await asyncio.sleep(0.02 * (name == "a"))
        return echo(name)

    async def branch(name):
        return await job().step_async("parse", work, name=await job().step_async("fetch", work, name=name))

    async def body():
        return await asyncio.gather(branch("a"), branch("b")), job().sleep(1)

    assert value_of(await rig.advance((await rig.run(body, workflow=workflow)).id, 2)) == [["a", "b"], None]
    assert len(calls) == 4


@any_job
@pytest.mark.parametrize(("second", "expected"), [("cab", "CAB"), ("axc", None), ("xab", None)])
async def test_steps_match_by_arguments(rig, workflow, second, expected):
    orders = iter(["abc", second])

    def body():
        return "".join(job().step("upper", str.upper, letter) for letter in next(orders)), job().sleep(1)

    ended = await rig.advance((await rig.run(body, workflow=workflow)).id, 2)
    assert value_of(ended)[0] == expected if expected else ended.error.type == "StepChanged"


async def test_step_takes_its_parameters_by_name(rig):
    assert await rig.result(lambda: job().step(name="a", function=dict, x=1)) == {"x": 1}


async def test_sleep_inside_a_step(both):
    assert value_of(await both.advance((await both.run(lambda: job().step("a", job().sleep, 5))).id, 6)) is None


async def test_timed_out_step_stays_cancelled(both):
    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            calls.append("stopped")

    async def body():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(job().step_async("hang", hang), 0.02)
        return await call("next")

    assert (await both.result(body), calls) == ("next", ["stopped", "next"])


# Retry

PAYMENTS = {
    "child": lambda: echo.submit("card").result(),
    "step": lambda: job().step("card", echo, "card"),
    "chain": lambda: append.submit(echo.submit("card"), "!").result(),
    "map": lambda: list(echo.map(["card", "other"])),
    "gather": lambda: blixard.gather(echo.submit("card"), echo.submit("other")),
}


@pytest.mark.parametrize("way", PAYMENTS)
async def test_handled_failure_is_permanent(both, way):
    def body():
        try:
            PAYMENTS[way]()
        except ValueError:
            return [echo.submit("invoice").result(), echo.submit("mail").result()]

    assert value_of(await fail_then_retry(both, body, "card", "other", "mail")) == ["invoice", "mail"]
    assert calls[calls.index("invoice") :] == ["invoice", "mail", "mail"]


@pytest.mark.parametrize("way", PAYMENTS)
@pytest.mark.parametrize("cleanup", [True, False])
async def test_retry_after_compensation(rig, capsys, way, cleanup):
    def body():
        try:
            return PAYMENTS[way]()
        except ValueError:
            append.options(cleanup=cleanup).submit("release", "").result()
            raise

    retried = await fail_then_retry(rig, body, "card", "other")
    if cleanup:
        assert f"blixard rerun {retried.id}" in retried.error.message
        assert calls[-1] == "release"
    else:
        assert "card" in value_of(retried)
        assert all(word in err for err in [capsys.readouterr().err] for word in ("flow.append", "cleanup=True"))


async def test_retry_after_a_dependent_cleanup(rig):
    def body():
        echo.options(cleanup=True, after=echo.submit("work").when("ended")).submit("unlock")

    assert "blixard rerun" in (await fail_then_retry(rig, body, "work")).error.message
    assert calls == ["work", "unlock"]


async def test_retry_in_the_middle_of_a_map(both):
    retried = await fail_then_retry(both, lambda: [append.submit(value, "!") for value in echo.map("abc")], "b")
    assert (value_of(retried), len(calls)) == (["a!", "b!", "c!"], 7)


@pytest.mark.parametrize("cancels", [True, False])
async def test_retry_leaves_a_timed_out_child(rig, cancels):
    async def body():
        child = echo.options(delay=5).submit("card")
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(child.result_async(), 2)
        if cancels:
            child.cancel()
        return await call("mail")

    assert value_of(await fail_then_retry(rig, body, "card", "mail")) == "mail"
    assert calls.count("card") == (not cancels)


async def test_bulk_retry_skips_children(rig):
    broken.add("card")
    await rig.result(lambda: len(list(echo.map(["card"], return_exceptions=True))))
    request = BulkRequest(action=BulkAction.RETRY, where=JobFilter(), everything=True)
    assert (await rig.plane.bulk.step(NAMESPACE, request)).changed == 0


# Suspension


async def test_finally_runs_once(both):
    def body():
        try:
            return [echo.submit(value).result() for value in "ab"]
        finally:
            calls.append("finally")

    assert (await both.result(body), calls) == (["a", "b"], ["a", "b", "finally"])


async def test_polling_backs_off(both):
    def body():
        child, polls = listen.submit(), 0
        while not child.done():
            polls += 1
        return polls

    waiting = await both.run(body)
    for _ in range(3):
        await both.advance(waiting.id, 3)
    assert value_of(await release_listener(both, waiting)) == 3


@pytest.mark.parametrize(("delay", "expected"), [(100, "late"), (0, 1)])
async def test_timeout(both, delay, expected):
    async def body():
        try:
            return await asyncio.wait_for(echo.options(delay=delay).submit(1).result_async(), 20)
        except TimeoutError:
            return "late"

    job_id = await both.start(lambda: asyncio.run(body()))
    await both.step()
    await both.step()
    assert value_of(await both.advance(job_id, 200)) == expected  # However late the workflow resumes.


async def test_branches_advance_independently(both):
    async def fast():
        await asyncio.sleep(30)
        return await call(await call("a") + "b")

    async def body():
        return [await each for each in asyncio.as_completed([listen.submit().result_async(), fast()])]

    waiting = await both.advance((await both.run(body)).id, 60)
    assert calls == ["a", "ab"]
    assert value_of(await release_listener(both, waiting)) == ["ab", None]


@pytest.mark.parametrize("tick", [0, 0.2])
async def test_ticking_task_gives_up_the_slot(rig, monkeypatch, tick):
    monkeypatch.setattr(scheduler, "BUSY_SECONDS", 0.0)

    async def body():
        task = asyncio.create_task(call(1))
        while not task.done():  # noqa: ASYNC110 -- the pattern under test
            await asyncio.sleep(tick)
        return task.result()

    assert await rig.result(body) == 1


async def test_leftover_tasks_are_cancelled_in_order(both):
    async def linger(number):
        try:
            await asyncio.sleep(1000)
        finally:
            echo.submit(number)

    async def body():
        return len([asyncio.create_task(linger(number)) for number in range(9)]), await call("first")

    await both.result(body)
    assert calls == ["first", *range(9)]


async def test_threads_and_other_loops(both):
    async def branch(name):
        return await call(await call(name) + "!")

    async def branches():
        return await asyncio.gather(branch("a"), branch("b"), asyncio.to_thread(lambda: echo.submit("c").result()))

    def body():
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            return runner.run(branches())

    assert (await both.result(body), len(calls)) == (["a!", "b!", "c"], 5)


async def test_no_suspension_during_a_submission(rig, monkeypatch):
    rest = scheduler.WorkflowScheduler._rest
    send = children.Children._send
    has_rested = threading.Event()
    handles = []

    def rest_and_report(*arguments):
        delay = rest(*arguments)
        has_rested.set()
        return delay

    def send_after_waiter(*arguments):
        if handles:
            pool.submit(contextvars.copy_context().run, handles.pop().result)
            has_rested.wait(10)
        send(*arguments)

    def body():
        handles.append(echo.submit(1))
        return echo.submit(2).result()

    monkeypatch.setattr(scheduler, "IDLE_SECONDS", 0)
    monkeypatch.setattr(scheduler.WorkflowScheduler, "_rest", rest_and_report)
    monkeypatch.setattr(children.Children, "_send", send_after_waiter)
    job_id = await rig.start(body)
    with ThreadPoolExecutor(1) as pool:
        await rig.step()
    assert len(await rig.named()) == 2
    assert value_of(await rig.finish(job_id)) == 2


async def test_a_step_can_read_a_state(both):
    def body():
        child = echo.submit(1)
        before = job().step("look", lambda: str(child.state()))
        child.result()
        return [before, child.state()]

    assert await both.result(body) == ["pending", "completed"]


async def test_a_kept_handle_is_refused(rig):
    handles = []
    await rig.result(lambda: handles.append(echo.submit(1)))
    with pytest.raises(InvalidRequest, match="attempt has ended"):
        await asyncio.to_thread(handles[-1].result)


async def test_an_oversized_submission_is_refused(rig, monkeypatch):
    monkeypatch.setattr(children, "MAX_JOB_CALL_BYTES", 5000)
    failed = await rig.run(lambda: echo.submit("x" * 5000).result())
    assert (failed.error.type, calls) == ("LimitExceeded", [])


# The journal


@pytest.mark.parametrize("diverges", [True, False])
async def test_run_without_a_journal(rig, monkeypatch, diverges):
    def body():
        value = job().step("value", echo, "step")
        return echo.submit([value, {8, 1}, diverges and uuid.uuid4().hex]).result()[0]

    job_id = await rig.start(body)
    with monkeypatch.context() as old:
        old.setattr(run, "identify_arguments", lambda _encoding, _arguments, data: data)
        old.setattr(journal.Journal, "flush", lambda _: None)
        old.setattr(journal.Journal, "carry", lambda *_, **__: contextlib.nullcontext())
        old.setattr(
            "blixard.job.step_records.Fingerprint", lambda _: type("Absent", (), {"digest": None, "objects": []})
        )
        await rig.step()
    ended = await rig.finish(job_id)
    assert ended.error.type == "StepChanged" if diverges else value_of(ended) == "step"
    assert len(calls) == 2


@pytest.mark.parametrize(("limit", "value"), [("MAX_JOURNAL_ENTRIES", 8), ("MAX_JOURNAL_BYTES", 1000)])
async def test_journal_is_paged_and_limited(rig, monkeypatch, limit, value):
    for module in (workflows, journal):
        monkeypatch.setattr(module, "PAGE_BYTES", 150)
    monkeypatch.setattr(workflows, limit, value)
    assert await rig.result(lambda: [echo.submit(number).result() for number in range(3)]) == [0, 1, 2]
    assert limit in (await rig.run(lambda: [echo.submit(number).result() for number in range(9)])).error.message


async def test_a_step_reads_the_progress_of_a_batch(rig):
    def body():
        batch = echo.submit_batch([1, 2])
        was_done = job().step("progress", lambda: batch.progress().done)
        return [was_done, list(batch.results(ordered=True))]

    assert await rig.result(body) == [False, [1, 2]]


async def test_the_timeout_of_a_subprocess_does_not_suspend(rig):
    async def body():
        process = await asyncio.create_subprocess_shell("sleep 0.3; exit 7")
        async with asyncio.timeout(300):
            return await process.wait()

    assert await rig.result(body) == 7


async def test_a_diverged_thread_submits_nothing(rig, monkeypatch):
    monkeypatch.setattr(scheduler, "DIVERGED_SECONDS", 0.0)
    values = iter(["first", "second"])

    def body():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(contextvars.copy_context().run, echo.submit, next(values)).result()
        blixard.current_job().sleep(10)

    ended = await rig.advance((await rig.run(body)).id, 11)
    assert ended.error.type == "StepChanged"
    assert len(await rig.named("echo")) == 1
