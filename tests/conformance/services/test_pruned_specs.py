"""No job is stored without its spec or class, although a process may hold their ids while they are pruned."""

import pytest

from blixard.core.services.dispatch.placement import MAX_SPEC_ATTEMPTS
from blixard.core.services.maintenance.pruner import UNUSED_GRACE_SECONDS
from blixard.core.storage.database import Statement
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Share
from blixard.domain.payload import FunctionPayload
from blixard.domain.retry import RetryPolicy
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique, UniquePolicy
from blixard.errors import BlobNotFound, ConstraintFailed, StoreUnavailable
from blixard.protocol.jobs import GraphRequest, SubmitRequest
from blixard.protocol.system import RemoveJobsRequest
from tests.conformance.services.worker import NAMESPACE, make_spec, submit
from tests.support.services import bear

SPEC = make_spec("export", share=Share("acme"), retry=RetryPolicy())  # It equals its stored form, which adoption uses.
REQUEST = SubmitRequest(spec=SPEC, jobs=[NewJob(id="new")])
ORPHANS = Statement(
    "orphans",
    "SELECT id FROM jobs WHERE spec_id NOT IN (SELECT id FROM specs) "
    "OR class_id NOT IN (SELECT id FROM placement_classes)",
)


@pytest.fixture(autouse=True)
async def check_no_orphans(plane):
    yield
    assert await plane.database.read(ORPHANS) == []


async def prune(plane):
    plane.clock.advance(UNUSED_GRACE_SECONDS + 1)
    return await plane.maintenance.prune_now(unused=True)


async def delete(plane, job_id):
    await plane.commands.cancel_job(NAMESPACE, job_id)
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[job_id]))


async def prune_cached_spec(plane, spec=SPEC, submitter=""):
    await delete(plane, *await submit(plane, spec=spec, submitter=submitter))
    assert (await prune(plane))["specs"] == 1
    assert await plane._core.placement.cached_spec(NAMESPACE, spec, submitter)


def freeze_before(plane, monkeypatch, name, times=1):
    """Let another process prune before each of the next writes with this statement. Return the counts of each time."""
    pruned = []
    write = plane.database.write
    transaction = plane.database.transaction

    async def freeze(names):
        if name in names and len(pruned) < times:
            pruned.append(await prune(plane))

    async def late_write(statement, params=None):
        await freeze([statement.name])
        return await write(statement, params)

    async def late_transaction(statements):
        await freeze([statement.name for statement, _ in statements])
        return await transaction(statements)

    monkeypatch.setattr(plane.database, "write", late_write)
    monkeypatch.setattr(plane.database, "transaction", late_transaction)
    return pruned


SUBMISSIONS = {
    "single": lambda service: service.submit(NAMESPACE, REQUEST),
    "several": lambda service: service.submit(NAMESPACE, SubmitRequest(spec=SPEC, jobs=[NewJob(), *REQUEST.jobs])),
    "graph": lambda service: service.submit_graph(NAMESPACE, GraphRequest(requests=[REQUEST])),
    "automation": lambda service: service.submit_with_writes(NAMESPACE, REQUEST, []),
}


@pytest.mark.parametrize("kind", SUBMISSIONS)
async def test_cached_spec_is_stored_again(plane, worker, kind):
    await prune_cached_spec(plane)
    await SUBMISSIONS[kind](plane.submissions)
    assert "new" in [job.ref.job_id for job in await worker.claim(2)]


@pytest.mark.parametrize("statement", ["add_spec", "add_job"])
async def test_frozen_submission(plane, worker, monkeypatch, statement):
    pruned = freeze_before(plane, monkeypatch, statement)
    await plane.submissions.submit(NAMESPACE, REQUEST)
    assert pruned[0]["classes"] == 1
    assert (await worker.claim_one()).job_id == "new"


async def test_submission_that_is_always_too_late(plane, monkeypatch):
    freeze_before(plane, monkeypatch, "add_job", times=MAX_SPEC_ATTEMPTS)
    with pytest.raises(StoreUnavailable):
        await plane.submissions.submit(NAMESPACE, REQUEST)


async def test_replacing_a_unique_job(plane):
    unique = Unique(key="acme", policy=UniquePolicy.REPLACE)
    (old,) = await submit(plane, unique=unique)
    await prune_cached_spec(plane)
    (new,) = await submit(plane, spec=SPEC, unique=unique)
    states = [(await plane.queries.job(NAMESPACE, job_id)).state for job_id in (old, new)]
    assert states == [JobState.CANCELLED, JobState.PENDING]


async def test_child(plane, worker, monkeypatch):
    await submit(plane)
    parent = await worker.claim_one()
    pruned = freeze_before(plane, monkeypatch, "add_linked_jobs")
    child = await bear(plane, worker, parent)
    assert pruned[0]["specs"] == 1
    assert (await worker.claim_one()).job_id == child


async def test_adoption(plane):
    (job_id,) = await submit(plane, spec=SPEC, submitter="submitter_other")
    await prune_cached_spec(plane, submitter="submitter_me")
    assert await plane.adoption.adopt(NAMESPACE, [job_id], "submitter_me") == 1
    assert await plane.adoption.list_due("submitter_me") == [job_id]


async def test_pruned_code_is_reported(plane, clock):
    code = await plane.blobs.put(b"code")
    spec = make_spec(payload=FunctionPayload(function="jobs:noop", bundle=code))
    await prune_cached_spec(plane, spec)
    await plane.blobs.delete(code)
    with pytest.raises(BlobNotFound):
        await submit(plane, spec=spec)


async def test_store_refuses_a_missing_spec(plane):
    """This binds the statements of every release."""
    await submit(plane)
    with pytest.raises(ConstraintFailed, match="pruned"):
        await plane.database.write(Statement("move", "UPDATE jobs SET spec_id = 4711"))
