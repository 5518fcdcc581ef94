"""Jobs avoid the workers that fail them, and an unhealthy worker is named."""

from __future__ import annotations

import msgspec
import pytest

from blixard.core.services.dispatch.avoidance import FAILURE_WINDOW, MAX_RESERVED_SECONDS, REFUSAL_WINDOW
from blixard.core.storage.database import Statement
from blixard.domain.grants import Grants
from blixard.domain.job_limits import PREFER_SECONDS, Limit, LimitRule
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest
from blixard.execution.backends.outcomes import refused_outcome
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, completed, failed, make_spec, submit

REFUSED = refused_outcome("GrantRefused", "--allow-read /mnt/data: no such file or directory on this host")
GRANTED = make_spec(grants=Grants(read=("/mnt/data",)), requirements=JobRequirements(isolation=Isolation.STANDARD))
RETRIED = make_spec(retry=RetryPolicy(retries=3, delay=0, jitter=0))
PROBLEM = "it cannot write to its scratch directory: Read-only file system"


@pytest.fixture
async def other(plane):
    return await add_worker(plane, "session_b")


async def add_worker(plane, session, offer=OFFER):
    added = ScriptedWorker(plane, session, offer)
    await added.register()
    return added


async def end_all(worker, outcome, want=100):
    claimed = await worker.claim(want)
    await worker.sync(finished=[FinishedAttempt(ref=job.ref, outcome=outcome) for job in claimed])
    return len(claimed)


async def get_states(plane, ids):
    return {(await plane.queries.job(NAMESPACE, job_id)).state for job_id in ids}


async def read(plane, sql):
    return [tuple(row) for row in await plane.database.read(Statement("test", sql))]


@pytest.mark.parametrize("at_most_once", [False, True])
async def test_a_refused_grant_goes_to_the_other_worker(plane, worker, other, clock, at_most_once):
    (job_id,) = await submit(plane, spec=msgspec.structs.replace(GRANTED, at_most_once=at_most_once))
    ref = await worker.claim_one()
    await worker.start(ref)
    await worker.finish(ref, REFUSED)
    clock.advance(MAX_RESERVED_SECONDS + 1)
    assert await worker.claim() == []
    (reason,) = (await plane.queries.why(NAMESPACE, job_id)).reasons
    assert (reason.code, "worker-session_a" in reason.text, "/mnt/data" in reason.text) == ("avoids_worker", True, True)
    assert await end_all(other, completed()) == 1
    job = await plane.queries.job(NAMESPACE, job_id)
    assert (job.state, job.failures, job.lost) == (JobState.COMPLETED, 0, 0)


async def test_a_refusal_is_final_without_another_eligible_worker(plane, worker):
    await add_worker(plane, "session_other_queue", msgspec.structs.replace(OFFER, queues=("other",)))
    await (await add_worker(plane, "session_unhealthy")).sync(problem=PROBLEM)
    await add_worker(plane, "session_cordoned")
    await plane.workers.cordon(NAMESPACE, "session_cordoned")
    (job_id,) = await submit(plane, spec=GRANTED)
    await end_all(worker, REFUSED)
    job = await plane.queries.job(NAMESPACE, job_id)
    assert (job.state, job.attempt, job.error.type) == (JobState.FAILED, 1, "GrantRefused")


async def test_a_mistyped_grant_fails_once_each_worker_has_refused_it(plane, worker, other):
    third = await add_worker(plane, "session_c")
    ids = await submit(plane, 10, spec=GRANTED)
    for each in (worker, other, third):
        assert await get_states(plane, ids) == {JobState.PENDING}
        await end_all(each, REFUSED, want=1)
    assert await end_all(worker, REFUSED) == 9
    assert await get_states(plane, ids) == {JobState.FAILED}, "the other jobs need not visit every worker"


async def test_workers_that_are_rarely_free_still_agree_on_a_mistyped_grant(plane, worker, other, clock):
    ids = await submit(plane, spec=GRANTED)
    await end_all(worker, REFUSED)
    clock.advance(2 * FAILURE_WINDOW / 1e6)
    await end_all(other, REFUSED)
    assert await get_states(plane, ids) == {JobState.FAILED}


async def test_earlier_refusals_do_not_fail_a_retried_job(plane, worker, other, clock):
    (job_id,) = await submit(plane, spec=GRANTED)
    await end_all(worker, REFUSED)
    await end_all(other, REFUSED)
    clock.advance(1)
    await plane.commands.retry_job(NAMESPACE, job_id)
    assert await end_all(other, REFUSED) == 1
    assert await other.claim() == []
    assert await end_all(worker, completed()) == 1


async def test_a_refusing_worker_keeps_claiming_other_jobs(plane, worker, other):
    await submit(plane, spec=GRANTED)
    await end_all(worker, REFUSED)
    ids = await submit(plane, spec=msgspec.structs.replace(GRANTED, grants=Grants()))
    assert [job.ref.job_id for job in await worker.claim(4)] == ids


async def test_a_refusing_worker_tries_again_later_or_when_it_is_alone(plane, worker, other, clock):
    ids = await submit(plane, spec=GRANTED)
    await end_all(worker, REFUSED)
    clock.advance(REFUSAL_WINDOW / 1e6)
    assert await end_all(worker, REFUSED) == 1
    assert await worker.claim() == []
    await plane.workers.close(NAMESPACE, other.session)
    assert await end_all(worker, REFUSED) == 1
    assert await get_states(plane, ids) == {JobState.FAILED}


async def test_a_job_that_ran_cannot_pose_as_refused(plane, worker, other):
    ids = await submit(plane, spec=GRANTED)
    await end_all(worker, msgspec.structs.replace(REFUSED, started_at=1))
    assert await get_states(plane, ids) == {JobState.FAILED}


