"""What a worker has taken and not begun goes back when its queue is paused, and costs the job nothing."""

from __future__ import annotations

import asyncio

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.dispatch.waiting_syncs import RECALL_SECONDS
from blixard.domain.job_limits import Limit, LimitRule, Share
from blixard.domain.lease import FinishedAttempt, StartedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.state_machine import JobState
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec, submit

RELEASED = Outcome(kind=OutcomeKind.RELEASED)


async def test_a_pause_recalls_what_has_not_begun(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ids = await submit(plane, 3, spec=make_spec(queue="held"))
    other = (await submit(plane, 1, spec=make_spec(queue="open")))[0]
    claimed = {job.ref.job_id: job.ref for job in await worker.claim(want=4)}
    await worker.sync(started=[StartedAttempt(claimed[ids[0]], 1)])
    parked = asyncio.create_task(worker.sync(wait=3.0, heeds_recalls=True))
    await asyncio.sleep(0)
    await plane.limits.pause(NAMESPACE, "held")
    reply = await parked
    assert {ref.job_id for ref in reply.recalled} == {*ids[1:]}

    returned = [FinishedAttempt(ref=ref, outcome=RELEASED) for ref in reply.recalled]
    reply = await worker.sync(finished=returned, want=4, heeds_recalls=True)
    assert (reply.recalled, reply.claimed, reply.lost) == ([], [], [])
    for job_id in ids[1:]:
        job = await plane.queries.job(NAMESPACE, job_id)
        assert (job.state, job.failures, job.lost, job.started_at) == (JobState.PENDING, 0, 0, None)
        events = await plane.queries.events(NAMESPACE, job_id)
        assert [event.type for event in events] == ["submitted", "claimed", "released"]
    await worker.finish(claimed[ids[0]])
    await worker.finish(claimed[other])
    await plane.limits.resume(NAMESPACE, "held")
    assert [job.ref.job_id for job in await worker.claim(want=4)] == ids[1:], "in their old order"


async def test_a_worker_that_knows_no_recalls_is_told_none(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, 2, spec=make_spec(queue="held"))
    await worker.claim(want=2)
    await plane.limits.pause(NAMESPACE, "held")
    assert (await worker.sync()).recalled == []
    assert len((await worker.sync(heeds_recalls=True)).recalled) == 2


async def test_nobody_looks_for_what_an_old_pause_has_left(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, 1, spec=make_spec(queue="held"))
    await worker.claim()
    await plane.limits.pause(NAMESPACE, "held")
    clock.advance(RECALL_SECONDS + 1)
    assert (await worker.sync(heeds_recalls=True)).recalled == []


async def test_what_is_given_back_leaves_its_places_to_others(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.limits.set(NAMESPACE, "tenant", LimitRule(concurrency=2))
    spec = make_spec(limits=(Limit("tenant", "7"),), share=Share("7"))
    ids = await submit(plane, 3, spec=spec)
    held = [job.ref for job in await worker.claim(want=3)]
    assert [ref.job_id for ref in held] == ids[:2]
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    assert await other.claim(want=3) == []
    await worker.sync(finished=[FinishedAttempt(ref=held[1], outcome=RELEASED)])
    taken = [job.ref for job in await other.claim(want=3)]
    assert [(ref.job_id, ref.attempt) for ref in taken] == [(ids[1], 2)], "in its old place, and no more than fit"
    reply = await worker.finish(held[1])
    assert reply.lost == [held[1]], "who gave it back cannot end it"


async def test_what_comes_back_unbegun_gives_its_tokens_back_once(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await plane.limits.set(NAMESPACE, "mail", LimitRule(rate="10/h"))
    spec = make_spec(limits=(Limit("mail"),))
    await submit(plane, 40, spec=spec)
    claimed = [job.ref for job in await worker.claim(want=10)]
    assert (len(claimed), await worker.claim(want=10)) == (10, [])
    await worker.sync(started=[StartedAttempt(claimed[0], 1)])
    clock.advance(0.5)
    returned = [FinishedAttempt(ref=ref, outcome=RELEASED) for ref in claimed]
    for _ in range(2):  # a worker that got no answer repeats its report
        await worker.sync(finished=returned)
        clock.advance(0.5)
    assert len(await worker.claim(want=10)) == 9, "what has begun has used its token"
    assert await worker.claim(want=10) == []


async def test_tokens_that_a_limit_has_regained_are_not_given_twice(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await plane.limits.set(NAMESPACE, "mail", LimitRule(rate="10/m"))
    await submit(plane, 40, spec=make_spec(limits=(Limit("mail"),)))
    claimed = [job.ref for job in await worker.claim(want=10)]
    for _ in range(6):
        clock.advance(10)
        await worker.sync(holding=claimed)
    assert len(await worker.claim(want=10)) == 10
    await worker.sync(finished=[FinishedAttempt(ref=ref, outcome=RELEASED) for ref in claimed])
    assert await worker.claim(want=10) == []
