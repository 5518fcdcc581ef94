"""Jobs that running jobs submit: tied to the lease and the life of their parent, whatever happens in
whichever order.
"""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.domain.rules.limits import MAX_CHILDREN
from blixard.domain.schedule import Schedule, Timing
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import Conflict, IdTaken, InvalidRequest, LeaseLost, LimitExceeded, StepChanged
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.schedules import PutScheduleRequest, RunScheduleRequest
from blixard.protocol.workers import JobCallRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit
from tests.support.services import bear


async def begin(plane: ControlPlane, worker: ScriptedWorker, spec: JobSpec | None = None) -> AttemptRef:
    await submit(plane, spec=spec)
    ref = await worker.claim_one()
    await worker.start(ref)
    return ref


async def state(plane: ControlPlane, job_id: str) -> JobState:
    return (await plane.queries.find_by_id(NAMESPACE, job_id)).state


async def test_a_child_has_the_spec_of_its_parent_and_its_own_function(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    ref = await begin(plane, worker, make_spec("shop.sell", queue="night", tags=("a",)))
    child = await plane.queries.find_by_id(NAMESPACE, await bear(plane, worker, ref))
    assert (child.spec.name, child.spec.queue, child.spec.tags) == ("shop.child", "night", ("a",))
    assert child.spec.payload == FunctionPayload(function="jobs:child")
    assert bytes(child.arguments) == b"[[1],{}]"


async def test_a_parent_that_is_tried_again_submits_no_child_twice(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ref = await begin(plane, worker)
    first = await bear(plane, worker, ref)
    assert await bear(plane, worker, ref) == first
    await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
    again = next(job.ref for job in await worker.claim(want=2) if job.ref.job_id == ref.job_id)
    assert again.attempt == 2
    assert await bear(plane, worker, again) == first
    assert await bear(plane, worker, again, "2") != first
    assert sum((await plane.queries.stats(NAMESPACE)).jobs.values()) == 3


async def test_a_stale_attempt_submits_nothing(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ref = await begin(plane, worker)
    await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
    with pytest.raises(LeaseLost):
        await bear(plane, worker, ref)
    await worker.claim_one()
    with pytest.raises(LeaseLost):
        await bear(plane, worker, ref)
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.CLAIMED: 1}


async def test_the_store_itself_refuses_a_child_of_a_lease_that_ends_between_look_and_commit(
    plane: ControlPlane, worker: ScriptedWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref = await begin(plane, worker)
    prepare = plane.submissions._prepare

    async def lose_meanwhile(*args: object, **kwargs: object) -> object:
        part = await prepare(*args, **kwargs)  # type: ignore[arg-type]  # its own arguments
        await worker.finish(ref, failed())
        return part

    monkeypatch.setattr(plane.submissions, "_prepare", lose_meanwhile)
    with pytest.raises(LeaseLost):
        await bear(plane, worker, ref)
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.FAILED: 1}


async def test_a_child_submitted_after_its_parent_was_cancelled_is_refused(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    ref = await begin(plane, worker)
    await plane.commands.cancel_job(NAMESPACE, ref.job_id)
    with pytest.raises(Conflict, match="was cancelled, so it cannot submit more jobs"):
        await bear(plane, worker, ref)
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.IN_PROGRESS: 1}


async def test_a_child_submitted_while_its_parent_is_being_cancelled_is_refused_by_the_store(
    plane: ControlPlane, worker: ScriptedWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref = await begin(plane, worker)
    prepare = plane.submissions._prepare

    async def cancel_meanwhile(*args: object, **kwargs: object) -> object:
        part = await prepare(*args, **kwargs)  # type: ignore[arg-type]  # its own arguments
        await plane.commands.cancel_job(NAMESPACE, ref.job_id)
        return part

    monkeypatch.setattr(plane.submissions, "_prepare", cancel_meanwhile)
    with pytest.raises(Conflict, match="was cancelled"):
        await bear(plane, worker, ref)
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.IN_PROGRESS: 1}


async def test_a_cancel_reaches_children_and_their_children(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ref = await begin(plane, worker)
    waiting, running = await bear(plane, worker, ref, "1"), await bear(plane, worker, ref, "2")
    claimed = {job.ref.job_id: job.ref for job in await worker.claim(want=2)}
    await worker.start(claimed[running])
    grandchild = await bear(plane, worker, claimed[running], "1")
    await worker.finish(claimed[waiting], Outcome(kind=OutcomeKind.RELEASED))
    await plane.commands.cancel_job(NAMESPACE, ref.job_id)
    assert [await state(plane, name) for name in (waiting, grandchild)] == [JobState.CANCELLED] * 2
    reply = await worker.sync()
    assert {item.job_id for item in reply.cancelled} == {ref.job_id, running}
    await worker.finish(
        claimed[running], Outcome(kind=OutcomeKind.CANCELLED, error=AttemptError(type="Cancelled", message="it ran"))
    )
    for child, parent in ((waiting, ref.job_id), (running, ref.job_id), (grandchild, running)):
        error = (await plane.queries.find_by_id(NAMESPACE, child)).error
        assert error is not None
        assert error.message == f"job {parent}, which had submitted it, was cancelled"


async def test_what_a_crash_left_of_a_cancel_reaches_children_by_the_maintenance(
    plane: ControlPlane, worker: ScriptedWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref = await begin(plane, worker)
    child = await bear(plane, worker, ref)

    async def die() -> None:
        """The process ends between the commit of the cancel and the next."""

    monkeypatch.setattr(plane.commands._resolver, "resolve", die)
    await plane.commands.cancel_job(NAMESPACE, ref.job_id)
    assert await state(plane, child) is JobState.PENDING
    await plane.maintenance.run_once()
    assert await state(plane, child) is JobState.CANCELLED


async def test_children_of_a_parent_that_completes_or_fails_go_on(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ref = await begin(plane, worker)
    child = await bear(plane, worker, ref)
    await worker.finish(ref, failed())
    await plane.maintenance.run_once()
    assert await state(plane, child) is JobState.PENDING


async def test_living_children_have_a_limit(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ref = await begin(plane, worker)
    await asyncio.gather(*(bear(plane, worker, ref, str(n)) for n in range(MAX_CHILDREN)))
    with pytest.raises(LimitExceeded, match="MAX_CHILDREN"):
        await bear(plane, worker, ref, "one more")
    assert await bear(plane, worker, ref, "7") != ""
    done = (await worker.claim_one(),)
    await worker.finish(done[0])
    await bear(plane, worker, ref, "one more")


async def test_what_cannot_be_a_child_is_refused(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ref = await begin(plane, worker)
    with pytest.raises(InvalidRequest, match="not of the form module:function"):
        await bear(plane, worker, ref, function="no function")
    request = JobCallRequest(ref=ref, number=1, kind="submit", payload=msgspec.Raw(b'{"function": 3}'))
    with pytest.raises(InvalidRequest, match="malformed"):
        await plane.workers.call(NAMESPACE, worker.session, request)
    await worker.finish(ref)
    command = await begin(plane, worker, make_spec(payload=CommandPayload(argv=("true",))))
    with pytest.raises(InvalidRequest, match="only Python jobs"):
        await bear(plane, worker, command)


@pytest.mark.parametrize("named", ["parent", "child"])
async def test_a_failed_job_goes_on_with_its_failed_children(
    plane: ControlPlane, worker: ScriptedWorker, named: str
) -> None:
    old, new = [await plane.blobs.put(code) for code in (b"old", b"new")]
    ref = await begin(plane, worker, make_spec(payload=FunctionPayload(function="jobs:noop", bundle=old)))
    good, broken = await bear(plane, worker, ref), await bear(plane, worker, ref, "2")
    for child in await worker.claim(want=2):
        await worker.finish(child.ref, failed() if child.ref.job_id == broken else None)
    await worker.finish(ref, failed())
    asked = ref.job_id if named == "parent" else broken
    reply = await plane.new_code.retry(NAMESPACE, asked, NewCodeRequest(code={old: new}))
    assert [job.id for job in reply.jobs] == [ref.job_id, broken]
    assert [await state(plane, job_id) for job_id in (ref.job_id, good, broken)] == [
        JobState.PENDING,
        JobState.COMPLETED,
        JobState.PENDING,
    ]
    again = next(job.ref for job in await worker.claim(want=2) if job.ref.job_id == ref.job_id)
    assert await bear(plane, worker, again, "2") == broken


async def test_a_failed_child_of_a_job_that_went_on_runs_again_alone(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    old, new = [await plane.blobs.put(code) for code in (b"old", b"new")]
    ref = await begin(plane, worker, make_spec(payload=FunctionPayload(function="jobs:noop", bundle=old)))
    broken = await bear(plane, worker, ref)
    await worker.finish(await worker.claim_one(), failed())
    await worker.finish(ref)
    reply = await plane.new_code.retry(NAMESPACE, broken, NewCodeRequest(code={old: new}))
    assert [job.id for job in reply.jobs] == [broken]


async def test_a_parent_with_new_code_finds_its_completed_child_and_may_make_another_call(plane, worker):
    old, new = [await plane.blobs.put(code) for code in (b"old", b"new")]
    ref = await begin(plane, worker, make_spec(payload=FunctionPayload(function="jobs:noop", bundle=old)))
    children = [await bear(plane, worker, ref, key) for key in "12"]
    with pytest.raises(IdTaken):  # without a retry by a user, another call under the same key is a mistake
        await bear(plane, worker, ref, "2", "jobs:other")
    for child in await worker.claim(want=2):
        await worker.finish(child.ref)
    await worker.finish(ref, failed())
    await plane.new_code.retry(NAMESPACE, ref.job_id, NewCodeRequest(code={old: new}))
    again = await worker.claim_one()
    assert await bear(plane, worker, again, "1") == children[0]
    with pytest.raises(StepChanged):
        await bear(plane, worker, again, "2", "jobs:other")
    other = await bear(plane, worker, again, "3", "jobs:other")
    stored = await plane.queries.find_by_id(NAMESPACE, other)
    assert stored.spec.payload == FunctionPayload(function="jobs:other", bundle=new)
    assert (await plane.queries.stats(NAMESPACE)).jobs[JobState.COMPLETED] == 2


async def test_retries_and_descendants_keep_the_tick(plane: ControlPlane, clock: FakeClock) -> None:
    schedule = Schedule(spec=make_spec(), timing=Timing(cron="0 * * * *"), jitter=60)
    await plane.schedules.put(NAMESPACE, "hourly", PutScheduleRequest(schedule=schedule))
    for seconds in (3200, 61):
        clock.advance(seconds)
        await plane.maintenance.run_once()
    worker = ScriptedWorker(plane, "session_b")
    await worker.register()
    await worker.finish(await worker.claim_one(), Outcome(kind=OutcomeKind.LOST))
    for _ in range(3):
        (claimed,) = await worker.claim()
        assert claimed.scheduled_for == "2025-06-15T16:00:00Z"
        await bear(plane, worker, claimed.ref)
        await worker.finish(claimed.ref)
    await worker.claim_one()
    for original in (claimed.scheduled_root, claimed.ref.job_id):
        await plane.submissions.rerun(NAMESPACE, original)
        assert [copy.scheduled_for for copy in await worker.claim()] == ["2025-06-15T16:00:00Z"]
    await plane.schedules.run(NAMESPACE, "hourly", RunScheduleRequest())
    assert [claimed.scheduled_for for claimed in await worker.claim()] == [""]
