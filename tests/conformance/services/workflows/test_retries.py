"""What a retry remembers: start times, users' cancellations and interrupted attempts. And what a filter changes."""

import asyncio

import pytest

import blixard
from blixard.core.services.maintenance.config import DAY
from blixard.domain.dependency import Dependency, On
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidTransition
from blixard.execution.worker.outcomes import shutdown_outcome
from blixard.protocol.bulk import BulkAction, BulkRequest, NewCodeRequest
from blixard.protocol.jobs import JobFilter
from blixard.protocol.system import RemoveJobsRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit
from tests.conformance.services.workflows.conftest import cluster_in_release, value_of
from tests.conformance.services.workflows.jobs import app, bodies, broken, calls, echo, flow, listen
from tests.support.services import bear

pytestmark = cluster_in_release
MONTH = 30 * DAY


async def cancel(rig, job_id):
    await rig.plane.commands.cancel_job(NAMESPACE, job_id)


async def bulk(plane, action, between_steps=None, **where):
    """Run all steps of a bulk operation, and return how many jobs it changed."""
    changed, cursor = 0, None
    while True:
        request = BulkRequest(action=BulkAction(action), where=JobFilter(**where), cursor=cursor)
        reply = await plane.bulk.step(NAMESPACE, request)
        changed, cursor = changed + reply.changed, reply.cursor
        if cursor is None:
            return changed
        if between_steps:
            await between_steps()


async def run_attempt(rig, outcome):
    """Report an outcome for the next due job, without running it."""
    worker = ScriptedWorker(rig.plane)
    await worker.register()
    await worker.finish(await worker.claim_one(), outcome)


async def states(plane, *ids):
    return [(await plane.queries.find_by_id(NAMESPACE, job_id)).state.value for job_id in ids]


async def test_an_automatic_retry_keeps_start_times(rig):
    def body():
        provision = echo.submit("provision")
        return echo.options(after=[provision], delay=MONTH, expires=60).submit("charge").result()

    broken.add("provision")
    job = await rig.run(body, retries=1)
    broken.clear()
    await rig.advance(job.id, DAY)
    await rig.advance(job.id, MONTH - DAY - 1)
    assert calls == ["provision", "provision"]
    assert value_of(await rig.advance(job.id, 1)) == "charge"


async def test_cancel_and_retry_keeps_the_time_of_a_child(rig):
    job = await rig.run(lambda: echo.options(delay=MONTH).submit("charge").result())
    await cancel(rig, job.id)
    await rig.retry(job.id, new_code=True)
    assert calls == []
    assert value_of(await rig.advance(job.id, MONTH)) == "charge"


@pytest.mark.parametrize(("how", "due"), [("id", 1), ("pipeline", 1), ("keep_time", 0), ("filter", 0)])
async def test_only_the_named_job_runs_now(plane, worker, how, due):
    await submit(plane, id="late", delay=MONTH)
    await plane.commands.cancel_job(NAMESPACE, "late")
    if how == "id":
        await plane.commands.retry_job(NAMESPACE, "late")
    elif how == "filter":
        await bulk(plane, "retry", states=(JobState.CANCELLED,))
    else:
        await plane.new_code.retry(NAMESPACE, "late", NewCodeRequest(keep_time=how == "keep_time"))
    assert await states(plane, "late") == ["pending"]
    assert len(await worker.claim()) == due


async def test_a_pipeline_keeps_the_time_of_a_dependent(plane, worker):
    await submit(plane, id="first")
    await submit(plane, id="late", delay=MONTH, after=[{"job": "first"}])
    await worker.finish(await worker.claim_one(), failed(retryable=False))
    await plane.new_code.retry(NAMESPACE, "first", NewCodeRequest())
    await worker.finish(await worker.claim_one())
    assert await states(plane, "late") == ["pending"]
    assert await worker.claim() == []


async def test_a_started_job_replays_its_wait(rig):
    job = await rig.run(lambda: calls.append(1) or blixard.current_job().wait_for("go"), workflow=False)
    await cancel(rig, job.id)
    await bulk(rig.plane, "retry", states=(JobState.CANCELLED,))
    await rig.drain()
    assert calls == [1, 1]


def nest(body, depth):
    """Return a body that runs ``body`` in a nested workflow if ``depth`` is 1."""
    bodies["inner"] = body
    return (lambda: flow.submit("inner").result()) if depth else body


