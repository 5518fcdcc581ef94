"""Jobs that wait for a batch: all of its jobs together decide, whatever becomes of them."""

from __future__ import annotations

import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.domain.dependency import Dependency, On, ResultArgument
from blixard.domain.job import NewJob
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.limits import MAX_BOUND_RESULTS
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest, InvalidTransition, LimitExceeded
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs import OpenBatchRequest, SubmitRequest
from blixard.protocol.system import RemoveJobsRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, failed, make_spec

CANCELLED = Outcome(kind=OutcomeKind.CANCELLED)
IDENTITY = "ab" * 32


async def open_batch(plane: ControlPlane, total: int) -> str:
    request = OpenBatchRequest(name="squares", identity=IDENTITY, total=total, rerun=True)
    return (await plane.batches.open_batch(NAMESPACE, request)).id


async def fill(plane: ControlPlane, batch: str, count: int, *, first: int = 0, after: tuple[str, ...] = ()) -> None:
    jobs = [NewJob(after=tuple(Dependency(job=job) for job in after)) for _ in range(count)]
    await plane.submissions.submit(
        NAMESPACE, SubmitRequest(spec=make_spec("square"), jobs=jobs, batch=batch, first_index=first)
    )


async def wait_for(plane: ControlPlane, batch: str, on: On = On.COMPLETED, job_id: str = "callback") -> None:
    job = NewJob(id=job_id, after=(Dependency(job=batch, on=on),))
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[job]))


async def state(plane: ControlPlane, job_id: str = "callback") -> JobState:
    """Return the state as it is at once: no pass of the maintenance is waited for."""
    return (await plane.queries.find_by_id(NAMESPACE, job_id)).state


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("on", "outcomes", "expected"),
    [
        (On.COMPLETED, [completed(), completed()], JobState.PENDING),
        (On.COMPLETED, [failed(), completed()], JobState.CANCELLED),
        (On.COMPLETED, [CANCELLED, completed()], JobState.CANCELLED),
        (On.FAILED, [failed(), CANCELLED], JobState.PENDING),
        (On.FAILED, [CANCELLED, completed()], JobState.CANCELLED),
        (On.ENDED, [failed(), completed()], JobState.PENDING),
    ],
)
async def test_the_end_of_all_its_jobs_decides(
    plane: ControlPlane, worker: ScriptedWorker, on: On, outcomes: list[Outcome], expected: JobState, is_late: bool
) -> None:
    batch = await open_batch(plane, 2)
    await fill(plane, batch, 2)
    if not is_late:
        await wait_for(plane, batch, on)
    for outcome in outcomes:
        if not is_late:
            assert await state(plane) is JobState.BLOCKED
        await worker.finish(await worker.claim_one(), outcome)
    if is_late:
        await wait_for(plane, batch, on)
    assert await state(plane) is expected
    if expected is JobState.CANCELLED:
        error = (await plane.queries.find_by_id(NAMESPACE, "callback")).error
        assert error is not None
        how = "was cancelled" if CANCELLED in outcomes else "failed"
        assert error.message == f"batch {batch} {how}, and this job was to run only if it {on}"


async def test_a_batch_that_is_not_submitted_to_its_end_has_not_ended(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    batch = await open_batch(plane, 3)
    await wait_for(plane, batch)
    await fill(plane, batch, 2)
    for _ in range(2):
        await worker.finish(await worker.claim_one())
    assert await state(plane) is JobState.BLOCKED
    await fill(plane, batch, 1, first=2)
    await worker.finish(await worker.claim_one())
    assert await state(plane) is JobState.PENDING


async def test_jobs_that_are_cancelled_as_they_are_stored_end_the_batch(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[NewJob(id="broken")]))
    await worker.finish(await worker.claim_one(), failed())
    batch = await open_batch(plane, 2)
    await wait_for(plane, batch, On.ENDED)
    await fill(plane, batch, 2, after=("broken",))
    assert await state(plane) is JobState.PENDING


