"""Neither a held place nor a retry stops a sequence."""

import hashlib
from unittest import mock

import pytest

from blixard.core.services.maintenance.lender import REST_FACTOR, Lender
from blixard.domain.dependency import Dependency
from blixard.domain.job import NewJob
from blixard.domain.job_io.workflow_call import Suspension, WorkflowCall
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.errors import UnsafeRun
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs import JobFilter, OpenBatchRequest, SubmitRequest
from tests.conformance.services.sequences.helpers import KEY, LIMITED, get_state, start_holder, submit_child
from tests.conformance.services.worker import NAMESPACE, call, failed, make_spec, submit
from tests.support.bulk import run_bulk


def describe_map(name, total):
    return OpenBatchRequest(name="noop", identity=hashlib.sha256(name.encode()).hexdigest(), total=total)


async def submit_map(plane, name, spec, jobs):
    """Return the ids of a new map and its jobs."""
    batch = await plane.batches.open_batch(NAMESPACE, describe_map(name, len(jobs)))
    request = SubmitRequest(spec=spec, jobs=jobs, batch=batch.id, first_index=0)
    return batch.id, (await plane.submissions.submit(NAMESPACE, request)).ids


async def wait_in_sequence(plane, worker, workflow):
    """Let a workflow wait for a child that joins the sequence."""
    await submit_child(plane, worker, workflow, make_spec(), sequence=KEY)
    await call(plane, worker, workflow, WorkflowCall.SUSPEND, Suspension())
    await worker.finish(workflow, Outcome(kind=OutcomeKind.SUSPENDED))


async def work(plane, worker):
    """Run one maintenance pass, and then all jobs that can be claimed. Return their ids."""
    await plane.maintenance.run_once()
    ran = []
    while claimed := await worker.claim(5):
        (job,) = claimed  # The limit still applies to running jobs.
        await worker.finish(job.ref)
        ran.append(job.ref.job_id)
    return ran


async def test_only_awaited_jobs_use_a_held_place(plane, worker):
    workflow = await start_holder(plane, worker)
    await submit(plane, spec=LIMITED, id="unrelated")
    await submit(plane, spec=LIMITED, id="elsewhere", sequence="other")
    batch, members = await submit_map(plane, "inputs", LIMITED, [NewJob(), NewJob(sequence="other")])
    await submit(plane, spec=LIMITED, id="head", sequence=KEY, after=(Dependency(job=batch),))
    await submit(plane, spec=LIMITED, id="second", sequence=KEY)
    await wait_in_sequence(plane, worker, workflow)
    await submit(plane, spec=LIMITED, id="later", sequence=KEY)
    *ahead, child, resumed, unrelated, later = await work(plane, worker)
    assert ahead == ["elsewhere", *members, "head", "second"]
    assert child.startswith("child_")
    assert (resumed, unrelated, later) == ("flow", "unrelated", "later")


async def test_job_that_is_no_longer_awaited_respects_held_places(plane, worker):
    workflow = await start_holder(plane, worker)
    await submit(plane, spec=LIMITED, id="head", sequence=KEY)
    await wait_in_sequence(plane, worker, workflow)
    await plane.maintenance.run_once()
    assert "limit" not in str((await plane.queries.why(NAMESPACE, "head")).reasons)
    (child,) = (await plane.queries.jobs(NAMESPACE, JobFilter(parent="flow"))).jobs
    await plane.commands.cancel_job(NAMESPACE, child.id)
    assert await work(plane, worker) == ["flow", "head"]


async def test_slow_search_rests_and_is_then_made_up_for(clock):
    sequences = mock.Mock(update_borrowers=mock.AsyncMock(side_effect=lambda *_: clock.advance(1)))
    lender = Lender(sequences, clock)
    for run in (lender.run_once, lender.run_once, lender.run_if_unchanged):
        await run()
    assert sequences.update_borrowers.await_count == 1
    for _ in range(2):
        clock.advance(REST_FACTOR)
        await lender.run_if_unchanged()
    assert sequences.update_borrowers.await_count == 2


@pytest.fixture
async def failed_member(plane, worker):
    """The failed first job of a running map, whose summary is in the same sequence."""
    batch, members = await submit_map(plane, "posts", make_spec(), [NewJob(sequence=KEY)] * 2)
    await submit(plane, id="summary", sequence=KEY, after=(Dependency(job=batch),))
    await worker.finish(await worker.claim_one(), failed())
    return members[0]


async def test_retry_behind_its_own_dependent_is_refused_until_the_map_ends(plane, worker, failed_member):
    retries = [
        lambda: plane.commands.retry_job(NAMESPACE, failed_member),
        lambda: plane.new_code.retry(NAMESPACE, failed_member, NewCodeRequest(dry_run=True)),
        lambda: plane.batches.open_batch(NAMESPACE, describe_map("posts", 2)),
    ]
    for retry in retries:
        with pytest.raises(UnsafeRun, match=f"job {failed_member} cannot be retried yet: batch map_"):
            await retry()
    await worker.finish(await worker.claim_one())
    await plane.new_code.retry(NAMESPACE, failed_member, NewCodeRequest())
    assert await work(plane, worker) == [failed_member, "summary"]


async def test_bulk_retry_skips_only_the_job_in_a_cycle(plane, failed_member):
    await submit(plane, id="other", sequence=KEY)
    await plane.commands.cancel_job(NAMESPACE, "other")
    where = JobFilter(states=("failed", "cancelled"))
    preview = await run_bulk(plane, "retry", where, dry_run=True)
    reply = await run_bulk(plane, "retry", where)
    assert (preview.skipped, reply.skipped, reply.changed) == ({"cycle": 1}, {"cycle": 1}, 1)
    assert (await get_state(plane, failed_member), await get_state(plane, "other")) == ("failed", "blocked")


async def test_bulk_retry_sees_a_cycle_that_arises_after_its_selection(plane, worker):
    batch, _ = await submit_map(plane, "posts", make_spec(), [NewJob(sequence=KEY)] * 2)
    await worker.finish(await worker.claim_one(), failed())
    jobs = plane._core.repositories.jobs
    retry_levels = jobs.retry_levels

    async def submit_first(*args, **options):
        await submit(plane, id="summary", sequence=KEY, after=(Dependency(job=batch),))
        return await retry_levels(*args, **options)

    with mock.patch.object(jobs, "retry_levels", submit_first):
        reply = await run_bulk(plane, "retry", JobFilter(sequence=KEY))
    assert (reply.changed, reply.skipped) == (0, {"cycle": 1})