@pytest.mark.parametrize("depth", [0, 1])
async def test_only_a_user_reopens_what_a_user_cancelled(rig, depth):
    job = await rig.run(nest(lambda: echo.options(delay=60).submit("pay").result(), depth), retries=2)
    await cancel(rig, (await rig.named())[0].id)
    for _ in range(3):
        job = await rig.advance(job.id, DAY)
    assert (job.state, job.metadata.failures, calls) == (JobState.FAILED, 3, [])
    assert value_of(await rig.retry(job.id)) == "pay"


async def test_a_cancellation_during_the_backoff_counts(rig):
    def body():
        echo.options(after=[listen.submit()]).submit("pay")
        blixard.current_job().wait_for("never", timeout=10)

    job = await rig.run(body, retries=1)
    rig.clock.advance(10)
    await rig.maintain()
    await run_attempt(rig, failed())
    await cancel(rig, (await rig.named())[0].id)
    await rig.signal((await rig.named("listen"))[0].id, "note")
    await rig.advance(job.id, DAY)
    assert (await rig.states(), calls) == (["cancelled"], [])


async def test_a_retry_reopens_what_the_code_cancelled(rig):
    def body():
        late = echo.options(delay=60).submit("late")
        try:
            echo.submit("first").result()
        except ValueError:
            late.cancel()
            raise
        return late.result()

    broken.add("first")
    job = await rig.run(body, retries=1)
    broken.clear()
    assert value_of(await rig.advance(job.id, DAY)) == "late"


@pytest.mark.parametrize("depth", [0, 1])
async def test_only_a_user_repeats_an_interrupted_attempt(rig, depth):
    job_id = await rig.start(nest(lambda: echo.options(at_most_once=True).submit("pay").result(), depth), retries=1)
    while not await rig.named():
        await rig.step()
    await run_attempt(rig, shutdown_outcome(failed(), may_repeat=False))
    await rig.drain()
    assert ((await rig.advance(job_id, DAY)).state, calls) == (JobState.FAILED, [])
    assert value_of(await rig.retry(job_id)) == "pay"


async def test_errors_are_retried_despite_at_most_once(rig):
    broken.add("pay")
    job = await rig.run(lambda: echo.options(at_most_once=True).submit("pay").result(), retries=1)
    broken.clear()
    assert value_of(await rig.advance(job.id, DAY)) == "pay"


@pytest.mark.parametrize(("is_passed_on", "runs"), [(False, 3), (True, 1)])
async def test_non_retryable_covers_only_the_job_that_raises_it(rig, is_passed_on, runs):
    def decline():
        calls.append("declined")
        raise blixard.NonRetryable("declined")

    def body():
        try:
            flow.options(workflow=False).submit("decline").result()
        except blixard.JobFailed as error:
            raise blixard.NonRetryable(str(error)) if is_passed_on else error from None

    bodies["decline"] = decline
    job = await rig.run(body, retries=2)
    for _ in range(2):
        job = await rig.advance(job.id, DAY)
    assert (job.state, len(calls)) == (JobState.FAILED, runs)


async def start_line(plane, worker, length):
    """Return a running job, and its descendants, of which all but the last have completed."""
    await submit(plane)
    ref = await worker.claim_one()
    line = [ref.job_id, await bear(plane, worker, ref)]
    for _ in range(length - 2):
        child = await worker.claim_one()
        line.append(await bear(plane, worker, child))
        await worker.finish(child)
    return ref, line


@pytest.mark.parametrize("length", [3, 9])
async def test_a_cancellation_passes_through_finished_jobs(plane, worker, length):
    ref, line = await start_line(plane, worker, length)
    await plane.commands.cancel_job(NAMESPACE, ref.job_id)
    await worker.finish(ref, failed())
    await plane.maintenance.run_once()
    error = (await plane.queries.find_by_id(NAMESPACE, line[-1])).error
    assert error.message == f"job {ref.job_id}, from which it descends, was cancelled"
    await plane.new_code.retry(NAMESPACE, ref.job_id, NewCodeRequest())
    await plane.maintenance.run_once()
    assert await states(plane, *line) == ["pending", *["completed"] * (length - 2), "pending"]


async def delete(plane, *ids):
    for job_id in ids:
        assert (await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[job_id]))).removed == [job_id]