async def test_an_empty_batch_has_completed(plane: ControlPlane) -> None:
    await wait_for(plane, await open_batch(plane, 0))
    assert await state(plane) is JobState.PENDING


async def test_a_cancel_of_the_batch_reaches_who_waits_for_it(plane: ControlPlane) -> None:
    batch = await open_batch(plane, 2)
    await fill(plane, batch, 2)
    await wait_for(plane, batch)
    await wait_for(plane, batch, On.ENDED, "clean")
    await plane.commands.cancel_batch(NAMESPACE, batch)
    assert await state(plane) is JobState.CANCELLED
    assert await state(plane, "clean") is JobState.PENDING


async def test_a_callback_is_retried_after_its_batch_and_waits_for_it_again(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    batch = await open_batch(plane, 1)
    await fill(plane, batch, 1)
    await wait_for(plane, batch)
    await worker.finish(await worker.claim_one(), failed())
    assert await state(plane) is JobState.CANCELLED
    with pytest.raises(InvalidTransition) as refused:
        await plane.commands.retry_job(NAMESPACE, "callback")
    assert f"batch {batch} completed, but that dependency failed" in str(refused.value.hint)
    assert await open_batch(plane, 1) == batch  # as a map that is resumed: its failed job is reopened
    assert (await plane.commands.retry_job(NAMESPACE, "callback")).state is JobState.BLOCKED
    await worker.finish(await worker.claim_one())
    assert await state(plane) is JobState.PENDING


async def test_deleted_jobs_hold_nobody_up(plane: ControlPlane, worker: ScriptedWorker) -> None:
    batch = await open_batch(plane, 2)
    await fill(plane, batch, 2)
    await worker.finish(await worker.claim_one())
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[f"{batch}.00000000"]))
    assert (await plane.queries.batch(NAMESPACE, batch)).counts == {JobState.PENDING: 1}
    await wait_for(plane, batch)
    await worker.finish(await worker.claim_one())
    assert await state(plane) is JobState.PENDING


@pytest.mark.parametrize(("on", "expected"), [(On.COMPLETED, JobState.CANCELLED), (On.FAILED, JobState.PENDING)])
async def test_a_deleted_failure_still_decides(plane, worker, on, expected):
    batch = await open_batch(plane, 3)
    await fill(plane, batch, 3)
    for outcome in (failed(), CANCELLED, completed()):
        ref = await worker.claim_one()
        await worker.finish(ref, outcome)
        await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[ref.job_id]))
    await wait_for(plane, batch, on)
    assert await state(plane) is expected


async def test_what_a_callback_waits_for_outlives_its_retention(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    batch = await open_batch(plane, 2)
    await fill(plane, batch, 2)
    await wait_for(plane, batch)
    await worker.finish(await worker.claim_one(), failed())
    clock.advance(40 * 24 * 3600)
    await plane.maintenance.prune_now()
    await worker.finish(await worker.claim_one())
    assert await state(plane) is JobState.CANCELLED


async def test_why_and_the_job_name_the_batch(plane: ControlPlane) -> None:
    batch = await open_batch(plane, 1)
    await wait_for(plane, batch)
    (reason,) = (await plane.queries.why(NAMESPACE, "callback")).reasons
    assert reason.text == f"it is waiting for batch {batch} to complete (currently running)"
    assert f"blixard job {batch}" in reason.unblock
    (parent,) = (await plane.queries.job(NAMESPACE, "callback")).after
    assert (parent.job, parent.on, parent.settled) == (batch, On.COMPLETED, None)


async def test_what_cannot_be_waited_for_is_refused(plane: ControlPlane) -> None:
    unknown, batch = f"map_{'0' * 24}_1", await open_batch(plane, MAX_BOUND_RESULTS + 1)
    with pytest.raises(InvalidRequest, match=f"batch '{unknown}' not found"):
        await wait_for(plane, unknown)
    with pytest.raises(InvalidRequest, match="the id of a batch"):
        await wait_for(plane, batch, job_id=unknown)
    with pytest.raises(LimitExceeded, match="MAX_BOUND_RESULTS"):
        await take_results(plane, batch)


async def take_results(plane: ControlPlane, batch: str) -> None:
    job = NewJob(id="callback", after=(Dependency(job=batch),), results=(ResultArgument(job=batch, path=(0, 0)),))
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[job]))


