"""Who comes first: priority with ageing, shares of tenants, paused queues."""

from __future__ import annotations

from collections import Counter

import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.dispatch import claims
from blixard.domain.job_limits import PRIORITY_SECONDS, Limit, LimitRule, Share
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest, QueueNotFound
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec, submit


async def take(worker: ScriptedWorker, count: int) -> list[str]:
    """Claim one job after the other, each ended before the next; return the names of their specs."""
    names = []
    for _ in range(count):
        reply = await worker.sync(want=1)
        for item in reply.claimed:
            names.append(reply.specs[item.spec].name)
            await worker.finish(item.ref)
    return names


async def test_the_higher_priority_comes_first(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    for priority in (0, 2, -1, 5):
        await submit(plane, spec=make_spec(f"p{priority}"), priority=priority)
        clock.advance(1)
    assert await take(worker, 4) == ["p5", "p2", "p0", "p-1"]


async def test_each_step_of_priority_is_worth_ten_minutes_of_waiting(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, spec=make_spec("old"))
    clock.advance(PRIORITY_SECONDS - 1)
    await submit(plane, spec=make_spec("soon enough"), priority=1)
    clock.advance(2)
    await submit(plane, spec=make_spec("too late"), priority=1)
    assert await take(worker, 3) == ["soon enough", "old", "too late"]


async def test_no_stream_of_important_jobs_starves_the_others(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, spec=make_spec("patient"))
    order = []
    for _ in range(14):
        await submit(plane, 2, spec=make_spec("important"), priority=3)
        order += await take(worker, 1)
        clock.advance(PRIORITY_SECONDS / 2)
    assert order.index("patient") == 12  # behind those of its first three times ten minutes


@pytest.mark.parametrize("is_limited", [False, True])
async def test_of_very_many_classes_those_with_the_best_jobs_are_taken(
    plane: ControlPlane, worker: ScriptedWorker, monkeypatch: pytest.MonkeyPatch, *, is_limited: bool
) -> None:
    monkeypatch.setattr(claims, "LANES_PER_PAGE", 3)
    await plane.limits.set(NAMESPACE, "one", LimitRule(concurrency=1))
    for number in range(12):
        limits = (Limit("one", str(number)),) if is_limited else ()
        await submit(plane, 2, spec=make_spec(f"j{number}", queue=f"q{number}", limits=limits), priority=number % 5)
    for queue in ("q4", "q9"):  # the most important ones
        await plane.limits.pause(NAMESPACE, queue)
    replies = [await worker.sync(want=3) for _ in range(2)]
    names = [[reply.specs[c.spec].name for c in reply.claimed] for reply in replies]
    assert names == (
        [["j3", "j8", "j2"], ["j7", "j1", "j6"]] if is_limited else [["j3", "j3", "j8"], ["j8", "j2", "j2"]]
    )


def shared(tenant: str, weight: float = 1.0, **changes: object) -> JobSpec:
    return make_spec(tenant, share=Share(tenant, weight), **changes)


async def test_a_tenant_with_ten_jobs_is_not_delayed_by_one_with_thousands(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    for _ in range(3):
        await submit(plane, 1_000, spec=shared("large"))
    assert await take(worker, 5) == ["large"] * 5
    await submit(plane, 10, spec=shared("small"))
    order = await take(worker, 20)
    assert Counter(order) == {"small": 10, "large": 10}
    assert order.count("small") == 10
    assert all("small" in order[place : place + 2] for place in range(18))


async def test_claims_of_many_jobs_at_once_are_as_fair(plane: ControlPlane, worker: ScriptedWorker) -> None:
    for tenant in ("a", "b", "c"):
        await submit(plane, 400, spec=shared(tenant))
    reply = await worker.sync(want=60)
    assert Counter(reply.specs[c.spec].name for c in reply.claimed) == {"a": 20, "b": 20, "c": 20}


async def test_large_claims_leave_no_share_out(plane: ControlPlane, worker: ScriptedWorker) -> None:
    tenants = [f"t{number}" for number in range(10)]
    for tenant in tenants:
        await submit(plane, 200, spec=shared(tenant))
    counts: Counter[str] = Counter()
    for _ in range(12):
        reply = await worker.sync(want=64)
        assert len(reply.claimed) == 64
        served = Counter(reply.specs[c.spec].name for c in reply.claimed)
        counts += served
        assert max(counts.values()) - min(counts[tenant] for tenant in tenants) <= 1


async def test_shares_with_few_jobs_leave_no_claim_short(plane: ControlPlane, worker: ScriptedWorker) -> None:
    for number in range(12):
        await submit(plane, 1, spec=shared(f"small{number}"))
    await submit(plane, 100, spec=shared("large"))
    assert len((await worker.sync(want=64)).claimed) == 64


@pytest.mark.parametrize("want", [1, 7])
async def test_shares_follow_their_weights(plane: ControlPlane, worker: ScriptedWorker, want: int) -> None:
    for tenant, weight in (("a", 4), ("b", 2), ("c", 1)):
        await submit(plane, 200, spec=shared(tenant, weight))
    counts: Counter[str] = Counter()
    while sum(counts.values()) < 140:
        reply = await worker.sync(want=want)
        counts.update(reply.specs[c.spec].name for c in reply.claimed)
        for item in reply.claimed:
            await worker.finish(item.ref)
    assert abs(counts["a"] - 80) <= 4
    assert abs(counts["b"] - 40) <= 3
    assert abs(counts["c"] - 20) <= 3


async def test_a_tenant_that_was_silent_has_saved_nothing_up(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, 1, spec=shared("late"))
    await take(worker, 1)
    await submit(plane, 200, spec=shared("busy"))
    await take(worker, 100)
    await submit(plane, 100, spec=shared("late"))
    assert 9 <= Counter(await take(worker, 20))["late"] <= 11


async def test_a_share_is_one_whatever_its_jobs_need(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1_000))
    await submit(plane, 50, spec=shared("a"))
    await submit(plane, 50, spec=shared("a", limits=(Limit("api"),)))
    await submit(plane, 50, spec=shared("b"))
    reply = await worker.sync(want=40)
    assert Counter(reply.specs[c.spec].name for c in reply.claimed) == {"a": 20, "b": 20}


async def test_jobs_without_a_share_wait_for_no_share_for_ever_and_the_other_way_round(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, 5, spec=shared("a"))
    clock.advance(1)
    await submit(plane, 5, spec=make_spec("plain"))
    clock.advance(1)
    await submit(plane, 5, spec=shared("b"))
    order = await take(worker, 15)
    assert order[0] == "a"  # the oldest
    assert max(order.index(name) for name in ("plain", "b")) <= 6
    assert Counter(order) == {"a": 5, "b": 5, "plain": 5}


async def test_within_a_share_the_higher_priority_comes_first(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, 1, spec=shared("a"))
    (urgent,) = await submit(plane, 1, spec=shared("a"), priority=9)
    assert (await worker.claim_one()).job_id == urgent


@pytest.mark.parametrize("weight", [0.0, -1.0, 2_000.0])
async def test_a_weight_that_is_none_is_refused(plane: ControlPlane, weight: float) -> None:
    with pytest.raises(InvalidRequest, match="weight") as caught:
        await submit(plane, spec=shared("a", weight))
    assert caught.value.field == "share"


async def test_a_paused_queue_gives_no_job_and_what_runs_goes_on(plane: ControlPlane, worker: ScriptedWorker) -> None:
    mail = make_spec(queue="mail")
    await submit(plane, 2, spec=mail)
    (other,) = await submit(plane)
    running = (await worker.claim(want=1))[0].ref
    view = await plane.limits.pause(NAMESPACE, "mail")
    assert view.paused_at is not None
    assert view.counts == {JobState.CLAIMED: 1, JobState.PENDING: 1}
    assert [c.ref.job_id for c in await worker.claim(want=5)] == [other]
    await submit(plane, 1, spec=mail)
    assert await worker.claim(want=5) == []
    await worker.finish(running)
    assert (await plane.queries.find_by_id(NAMESPACE, running.job_id)).state is JobState.COMPLETED
    await plane.limits.resume(NAMESPACE, "mail")
    assert len(await worker.claim(want=5)) == 2


async def test_a_paused_queue_holds_limited_jobs_too(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=9))
    await submit(plane, 2, spec=make_spec(queue="mail", limits=(Limit("api"),)))
    await plane.limits.pause(NAMESPACE, "mail")
    assert await worker.claim(want=5) == []
    await plane.limits.resume(NAMESPACE, "mail")
    assert len(await worker.claim(want=5)) == 2


