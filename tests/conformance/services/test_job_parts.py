"""A stored job keeps its requirements, metadata and assignment apart."""

from blixard.domain.job import JobAssignment
from tests.conformance.services.worker import NAMESPACE, make_spec, submit


async def test_parts_follow_the_life_cycle(plane, worker, clock):
    spec = make_spec()
    (job_id,) = await submit(plane, spec=spec)
    submitted_at = clock.now()
    pending = await plane.queries.find_by_id(NAMESPACE, job_id)
    assert pending.assignment is None
    assert pending.metadata.attempt == 0
    assert pending.metadata.duration is None

    clock.advance(1)
    claimed_at = clock.now()
    ref = await worker.claim_one()
    clock.advance(1)
    await worker.finish(ref)
    job = await plane.queries.find_by_id(NAMESPACE, job_id)
    assert job.spec.requirements == spec.requirements
    assert job.assignment == JobAssignment(
        session=worker.session, worker="worker-session_a", attempt=1, claimed_at=claimed_at
    )
    assert job.metadata.created_at == submitted_at
    assert job.metadata.attempt == 1
    assert job.metadata.duration == 0.25
