"""How long a job may wait, and how long it may take in all: by the control plane for what waits, by the worker for what
runs.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import JobDetail, SubmitRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit

RETRY = RetryPolicy(retries=5, delay=30, jitter=0)


async def after(plane: ControlPlane, clock: FakeClock, seconds: float, job_id: str) -> JobDetail:
    """Let time pass and a pass of maintenance run; return the job."""
    clock.advance(seconds)
    await plane.maintenance.run_once()
    return await plane.queries.job(NAMESPACE, job_id)


async def view(plane: ControlPlane, job_id: str) -> JobDetail:
    return await plane.queries.job(NAMESPACE, job_id)


async def test_a_job_that_waits_too_long_for_its_start_expires(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(expires=60.0))
    assert (await after(plane, clock, 59, job_id)).state is JobState.PENDING
    job = await after(plane, clock, 2, job_id)
    assert (job.state, job.outcome, job.attempt) == (JobState.FAILED, OutcomeKind.EXPIRED, 0)
    assert job.error is not None
    assert job.error.type == "Expired"
    assert job.attempts == []
    assert not await worker.claim()
    reply = await plane.queries.wait(NAMESPACE, [job_id], wait=0)
    assert [end.outcome for end in reply.ended] == [OutcomeKind.EXPIRED]


async def test_waiting_counts_from_when_a_job_is_due(plane: ControlPlane, clock: FakeClock) -> None:
    (job_id,) = await submit(plane, spec=make_spec(expires=60.0), delay=100.0)
    assert (await after(plane, clock, 150, job_id)).state is JobState.PENDING
    assert (await after(plane, clock, 15, job_id)).outcome is OutcomeKind.EXPIRED


async def test_what_has_started_once_does_not_expire(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(expires=60.0, retry=RETRY))
    ref = await worker.claim_one()
    assert (await after(plane, clock, 5, job_id)).state is JobState.CLAIMED
    await worker.start(ref)
    await worker.finish(ref, failed())
    assert (await after(plane, clock, 500, job_id)).state is JobState.PENDING
    assert (await worker.claim_one()).attempt == 2


async def test_what_a_stopped_worker_gives_back_amid_its_run_does_not_expire(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    started, unstarted = await submit(plane, 2, spec=make_spec(expires=60.0))
    refs = [claim.ref for claim in await worker.claim(2)]
    assert [ref.job_id for ref in refs] == [started, unstarted]
    await worker.start(refs[0])
    for ref in refs:
        await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
    assert (await after(plane, clock, 61, started)).state is JobState.PENDING
    assert (await view(plane, unstarted)).outcome is OutcomeKind.EXPIRED


async def test_what_is_given_back_unstarted_expires_all_the_same(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(expires=60.0))
    ref = await worker.claim_one()
    await plane.workers.close(NAMESPACE, worker.session)
    assert (await plane.queries.job(NAMESPACE, job_id)).state is JobState.PENDING
    assert ref.attempt == 1
    assert (await after(plane, clock, 61, job_id)).outcome is OutcomeKind.EXPIRED


async def test_the_total_timeout_ends_a_job_between_two_attempts(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(total_timeout=45.0, retry=RETRY))
    ref = await worker.claim_one()
    clock.advance(20)
    await worker.finish(ref, failed())
    assert (await after(plane, clock, 20, job_id)).state is JobState.PENDING  # the next attempt is due at 50
    job = await after(plane, clock, 6, job_id)
    assert (job.state, job.outcome) == (JobState.FAILED, OutcomeKind.TIMED_OUT)
    assert job.error is not None
    assert (job.error.type, len(job.attempts)) == ("TotalTimedOut", 1)


async def test_a_claim_tells_how_much_of_the_total_is_left(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, spec=make_spec(total_timeout=100.0, retry=RETRY))
    await submit(plane)
    clock.advance(10)
    request = worker.request(want=2)
    first = await plane.workers.sync(NAMESPACE, request)
    assert [claim.time_left for claim in first.claimed] == [90.0, None]
    clock.advance(5)
    again = await plane.workers.sync(NAMESPACE, request)
    assert [claim.time_left for claim in again.claimed] == [85.0, None]
    await worker.finish(first.claimed[0].ref, failed())
    clock.advance(40)
    await plane.maintenance.run_once()
    assert [claim.time_left for claim in await worker.claim()] == [45.0]


async def test_what_a_worker_holds_is_not_given_up(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    ids = [(await submit(plane, spec=make_spec(expires=10.0, total_timeout=20.0)))[0] for _ in range(2)]
    refs = [await worker.claim_one() for _ in ids]
    await worker.start(refs[0])
    for job_id in ids:
        job = await after(plane, clock, 15, job_id)
        assert job.state in {JobState.IN_PROGRESS, JobState.CLAIMED}
    await plane.workers.close(NAMESPACE, worker.session)  # both go back, and their time is over
    await plane.maintenance.run_once()
    ends = [await plane.queries.job(NAMESPACE, job_id) for job_id in ids]
    assert [job.outcome for job in ends] == [OutcomeKind.TIMED_OUT, OutcomeKind.TIMED_OUT]


async def test_a_retry_by_hand_begins_all_clocks_anew(plane: ControlPlane, clock: FakeClock) -> None:
    (job_id,) = await submit(plane, spec=make_spec(expires=10.0, total_timeout=100.0))
    assert (await after(plane, clock, 11, job_id)).outcome is OutcomeKind.EXPIRED
    await plane.commands.retry_job(NAMESPACE, job_id)
    assert (await after(plane, clock, 9, job_id)).state is JobState.PENDING
    assert (await after(plane, clock, 2, job_id)).outcome is OutcomeKind.EXPIRED


async def test_thousands_are_given_up_in_one_pass(plane: ControlPlane, clock: FakeClock) -> None:
    for _ in range(3):
        await submit(plane, 1_000, spec=make_spec(expires=10.0))
    clock.advance(11)
    assert (await plane.maintenance.run_once())["jobs_expired"] == 3_000
    assert (await plane.maintenance.run_once())["jobs_expired"] == 0


@pytest.mark.parametrize(
    ("changes", "job", "field"),
    [
        ({"expires": 0.0}, {}, "expires"),
        ({"total_timeout": -1.0}, {}, "total_timeout"),
        ({"timeout": 11.0, "total_timeout": 10.0}, {}, "timeout"),
        ({"total_timeout": 10.0}, {"delay": 10.0}, "jobs[0].delay"),
    ],
)
async def test_a_wrong_clock_is_refused(
    plane: ControlPlane, changes: dict[str, float], job: dict[str, float], field: str
) -> None:
    request = SubmitRequest(spec=msgspec.structs.replace(make_spec(), **changes), jobs=[msgspec.convert(job, NewJob)])
    with pytest.raises(InvalidRequest) as refused:
        await plane.submissions.submit(NAMESPACE, request)
    assert refused.value.field == field
    assert refused.value.hint


async def test_a_stale_attempt_does_not_revive_what_was_given_up(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(expires=10.0))
    assert (await after(plane, clock, 11, job_id)).state is JobState.FAILED
    reply = await worker.finish(AttemptRef(NAMESPACE, job_id, 1))
    assert reply.lost == [AttemptRef(NAMESPACE, job_id, 1)]
    assert (await plane.queries.job(NAMESPACE, job_id)).outcome is OutcomeKind.EXPIRED


async def test_clocks_outlive_the_process_that_set_them(tmp_path: Path, clock: FakeClock) -> None:
    def open_again() -> ControlPlane:
        return build_control_plane(
            SqliteDatabase(tmp_path / "blixard.db"),
            LocalBlobStore(tmp_path / "blobs"),
            LocalLogStore(tmp_path / "logs"),
            ControlPlaneConfig(data_dir=tmp_path),
            clock,
        )

    first = open_again()
    await first.open()
    (expiring,) = await submit(first, spec=make_spec(expires=60.0))
    (bounded,) = await submit(first, spec=make_spec(total_timeout=90.0))
    await first.close()
    second = open_again()
    await second.open()
    try:
        assert (await after(second, clock, 59, expiring)).state is JobState.PENDING
        assert (await after(second, clock, 2, expiring)).outcome is OutcomeKind.EXPIRED
        worker = ScriptedWorker(second)
        await worker.register()
        assert [claim.time_left for claim in await worker.claim()] == [29.0]
        await second.workers.close(NAMESPACE, worker.session)
        assert (await after(second, clock, 30, bounded)).outcome is OutcomeKind.TIMED_OUT
    finally:
        await second.close()


async def test_retry_delay_is_exact(plane, worker, clock, monkeypatch):
    def read_running_clock():
        clock.advance(0.001)
        return FakeClock.now(clock)

    (job_id,) = await submit(plane, spec=make_spec(retry=RETRY))
    ref = await worker.claim_one()
    monkeypatch.setattr(clock, "now", read_running_clock)
    await worker.finish(ref, failed())
    job = await view(plane, job_id)
    assert (job.run_at - job.updated_at).total_seconds() == RETRY.delay