@pytest.mark.parametrize("order", [(2,), (2, 3, 4), (4, 3, 2), (2, 4, 3), (2, 4)], ids=str)
async def test_a_cancellation_passes_through_deleted_jobs(plane, worker, order):
    ref, line = await start_line(plane, worker, 6)
    await delete(plane, *(line[index] for index in order))
    await plane.commands.cancel_job(NAMESPACE, ref.job_id)
    await worker.finish(ref, failed())
    await plane.maintenance.run_once()
    assert await states(plane, line[-1]) == ["cancelled"]
    await plane.new_code.retry(NAMESPACE, ref.job_id, NewCodeRequest())
    assert await states(plane, line[-1]) == ["pending"]


async def test_a_job_is_deleted_while_a_cancellation_passes_it(plane, worker):
    ref, line = await start_line(plane, worker, 5)
    await delete(plane, line[3])
    stored = plane._core.repositories
    await stored.jobs.cancel(NAMESPACE, [ref.job_id], 1)
    for _ in range(2):
        await stored.dependencies.resolve(1)
    await delete(plane, line[2])
    await plane.maintenance.run_once()
    assert await states(plane, line[-1]) == ["cancelled"]


async def test_a_deletion_passes_through_deleted_jobs(plane, worker):
    ref, line = await start_line(plane, worker, 4)
    await worker.finish(await worker.claim_one())
    await worker.finish(ref, failed())
    await delete(plane, line[2])
    request = BulkRequest(action=BulkAction.DELETE, where=JobFilter(name="noop"), children=True)
    assert (await plane.bulk.manage(NAMESPACE, request)).changed == 3


def spawn(name):
    return flow.options(workflow=False).submit(name)


@pytest.mark.parametrize("way", ["id", "filter", "pipeline"])
@pytest.mark.parametrize("is_child_waiting", [False, True])
async def test_a_workflows_retry_reopens_its_grandchildren(rig, monkeypatch, is_child_waiting, way):
    def child():
        for _ in range(4):
            blixard.current_job().submit(listen)
        if is_child_waiting:
            blixard.current_job().wait_for("go")

    def body():
        spawn("child").result()
        blixard.current_job().wait_for("go")

    monkeypatch.setattr("blixard.core.storage.repositories.jobs.MAX_GRAPH_JOBS", 2)
    bodies["child"] = child
    job = await rig.run(body)
    await cancel(rig, (await rig.named("listen"))[0].id)
    await cancel(rig, job.id)
    await rig.maintain()
    assert await rig.states("listen") == ["cancelled"] * 4
    if way == "id":
        await rig.plane.commands.retry_job(NAMESPACE, job.id)
    elif way == "filter":
        assert await bulk(rig.plane, "retry", workflows=True, states=(JobState.CANCELLED,)) == 1
    else:
        await rig.plane.new_code.retry(NAMESPACE, job.id, NewCodeRequest())
    await rig.drain()
    assert await rig.states("listen") == ["cancelled", *["pending"] * 3]


@pytest.mark.parametrize("at_most_once", [False, True])
async def test_an_automatic_retry_spares_an_interrupted_grandchild(rig, at_most_once):
    def child():
        blixard.current_job().submit(listen)
        blixard.current_job().wait_for("never")

    def body():
        handle = flow.options(workflow=False, at_most_once=at_most_once).submit("child")
        try:
            echo.options(delay=60).submit("x").result()
        except ValueError:
            handle.cancel()
            raise
        handle.result()

    bodies["child"] = child
    broken.add("x")
    job = await rig.run(body, retries=1)
    (grandchild,) = await rig.named("listen")
    await rig.signal(grandchild.id, "note")
    worker = ScriptedWorker(rig.plane)
    await worker.register()
    ref = await worker.claim_one()
    await worker.start(ref)
    await rig.advance(job.id, 60)
    await rig.maintain()
    await worker.finish(ref, Outcome(kind=OutcomeKind.CANCELLED))
    assert await rig.states("listen") == ["cancelled"]
    broken.clear()
    await rig.advance(job.id, DAY)
    assert (calls, await rig.states("flow")) == (["x", "x"], ["pending", "pending"])
    assert await rig.states("listen") == ["cancelled" if at_most_once else "completed"]


