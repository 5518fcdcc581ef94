"""Situations that the histories seldom reach."""

from unittest import mock

import pytest

from blixard.core.services.health import check_store
from blixard.core.storage.database import Statement
from blixard.domain.job import NewJob
from blixard.domain.job_io.workflow_call import Suspension, WorkflowCall
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.errors import InvalidRequest
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs import OpenBatchRequest, SubmitRequest
from tests.conformance.services.sequences.helpers import KEY, get_state, submit_child
from tests.conformance.services.worker import NAMESPACE, call, failed, make_spec, submit
from tests.support.bulk import run_bulk
from tests.support.services import bear

WORKFLOW = make_spec("flow", workflow=True)
CANCELLED = Outcome(kind=OutcomeKind.CANCELLED)


async def start_child(plane, worker, parent, spec):
    await submit_child(plane, worker, parent, spec)
    return await worker.claim_one()


async def test_resumed_map_starts_without_maintenance(plane, worker):
    opening = OpenBatchRequest(name="noop", identity="a" * 64, total=1)
    batch = await plane.batches.open_batch(NAMESPACE, opening)
    request = SubmitRequest(spec=make_spec(), jobs=[NewJob(sequence=KEY)], batch=batch.id, first_index=0)
    (job_id,) = (await plane.submissions.submit(NAMESPACE, request)).ids
    await worker.finish(await worker.claim_one(), failed())
    await plane.batches.open_batch(NAMESPACE, opening)
    assert await get_state(plane, job_id) == "pending"


async def test_last_child_of_a_cancelled_workflow_starts_the_next_job(plane, worker):
    await submit(plane, spec=WORKFLOW, id="flow", sequence=KEY)
    await submit(plane, id="next", sequence=KEY)
    workflow = await worker.claim_one()
    child = await start_child(plane, worker, workflow, make_spec())
    await plane.commands.cancel_job(NAMESPACE, "flow")
    await worker.finish(workflow, CANCELLED)
    assert await get_state(plane, "next") == "blocked"
    await worker.finish(child, CANCELLED)
    assert await get_state(plane, "next") == "pending"


async def test_children_of_a_cancelled_nested_workflow_keep_the_place(plane, worker):
    await submit(plane, spec=WORKFLOW, id="flow", sequence=KEY)
    await submit(plane, id="next", sequence=KEY)
    workflow = await worker.claim_one()
    nested = await start_child(plane, worker, workflow, WORKFLOW)
    grandchild = await start_child(plane, worker, nested, make_spec())
    await call(plane, worker, nested, WorkflowCall.SUSPEND, Suspension())
    await worker.finish(nested, Outcome(kind=OutcomeKind.SUSPENDED))
    await plane.commands.cancel_job(NAMESPACE, nested.job_id)
    await worker.finish(workflow)
    assert [await get_state(plane, job_id) for job_id in ("flow", "next")] == ["completed", "blocked"]
    await worker.finish(grandchild, CANCELLED)
    assert await get_state(plane, "next") == "pending"


async def test_child_cannot_follow_a_reopened_workflow_above_it(plane, worker):
    await submit(plane, spec=WORKFLOW, id="flow", sequence=KEY)
    workflow = await worker.claim_one()
    nested = await start_child(plane, worker, workflow, WORKFLOW)
    await plane.commands.cancel_job(NAMESPACE, "flow")
    for ref in (nested, workflow):
        await worker.finish(ref, CANCELLED)
    await submit(plane, id="head", sequence=KEY, delay=60)
    for ref in (workflow, nested):
        await plane.commands.retry_job(NAMESPACE, ref.job_id)
    with pytest.raises(InvalidRequest, match="the workflow flow above it"):
        await submit_child(plane, worker, await worker.claim_one(), make_spec(), sequence=KEY)


async def cancel_above_grandchildren(plane, worker):
    """Cancel a workflow whose completed child has left two jobs, start another job of its key, and return those."""
    await submit(plane, spec=WORKFLOW, id="flow", sequence=KEY)
    workflow = await worker.claim_one()
    child = await start_child(plane, worker, workflow, make_spec())
    grandchildren = [await bear(plane, worker, child, key) for key in "12"]
    await worker.finish(child)
    await plane.commands.cancel_job(NAMESPACE, "flow")
    await worker.finish(workflow, CANCELLED)
    await submit(plane, id="head", sequence=KEY)
    return grandchildren, await worker.claim_one()


async def begin_workflow(plane, worker):
    """Start the workflow, and return the jobs that can be claimed afterwards."""
    await call(plane, worker, await worker.claim_one(), WorkflowCall.BEGIN, 0)
    return [job.ref.job_id for job in await worker.claim(4)]


@pytest.mark.parametrize("way", ["id", "pipeline", "filter", "twice"])
async def test_descendants_wait_for_the_turn_of_a_retried_workflow(plane, worker, monkeypatch, way):
    monkeypatch.setattr("blixard.core.storage.repositories.jobs.MAX_GRAPH_JOBS", 1)
    grandchildren, head = await cancel_above_grandchildren(plane, worker)
    if way == "pipeline":
        await plane.new_code.retry(NAMESPACE, "flow", NewCodeRequest())
    elif way == "filter":
        await run_bulk(plane, "retry", {"states": ("cancelled",)})
    else:
        await plane.commands.retry_job(NAMESPACE, "flow")
    if way == "twice":
        await plane.commands.cancel_job(NAMESPACE, "flow")
        await plane.commands.retry_job(NAMESPACE, "flow")
    await plane.maintenance.run_once()
    assert not await worker.claim()
    await worker.finish(head)
    assert await begin_workflow(plane, worker) == grandchildren


async def test_a_descendant_that_a_user_stops_meanwhile_stays_stopped(plane, worker):
    (stopped, other), head = await cancel_above_grandchildren(plane, worker)
    for job_id in ("flow", stopped):
        await plane.commands.retry_job(NAMESPACE, job_id)
    await plane.commands.cancel_job(NAMESPACE, stopped)
    await worker.finish(head)
    assert await begin_workflow(plane, worker) == [other]


async def test_next_job_is_due_although_a_node_with_a_fast_clock_stored_it(plane, worker):
    await submit(plane, id="first", sequence=KEY)
    await submit(plane, id="next", sequence=KEY)
    ahead = "UPDATE jobs SET run_at = run_at + :skew, created_at = created_at + :skew WHERE id = 'next'"
    await plane.database.write(Statement("skew", ahead), {"skew": 5_000_000})
    await worker.finish(await worker.claim_one())
    assert (await worker.claim_one()).job_id == "next"


async def test_health_check_while_a_turn_awaits_the_resolver(plane, worker):
    await submit(plane, id="first", sequence=KEY)
    await submit(plane, id="next", sequence=KEY)
    with mock.patch.object(plane._core.dependency_resolver, "resolve", mock.AsyncMock()):
        await worker.finish(await worker.claim_one())
    await check_store(plane.database)
    await plane.maintenance.run_once()
    assert await get_state(plane, "next") == "pending"
