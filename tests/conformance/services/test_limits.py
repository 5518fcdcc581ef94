"""Limits by key: concurrency, rate, what becomes of jobs that are too many, and that nothing leaks when workers die."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.services.dispatch.placement import RELOAD_SECONDS
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Limit, LimitRule, Share, WhenOver
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules.limits import MAX_LIMITS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique
from blixard.errors import InvalidRequest, LimitExceeded, LimitNotFound
from blixard.protocol.jobs import GraphRequest, SubmitRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec, submit
from tests.support.services import DEADLINE, pass_lease_time

CANCELLED = Outcome(kind=OutcomeKind.CANCELLED)


async def set_limit(plane: ControlPlane, name: str = "api", **rule: object) -> None:
    await plane.limits.set(NAMESPACE, name, LimitRule(**rule))  # type: ignore[arg-type]  # the test's words


def limited(*uses: str, **changes: object) -> JobSpec:
    """Return a spec that counts for limits written as ``name`` or ``name:key``."""
    limits = tuple(Limit(*use.split(":")) for use in uses)
    name = str(changes.pop("name", "noop"))
    return make_spec(name, limits=limits, **changes)


async def state_of(plane: ControlPlane, job_id: str) -> JobState:
    return (await plane.queries.find_by_id(NAMESPACE, job_id)).state


async def test_who_uses_a_limit_is_told_by_key(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=1)
    held = await submit(plane, 1, spec=limited("api:a")) + await submit(plane, 1, spec=limited("api:b"))
    await worker.claim(want=2)
    await submit(plane, 2, spec=limited("api:b"))
    use = await plane.limits.usage(NAMESPACE, "api")
    assert [(each.key, each.running, each.waiting) for each in use.keys] == [("b", 1, 2), ("a", 1, 0)]
    assert [(each.job.id, each.key) for each in use.holders] == list(zip(held, "ab", strict=True))


async def test_no_more_than_its_concurrency_are_leased(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=2)
    ids = await submit(plane, 5, spec=limited("api"))
    first = await worker.claim(want=5)
    assert [c.ref.job_id for c in first] == ids[:2]
    assert await worker.claim(want=5) == []
    await worker.finish(first[0].ref)
    assert [c.ref.job_id for c in await worker.claim(want=5)] == [ids[2]]
    (view,) = await plane.limits.limits(NAMESPACE)
    assert (view.running, view.keys) == (2, 1)


async def test_each_key_is_counted_by_itself(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=1)
    for tenant in ("a", "b"):
        await submit(plane, 3, spec=limited(f"api:{tenant}", name=tenant))
    reply = await worker.sync(want=6)
    assert sorted(reply.specs[c.spec].name for c in reply.claimed) == ["a", "b"]
    assert await worker.claim(want=6) == []


async def test_a_job_counts_for_all_of_its_limits_and_an_exhausted_one_holds_back_nobody_else(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    await set_limit(plane, "all", concurrency=3)
    await set_limit(plane, "tenant", concurrency=1)
    await submit(plane, 5, spec=limited("all", "tenant:a"))
    await submit(plane, 5, spec=limited("all", "tenant:b"))
    await submit(plane, 5, spec=limited("all"))
    got = 0
    for _ in range(5):
        got += len(await worker.claim(want=5))
    assert got == 3
    counts = {view.name: view.running for view in await plane.limits.limits(NAMESPACE)}
    assert counts["all"] == 3
    assert 1 <= counts["tenant"] <= 2


async def test_other_jobs_pass_ten_thousand_of_an_exhausted_key(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=1)
    for _ in range(3):
        await submit(plane, 1_000, spec=limited("api:busy"), priority=5)
    assert len(await worker.claim(want=4)) == 1
    (plain,) = await submit(plane)
    (other,) = await submit(plane, spec=limited("api:idle"))
    assert {c.ref.job_id for c in await worker.claim(want=4)} == {plain, other}


async def test_a_worker_that_dies_between_claim_and_start_frees_its_place(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    """The schedule that froze Hatchet's queues (4494): the slot was counted at claim and given back at the end, which
    never came.
    """
    await set_limit(plane, concurrency=2)
    ids = await submit(plane, 4, spec=limited("api"))
    assert len(await worker.claim(want=2)) == 2  # claimed, never started
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    assert await other.claim(want=2) == []
    taken = 0
    for _ in range(14):
        clock.advance(1)
        taken += (await plane.maintenance.run_once())["leases_lost"]
        await other.sync()
    assert taken == 2
    seen = []
    while claimed := await other.claim(want=2):
        assert len(claimed) <= 2
        seen += [c.ref.job_id for c in claimed]
        for item in claimed:
            await other.finish(item.ref)
    assert sorted(seen) == sorted(ids)
    assert (await plane.limits.limits(NAMESPACE))[0].running == 0


async def test_a_worker_that_dies_while_running_frees_its_place(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await set_limit(plane, concurrency=1)
    (job_id,) = await submit(plane, spec=limited("api"))
    await worker.start(await worker.claim_one())
    assert await pass_lease_time(plane, clock) == 1
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    assert (await other.claim_one()).job_id == job_id


async def test_a_rate_is_never_exceeded_and_used_to_the_full(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await set_limit(plane, rate="10/s", burst=3)
    await submit(plane, 60, spec=limited("api"))
    started = []
    for tenth in range(40):
        claimed = await worker.claim(want=10)
        started += [tenth] * len(claimed)
        for item in claimed:
            await worker.finish(item.ref)
        clock.advance(0.1)
    assert started[:3] == [0, 0, 0]
    assert len(started) == 3 + 39
    for begin in range(40):
        for end in range(begin, 40):
            assert sum(begin <= at <= end for at in started) <= 3 + (end - begin)


async def test_claims_of_many_nodes_take_from_one_bucket(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await set_limit(plane, rate="5/s")
    await submit(plane, 40, spec=limited("api"))
    workers = [ScriptedWorker(plane, f"session_{name}") for name in "bcd"]
    for other in workers:
        await other.register()
    claimed = await asyncio.gather(*(w.claim(want=5) for w in [worker, *workers]))
    assert sum(len(c) for c in claimed) == 5
    clock.advance(1)
    claimed = await asyncio.gather(*(w.claim(want=5) for w in [worker, *workers]))
    assert sum(len(c) for c in claimed) == 5


async def test_a_repeated_claim_takes_tokens_once(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, rate="4/h")
    await submit(plane, 8, spec=limited("api"))
    request = worker.request(want=2)
    first = await plane.workers.sync(NAMESPACE, request)
    again = await plane.workers.sync(NAMESPACE, request)
    assert [c.ref for c in first.claimed] == [c.ref for c in again.claimed]
    assert len(await worker.claim(want=8)) == 2


async def test_a_limit_that_is_changed_binds_at_the_next_claim(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=1)
    await submit(plane, 5, spec=limited("api"))
    assert len(await worker.claim(want=5)) == 1
    await set_limit(plane, concurrency=3)
    assert len(await worker.claim(want=5)) == 2
    await plane.limits.remove(NAMESPACE, "api")
    assert len(await worker.claim(want=5)) == 2
    with pytest.raises(LimitNotFound):
        await plane.limits.remove(NAMESPACE, "api")


async def test_a_limit_that_comes_back_binds_the_jobs_that_name_it(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await set_limit(plane, concurrency=1)
    await submit(plane, 5, spec=limited("api:a"))
    await plane.limits.remove(NAMESPACE, "api")
    await set_limit(plane, concurrency=2)
    clock.advance(RELOAD_SECONDS)
    assert len(await worker.claim(want=5)) == 2


async def test_the_limit_of_a_queue_binds_jobs_that_were_there_before(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    await submit(plane, 5, spec=make_spec(queue="mail"))
    await submit(plane, 1)
    await plane.limits.set_queue(NAMESPACE, "mail", LimitRule(concurrency=2))
    assert len(await worker.claim(want=10)) == 3
    await submit(plane, 1, spec=make_spec("later", queue="mail"))
    assert await worker.claim(want=10) == []
    await plane.limits.remove_queue(NAMESPACE, "mail")
    assert len(await worker.claim(want=10)) == 4


async def test_drop_newest_cancels_the_new_job(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=2, when_over=WhenOver.DROP_NEWEST)
    spec = limited("api:a")
    kept = await submit(plane, 2, spec=spec)
    assert len(await worker.claim(want=1)) == 1
    (dropped,) = await submit(plane, 1, spec=spec)
    (elsewhere,) = await submit(plane, 1, spec=limited("api:b"))
    assert await state_of(plane, dropped) is JobState.CANCELLED
    job = await plane.queries.find_by_id(NAMESPACE, dropped)
    assert job.error is not None
    assert job.error.type == "OverLimit"
    assert [await state_of(plane, j) for j in kept] == [JobState.CLAIMED, JobState.PENDING]
    assert await state_of(plane, elsewhere) is JobState.PENDING


@pytest.mark.parametrize("way", ["plain", "unique", "graph", "retry"])
async def test_drop_newest_cancels_the_new_job_whoever_waits_for_it(
    plane: ControlPlane, worker: ScriptedWorker, way: str
) -> None:
    await set_limit(plane, concurrency=1, when_over=WhenOver.DROP_NEWEST)
    await submit(plane, spec=limited("api", queue="held"))
    await plane.limits.pause(NAMESPACE, "held")
    spec = limited("api", queue="open")
    if way == "retry":
        (dropped,) = await submit(plane, spec=spec)
    parked = asyncio.create_task(worker.claim(wait=3))
    await asyncio.sleep(0)
    if way == "retry":
        await plane.commands.retry_job(NAMESPACE, dropped)
    elif way == "graph":
        graph = GraphRequest(requests=[SubmitRequest(spec=spec, jobs=[NewJob()])])
        ((dropped,),) = [reply.ids for reply in (await plane.submissions.submit_graph(NAMESPACE, graph)).replies]
    else:
        (dropped,) = await submit(plane, spec=spec, **({"unique": Unique(key="one")} if way == "unique" else {}))
    (free,) = await submit(plane)
    assert [claim.ref.job_id for claim in await asyncio.wait_for(parked, DEADLINE)] == [free]
    assert await state_of(plane, dropped) is JobState.CANCELLED


async def test_drop_newest_cancels_an_older_job_that_is_retried_while_a_newer_one_runs(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    await set_limit(plane, concurrency=1, when_over=WhenOver.DROP_NEWEST)
    (older,) = await submit(plane, spec=limited("api"))
    await plane.commands.cancel_job(NAMESPACE, older)
    (newer,) = await submit(plane, spec=limited("api"))
    await worker.claim_one()
    await plane.commands.retry_job(NAMESPACE, older)
    assert [await state_of(plane, job) for job in (older, newer)] == [JobState.CANCELLED, JobState.CLAIMED]


async def test_cancel_oldest_makes_room_for_the_new_job(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=1, when_over=WhenOver.CANCEL_OLDEST)
    spec = limited("api:a")
    (running,) = await submit(plane, 1, spec=spec)
    ref = await worker.claim_one()
    (second,) = await submit(plane, 1, spec=spec)
    reply = await worker.sync()
    assert reply.cancelled == [ref]
    assert await worker.claim() == []  # its place is free once it has ended
    (third,) = await submit(plane, 1, spec=spec)
    assert await state_of(plane, second) is JobState.CANCELLED
    await worker.sync(finished=[FinishedAttempt(ref=ref, outcome=CANCELLED)])
    assert await state_of(plane, running) is JobState.CANCELLED
    assert "more than its concurrency" in (await plane.queries.why(NAMESPACE, running)).summary
    last = await worker.claim_one()
    assert last.job_id == third
    await submit(plane, 1, spec=spec)
    await worker.finish(last)  # before it heard of the cancel
    assert (await plane.queries.find_by_id(NAMESPACE, third)).error is None


@pytest.mark.parametrize(("when_over", "kept"), [(WhenOver.DROP_NEWEST, 0), (WhenOver.CANCEL_OLDEST, 2)])
async def test_maintenance_cancels_what_is_too_many_if_nobody_has(
    plane: ControlPlane, when_over: WhenOver, kept: int
) -> None:
    await set_limit(plane, concurrency=1)
    ids = await submit(plane, 3, spec=limited("api:a"))
    (elsewhere,) = await submit(plane, 1, spec=limited("api:b"))
    assert (await plane.maintenance.run_once())["jobs_over_limit"] == 0
    await set_limit(plane, concurrency=1, when_over=when_over)
    assert (await plane.maintenance.run_once())["jobs_over_limit"] == 2
    assert [n for n, job in enumerate(ids) if await state_of(plane, job) is JobState.PENDING] == [kept]
    assert await state_of(plane, elsewhere) is JobState.PENDING
    assert (await plane.maintenance.run_once())["jobs_over_limit"] == 0


async def test_repeating_a_submission_drops_nothing_more(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await set_limit(plane, concurrency=1, when_over=WhenOver.DROP_NEWEST)
    spec = limited("api")
    await submit(plane, 1, spec=spec, id="one")
    await submit(plane, 1, spec=spec, id="one")
    assert await state_of(plane, "one") is JobState.PENDING
    await worker.claim_one()
    await submit(plane, 1, spec=spec, id="one")
    assert await state_of(plane, "one") is JobState.CLAIMED


async def test_a_later_job_is_refused_where_none_may_wait(plane: ControlPlane) -> None:
    await set_limit(plane, concurrency=1, when_over=WhenOver.DROP_NEWEST)
    with pytest.raises(InvalidRequest, match="cannot be delayed") as caught:
        await submit(plane, spec=limited("api"), run_at=1 << 52)
    assert caught.value.field == "jobs[0].run_at"


async def test_an_unknown_limit_is_refused_at_submission(plane: ControlPlane) -> None:
    with pytest.raises(InvalidRequest, match="limit 'apy' not found") as caught:
        await submit(plane, spec=limited("apy"))
    assert caught.value.field == "limits"
    assert "blixard limit set apy" in (caught.value.hint or "")
    assert (await plane.queries.stats(NAMESPACE)).jobs == {}


@pytest.mark.parametrize(
    ("rule", "field"),
    [
        ({}, "concurrency"),
        ({"concurrency": 0}, "concurrency"),
        ({"rate": "ten per second"}, "rate"),
        ({"rate": "0/s"}, "rate"),
        ({"rate": "1/99d"}, "rate"),
        ({"concurrency": 1, "burst": 3}, "burst"),
        ({"rate": "1/s", "burst": 0}, "burst"),
        ({"rate": "1/s", "when_over": WhenOver.DROP_NEWEST}, "when_over"),
    ],
)
async def test_a_rule_that_cannot_be_is_refused(plane: ControlPlane, rule: dict[str, object], field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await plane.limits.set(NAMESPACE, "api", LimitRule(**rule))  # type: ignore[arg-type]  # the case's words
    assert caught.value.field == field
    assert await plane.limits.limits(NAMESPACE) == []


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"limits": (Limit("bad name"),)}, "invalid limit name"),
        ({"limits": (Limit("api", "a"), Limit("api", "b"))}, "limits contains a duplicate"),
        ({"limits": (Limit("api", "\n"),)}, "printable"),
        ({"limits": tuple(Limit(f"l{n}") for n in range(9))}, "MAX_JOB_LIMITS"),
    ],
)
async def test_a_job_that_misuses_limits_is_refused(
    plane: ControlPlane, changes: dict[str, object], message: str
) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        await submit(plane, spec=msgspec.structs.replace(make_spec(), **changes))
    assert caught.value.field == "limits"


async def test_there_are_only_so_many_limits(plane: ControlPlane) -> None:
    rule = LimitRule(concurrency=1)
    await asyncio.gather(
        *(plane.limits._limits.set(NAMESPACE, "named", f"l{number}", rule, 1) for number in range(MAX_LIMITS))
    )
    with pytest.raises(LimitExceeded, match="MAX_LIMITS"):
        await set_limit(plane, "one-more", concurrency=1)
    await set_limit(plane, "l7", concurrency=2)


async def test_class_cap_counts_only_unfinished_jobs(plane, worker, clock):
    plane.workers._placement._max_classes = 3
    for number in range(10):
        await submit(plane, spec=make_spec(share=Share(f"old{number}")))
        await worker.finish(await worker.claim_one())
    for key in "abc":
        await submit(plane, spec=make_spec(share=Share(key)))
    with pytest.raises(LimitExceeded, match="MAX_CLASSES"):
        await submit(plane, spec=make_spec(share=Share("d")))
    await submit(plane, spec=make_spec("other function", share=Share("c")))
    await worker.finish(await worker.claim_one())
    clock.advance(RELOAD_SECONDS)
    await submit(plane, spec=make_spec(share=Share("d")))


async def test_a_waiting_worker_gets_the_job_when_its_token_comes(tmp_path: Path) -> None:
    plane = build_control_plane(
        SqliteDatabase(":memory:"),
        LocalBlobStore(tmp_path / "blobs"),
        LocalLogStore(tmp_path / "logs"),
        ControlPlaneConfig(lease_seconds=60),
    )
    await plane.open()
    await set_limit(plane, rate="2/s", burst=1)
    await submit(plane, 2, spec=limited("api"))
    worker = ScriptedWorker(plane)
    await worker.register()
    assert len(await worker.claim(want=2)) == 1
    assert len(await worker.claim(want=2, wait=20)) == 1  # no change of the store wakes it
    await plane.close()


async def test_keys_that_nothing_uses_are_forgotten(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await set_limit(plane, concurrency=1, rate="1/h")
    spec = limited("api:a", share=Share("a"))
    spec = msgspec.structs.replace(spec, requirements=JobRequirements(isolation=Isolation.MINIMAL, sticky="a"))
    await submit(plane, 1, spec=spec)
    await worker.finish(await worker.claim_one())
    assert (await plane.maintenance.prune_now())["keys"] == 0
    removed = 0
    for _ in range(3):  # jobs, then their specs, then classes and keys
        clock.advance(8 * 24 * 3600)
        counts = await plane.maintenance.prune_now()
        removed += counts["keys"]
    assert removed == 3  # of the limit, of the share, of the sticky key
    assert (await plane.limits.limits(NAMESPACE))[0].keys == 0


async def test_pausing_returns_the_view_of_that_queue(plane: ControlPlane) -> None:
    for queue in ("a", "b"):
        await submit(plane, spec=make_spec(queue=queue))
    paused = await plane.limits.pause(NAMESPACE, "b")
    assert (paused.name, paused.counts) == ("b", {JobState.PENDING: 1})
    assert paused.paused_at is not None
    assert (await plane.limits.resume(NAMESPACE, "b")).paused_at is None


@pytest.mark.parametrize("rule", [LimitRule(concurrency=1), LimitRule(rate="1/h")], ids=["concurrency", "rate"])
async def test_queue_limit_survives_pruning(plane: ControlPlane, worker: ScriptedWorker, rule: LimitRule) -> None:
    await plane.limits.set_queue(NAMESPACE, "mail", rule)
    await plane.maintenance.prune_now()
    await submit(plane, 4, spec=make_spec(queue="mail"))
    assert len(await worker.claim(want=4)) == 1


async def test_the_rate_of_one_key_does_not_cap_its_lane(plane, worker):
    await set_limit(plane, rate="1/h", burst=3)
    await submit(plane, 2, spec=limited("api:a"))
    assert len(await worker.claim(4)) == 2
    for key in "ab":
        await submit(plane, 3, spec=limited(f"api:{key}"))
    assert len(await worker.claim(9)) == 4


async def test_the_oldest_sized_job_is_planned_first_with_or_without_a_key(plane, worker, clock):
    await set_limit(plane, concurrency=9)
    sized = JobRequirements(cpus=3)
    (oldest,) = await submit(plane, spec=make_spec(requirements=sized))
    clock.advance(1)
    await submit(plane, spec=limited("api:a", requirements=sized))
    assert (await worker.claim_one()).job_id == oldest