async def test_a_refused_retry_leaves_the_grandchildren(rig):
    def body():
        spawn("child").result()
        blixard.current_job().wait_for("go")

    bodies["child"] = lambda: blixard.current_job().submit(listen)
    broken.add("x")
    first = await rig.run(lambda: echo("x"))
    job = await rig.run(body, after=[Dependency(job=first.id, on=On.FAILED)])
    await cancel(rig, job.id)
    bodies["main"] = lambda: None
    await rig.retry(first.id)
    with pytest.raises(InvalidTransition):
        await rig.retry(job.id)
    assert await rig.states("listen") == ["cancelled"]


async def test_a_completed_workflow_leaves_its_grandchildren(rig):
    bodies["submit"] = lambda: blixard.current_job().submit(listen)
    await rig.result(lambda: flow.options(workflow=False).submit("submit").result())
    await rig.maintain()
    assert await rig.states("listen") == ["pending"]


def lock_migrate_unlock():
    with app.transaction():
        locked = echo.submit("lock")
        migrated = echo.options(after=[locked], delay=60).submit("migrate")
        echo.options(cleanup=True, after=[locked.when("ended"), migrated.when("ended")]).submit("unlock")


@pytest.mark.parametrize("names_parent", [False, True])
async def test_a_filter_spares_cleanup_jobs(rig, names_parent):
    job = await rig.run(lock_migrate_unlock)
    assert await bulk(rig.plane, "cancel", **({"parent": job.id} if names_parent else {"queue": "default"})) == 2
    await rig.drain()
    assert calls == (["lock"] if names_parent else ["lock", "unlock"])


@pytest.mark.parametrize("on", ["completed", "ended"])
@pytest.mark.parametrize("page", [2, 1000])
async def test_a_filter_retries_a_chain_in_order(plane, worker, monkeypatch, page, on):
    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", page)
    chain = await submit(plane)
    for _ in range(4):
        chain += await submit(plane, after=[{"job": chain[-1], "on": on}])
    assert await bulk(plane, "cancel", queue="default") == 5
    assert await bulk(plane, "retry", queue="default", states=(JobState.CANCELLED,)) == 5
    for job_id in chain:
        (claimed,) = await worker.claim(5)
        assert claimed.ref.job_id == job_id
        await worker.finish(claimed.ref)


async def test_a_filter_retries_no_dependency_that_it_does_not_match(plane):
    await submit(plane, id="first", spec=make_spec("other"))
    await submit(plane, id="second", after=[{"job": "first"}])
    await plane.commands.cancel_job(NAMESPACE, "first")
    assert await bulk(plane, "retry", name="noop", states=(JobState.CANCELLED,)) == 0


async def test_a_filter_retries_a_dependency_once(plane, monkeypatch):
    async def fail_what_is_due():
        for claimed in await worker.claim(5):
            ran.append(claimed.ref.job_id)
            await worker.finish(claimed.ref, failed(retryable=False))

    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", 2)
    worker, ran = ScriptedWorker(plane), []
    await worker.register()
    await submit(plane, id="first")
    await submit(plane, 5, after=[{"job": "first"}])
    await fail_what_is_due()
    await bulk(plane, "retry", fail_what_is_due, states=(JobState.FAILED, JobState.CANCELLED))
    await fail_what_is_due()
    assert ran == ["first", "first"]


async def test_a_retry_restarts_an_asyncio_timeout(rig):
    async def body():
        async with asyncio.timeout(60):
            return await blixard.current_job().wait_for_any_async("note")

    waiting = await rig.run(body)
    await rig.advance(waiting.id, 61)
    assert (await rig.job(waiting.id)).error.type == "TimeoutError"
    await rig.retry(waiting.id)
    await rig.signal(waiting.id, "note", "late")
    assert value_of(await rig.finish(waiting.id)) == ["note", "late"]


async def test_a_retry_restarts_an_asyncio_timeout_before_a_step(rig):
    async def body():
        try:
            async with asyncio.timeout(60):
                return await blixard.current_job().wait_for_any_async("note")
        finally:
            blixard.current_job().step("log", echo, "ended")

    waiting = await rig.run(body)
    assert (await rig.advance(waiting.id, 61)).error.type == "TimeoutError"
    assert (await rig.retry(waiting.id)).state == "pending"
    await rig.signal(waiting.id, "note", "late")
    assert value_of(await rig.finish(waiting.id)) == ["note", "late"]