@pytest.mark.parametrize("kind", [OutcomeKind.FAILED, OutcomeKind.TIMED_OUT, OutcomeKind.LOST])
async def test_a_retry_prefers_another_worker(plane, worker, other, kind):
    await submit(plane, spec=RETRIED)
    await end_all(worker, failed(kind=kind))
    assert await worker.claim() == []
    assert await end_all(other, failed(kind=kind)) == 1
    assert len(await other.claim()) == 1, "a job that fails everywhere waits for nobody"


@pytest.mark.parametrize(
    ("jobs", "seconds"), [(1, PREFER_SECONDS), (3, 3 * PREFER_SECONDS), (50, MAX_RESERVED_SECONDS)]
)
async def test_a_retry_waits_longer_the_more_its_worker_fails(plane, worker, other, clock, jobs, seconds):
    await submit(plane, jobs, spec=RETRIED)
    await end_all(worker, failed())
    clock.advance(seconds - 0.1)
    assert await worker.claim() == []
    clock.advance(0.1)
    assert len(await worker.claim()) == 1


@pytest.mark.parametrize(("busy_for", "claimed"), [(0, 0), (PREFER_SECONDS, 1)])
async def test_a_retry_waits_for_a_full_worker_only_while_it_claims(plane, worker, other, clock, busy_for, claimed):
    await submit(plane, OFFER.slots)
    await other.claim(OFFER.slots)
    clock.advance(busy_for)
    await submit(plane, spec=RETRIED)
    await end_all(worker, failed())
    assert len(await worker.claim()) == claimed


async def test_a_retry_does_not_wait_until_its_deadline(plane, worker, other, clock):
    await submit(plane, spec=RETRIED)
    await submit(plane, spec=msgspec.structs.replace(RETRIED, total_timeout=3))
    await end_all(worker, failed())
    assert await worker.claim() == []
    clock.advance(0.3)
    assert await end_all(worker, completed()) == 2


async def test_a_retry_does_not_wait_on_the_only_worker(plane, worker):
    await submit(plane, spec=RETRIED)
    await end_all(worker, failed())
    assert len(await worker.claim()) == 1
    assert await read(plane, "SELECT count(*) FROM placement_classes") == [(1,)]


async def test_a_retry_keeps_its_sticky_worker_and_its_chosen_time(plane, worker, other):
    sticky = JobRequirements(isolation=Isolation.MINIMAL, sticky="model")
    await submit(plane, spec=msgspec.structs.replace(RETRIED, requirements=sticky))
    await end_all(worker, failed())
    assert await end_all(worker, completed()) == 1
    await submit(plane, spec=RETRIED)
    await end_all(worker, msgspec.structs.replace(failed(), error=AttemptError(type="Busy", message="", retry_after=0)))
    assert len(await worker.claim()) == 1


async def test_a_diverted_job_keeps_its_limit_and_its_identity(plane, worker, other):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=2))
    spec = msgspec.structs.replace(RETRIED, limits=(Limit(name="api", key="a"),))
    await submit(plane, spec=spec, id="first")
    await submit(plane, 3, spec=spec)
    first, second = await worker.claim(4)
    await worker.start(first.ref)
    await worker.sync(finished=[FinishedAttempt(ref=job.ref, outcome=failed()) for job in (first, second)])
    assert await submit(plane, spec=spec, id="first") == ["first"]
    assert [await end_all(other, completed()) for _ in range(3)] == [2, 2, 0]
    counted = await read(plane, "SELECT class_id, state, n FROM class_counts WHERE n > 0 ORDER BY 1, 2")
    assert counted == await read(plane, "SELECT class_id, state, count(*) FROM jobs GROUP BY 1, 2 ORDER BY 1, 2")


async def test_failures_are_deleted_with_age_and_with_their_session(plane, worker, other, clock):
    for name in ("old", "new"):
        clock.advance(FAILURE_WINDOW / 1e6 + 1)
        await submit(plane, spec=msgspec.structs.replace(RETRIED, name=name))
        await end_all(worker, failed())
        await end_all(other, completed())
    assert await read(plane, "SELECT count(*) FROM worker_failures") == [(1,)]
    await plane.database.write(Statement("test", "DELETE FROM sessions"), {})
    assert await read(plane, "SELECT count(*) FROM worker_failures") == [(0,)]


async def test_an_unhealthy_worker_is_named_until_it_recovers(plane, worker):
    (job_id,) = await submit(plane)
    await worker.sync(problem=PROBLEM)
    assert [view.problem for view in await plane.workers.workers(NAMESPACE)] == [PROBLEM]
    alerts = await plane.alerts.find(NAMESPACE)
    assert [alert.code for alert in alerts] == ["worker_unhealthy", "unhealthy"]
    for text in (*(alert.text for alert in alerts), (await plane.queries.why(NAMESPACE, job_id)).summary):
        assert ("worker-session_a" in text, PROBLEM in text) == (True, True)
    await worker.sync()
    assert await plane.alerts.find(NAMESPACE) == []


async def test_a_late_sync_does_not_clear_a_problem(plane, worker):
    late = worker.request()
    await worker.sync(problem=PROBLEM)
    await plane.workers.sync(NAMESPACE, late)
    assert [view.problem for view in await plane.workers.workers(NAMESPACE)] == [PROBLEM]


async def test_a_problem_that_another_node_stored_is_cleared(plane, worker):
    await worker.sync()
    worker.request()
    await plane.database.write(Statement("test", "UPDATE sessions SET problem = 'full'"), {})
    await worker.sync()
    assert [view.problem for view in await plane.workers.workers(NAMESPACE)] == [""]


async def test_a_problem_cannot_control_a_terminal(worker):
    with pytest.raises(InvalidRequest):
        await worker.sync(problem="\x1b[2J")