async def test_a_queue_that_no_job_has_used_cannot_be_paused(plane: ControlPlane) -> None:
    await submit(plane, spec=make_spec(queue="mail"))
    with pytest.raises(QueueNotFound) as caught:
        await plane.limits.pause(NAMESPACE, "male")
    assert caught.value.queue == "male"
    assert [queue.name for queue in await plane.limits.queues(NAMESPACE)] == ["mail"]


async def test_queues_are_listed_with_their_counts_and_limits(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, 3)
    await plane.limits.set_queue(NAMESPACE, "mail", LimitRule(concurrency=2))
    await worker.claim(want=1)
    default, mail = await plane.limits.queues(NAMESPACE)
    assert (default.name, default.counts) == ("default", {JobState.CLAIMED: 1, JobState.PENDING: 2})
    assert (mail.name, mail.counts, mail.limit) == ("mail", {}, LimitRule(concurrency=2))


async def test_a_stream_of_full_claims_keeps_nobody_out(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, 20, spec=make_spec(share=Share("a")))
    assert len(await worker.claim(4)) == 4
    (new,) = await submit(plane, spec=make_spec(share=Share("b")))
    assert new in [job.ref.job_id for job in await worker.claim(4)]
    needs = JobRequirements(isolation=Isolation.MINIMAL, cpus=1.0)
    (sized,) = await submit(plane, spec=make_spec(requirements=needs), priority=5)
    assert sized in [job.ref.job_id for job in await worker.claim(4)]