async def test_a_callback_receives_each_result_at_its_place(plane: ControlPlane, worker: ScriptedWorker) -> None:
    batch = await open_batch(plane, 3)
    await fill(plane, batch, 3)
    await take_results(plane, batch)
    refs = [await worker.claim_one() for _ in range(3)]
    for number in (2, 0, 1):
        await worker.finish(refs[number], completed(b"%d" % number))
    assert await state(plane) is JobState.PENDING
    (claimed,) = await worker.claim()
    assert [(item.path, item.value and bytes(item.value)) for item in claimed.results] == [
        ((0, 0, 0), b"0"),
        ((0, 0, 1), b"1"),
        ((0, 0, 2), b"2"),
    ]


@pytest.mark.parametrize("named", ["a job of the map", "the job that waited"])
async def test_a_map_that_a_job_waits_for_goes_on_with_new_code(
    plane: ControlPlane, worker: ScriptedWorker, named: str
) -> None:
    old, new = [await plane.blobs.put(code) for code in (b"old", b"new")]
    spec = make_spec("square", payload=FunctionPayload(function="jobs:square", bundle=old))
    batch = await open_batch(plane, 3)
    await wait_for(plane, batch)  # older than the jobs of the map
    await plane.submissions.submit(
        NAMESPACE, SubmitRequest(spec=spec, jobs=[NewJob(), NewJob(), NewJob()], batch=batch, first_index=0)
    )
    for outcome in (failed(), completed(), failed()):
        await worker.finish(await worker.claim_one(), outcome)
    assert await state(plane) is JobState.CANCELLED
    broken = [f"{batch}.00000000", f"{batch}.00000002"]
    asked = "callback" if named == "the job that waited" else broken[1]
    reply = await plane.new_code.retry(NAMESPACE, asked, NewCodeRequest(code={old: new}))
    assert [(job.id, job.state) for job in reply.jobs] == [
        (broken[0], JobState.PENDING),
        (broken[1], JobState.PENDING),
        ("callback", JobState.BLOCKED),
    ]
    for _ in broken:
        assert await state(plane) is JobState.BLOCKED
        await worker.finish(await worker.claim_one())
    assert await state(plane) is JobState.PENDING


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_retry_follows_the_final_outcome_of_a_deleted_dependency(plane, worker, clock, is_batch):
    batch = await open_batch(plane, 1)
    await fill(plane, batch, 1)
    ref = await worker.claim_one()
    dependency = batch if is_batch else ref.job_id
    await wait_for(plane, dependency, On.COMPLETED, "report")
    await wait_for(plane, dependency, On.FAILED, "alert")
    await worker.finish(ref, failed())
    await plane.commands.cancel_job(NAMESPACE, "alert")
    await plane.commands.retry_job(NAMESPACE, ref.job_id)
    await worker.finish(await worker.claim_one())
    clock.advance(8 * 24 * 3600)
    pruned = await plane.maintenance.prune_now()
    assert (pruned["jobs"], pruned["batches"]) == (1, 1)
    assert (await plane.commands.retry_job(NAMESPACE, "report")).state is JobState.PENDING
    with pytest.raises(InvalidTransition):
        await plane.commands.retry_job(NAMESPACE, "alert")


async def test_a_batch_is_needed_until_its_dependent_has_finished(plane, worker):
    batch = await open_batch(plane, 1)
    await fill(plane, batch, 1)
    await wait_for(plane, batch)
    member = await worker.claim_one()
    await worker.finish(member)
    request = RemoveJobsRequest(ids=[member.job_id])
    assert (await plane.removal.remove(NAMESPACE, request)).removed == []
    await worker.finish(await worker.claim_one())
    assert (await plane.removal.remove(NAMESPACE, request)).removed == [member.job_id]
