"""Schedules on every store: each tick becomes one job, whatever dies, and whoever else runs."""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable
from unittest.mock import AsyncMock

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.maintenance.scheduler import Scheduler
from blixard.core.storage.database import Statement
from blixard.core.storage.repositories.schedules import StoredSchedule
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.outcome import AttemptError, NotKept
from blixard.domain.payload import FunctionPayload
from blixard.domain.retry import RetryPolicy
from blixard.domain.schedule import MissedPolicy, OverlapPolicy, Schedule, Timing
from blixard.errors import Conflict, InvalidRequest, LimitExceeded, ScheduleNotFound, StoreUnavailable, UnsafeRun
from blixard.protocol.bulk import BulkAction, BulkRequest, NewCodeRequest
from blixard.protocol.events import EventFilter
from blixard.protocol.jobs import JobFilter, SubmitRequest
from blixard.protocol.schedules import BackfillRequest, PutScheduleRequest, RunScheduleRequest, ScheduleView
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, failed, make_spec

START = dt.datetime(2025, 6, 15, 15, 6, 40, tzinfo=dt.UTC)
"""What the fake clock begins with."""


def hourly(**changes: object) -> Schedule:
    base = Schedule(
        spec=make_spec("report"), timing=Timing(cron="0 * * * *"), job=NewJob(arguments=msgspec.Raw(b"[1]"))
    )
    return msgspec.structs.replace(base, **changes)


async def put(plane: ControlPlane, schedule: Schedule, name: str = "nightly", **options: bool) -> ScheduleView:
    return await plane.schedules.put(NAMESPACE, name, PutScheduleRequest(schedule=schedule, **options))


async def ids(plane: ControlPlane, **where: object) -> list[str]:
    page = await plane.queries.jobs(NAMESPACE, msgspec.convert(where, JobFilter), limit=1000)
    return sorted(job.id for job in page.jobs)


async def fire(plane: ControlPlane) -> int:
    return (await plane.maintenance.run_once())["ticks_fired"]


def moment(hour: int, day: int = 15) -> str:
    return f"2025-06-{day:02}T{hour:02}:00:00Z"


async def test_a_tick_becomes_one_job_with_the_tick_in_its_id(plane: ControlPlane, clock: FakeClock) -> None:
    view = await put(plane, hourly())
    assert view.next_at == dt.datetime(2025, 6, 15, 16, tzinfo=dt.UTC)
    assert await fire(plane) == 0
    clock.advance(3600)
    assert await fire(plane) == 1
    assert await fire(plane) == 0
    assert await ids(plane) == [f"{view.id}.{moment(16)}"]
    view = await plane.schedules.show(NAMESPACE, "nightly")
    assert (view.fired, view.last_job, view.state) == (1, f"{view.id}.{moment(16)}", "active")
    assert view.next_at == dt.datetime(2025, 6, 15, 17, tzinfo=dt.UTC)
    job = await plane.queries.job(NAMESPACE, view.last_job or "")
    assert (job.name, bytes(job.arguments)) == ("report", b"[1]")


async def test_intervals_are_counted_from_the_second_it_was_made_in(plane: ControlPlane, clock: FakeClock) -> None:
    clock.advance(0.25)
    view = await put(plane, hourly(timing=Timing(every=90)))
    assert view.next_at == START + dt.timedelta(seconds=90)
    clock.advance(90)
    assert await fire(plane) == 1
    view = await plane.schedules.show(NAMESPACE, "nightly")
    assert view.next_at == START + dt.timedelta(seconds=180)


@pytest.mark.parametrize(
    ("policy", "hours"),
    [(MissedPolicy.SKIP, []), (MissedPolicy.ONCE, [20]), (MissedPolicy.ALL, [18, 19, 20])],
)
async def test_missed_ticks(plane: ControlPlane, clock: FakeClock, policy: MissedPolicy, hours: list[int]) -> None:
    view = await put(plane, hourly(missed=policy, max_missed=3 if policy is MissedPolicy.ALL else 100))
    clock.advance(5 * 3600)
    assert await fire(plane) == len(hours)
    assert await ids(plane) == [f"{view.id}.{moment(hour)}" for hour in hours]
    clock.advance(3600)
    assert await fire(plane) == 1 or policy is MissedPolicy.SKIP  # 6 min 40 s late is a missed tick


async def test_a_tick_is_left_out_while_the_last_job_is_active(
    plane: ControlPlane, clock: FakeClock, worker: ScriptedWorker
) -> None:
    view = await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    clock.advance(3600)
    assert await fire(plane) == 1
    clock.advance(3600)
    assert await fire(plane) == 0
    assert (await plane.schedules.show(NAMESPACE, "nightly")).skipped == 1
    await worker.finish(await worker.claim_one())
    clock.advance(3600)
    assert await fire(plane) == 1
    assert await ids(plane) == [f"{view.id}.{moment(hour)}" for hour in (16, 18)]


async def test_pause_resume_and_remove(plane: ControlPlane, clock: FakeClock) -> None:
    await put(plane, hourly())
    assert (await plane.schedules.pause(NAMESPACE, "nightly")).state == "paused"
    clock.advance(7200)
    assert await fire(plane) == 0
    view = await plane.schedules.resume(NAMESPACE, "nightly")
    assert view.next_at == dt.datetime(2025, 6, 15, 18, tzinfo=dt.UTC)
    clock.advance(3600)
    assert await fire(plane) == 1
    await plane.schedules.remove(NAMESPACE, "nightly")
    clock.advance(3600)
    assert await fire(plane) == 0
    for call in (plane.schedules.show, plane.schedules.pause, plane.schedules.resume, plane.schedules.remove):
        with pytest.raises(ScheduleNotFound):
            await call(NAMESPACE, "nightly")
    assert len(await ids(plane)) == 1


async def test_a_clock_that_jumps_back_a_day_fires_nothing_twice(plane: ControlPlane, clock: FakeClock) -> None:
    await put(plane, hourly())
    clock.advance(3600)
    assert await fire(plane) == 1
    clock.jump(-86400)
    for _ in range(24):
        assert await fire(plane) == 0
        clock.advance(3600)
    clock.advance(3600)
    assert await fire(plane) == 1
    assert len(await ids(plane)) == 2


async def test_the_same_again_changes_nothing_and_another_needs_replace(plane: ControlPlane, clock: FakeClock) -> None:
    first = await put(plane, hourly())
    assert await put(plane, hourly()) == first
    with pytest.raises(Conflict, match="different schedule named 'nightly'"):
        await put(plane, hourly(timing=Timing(every=60)))
    replaced = await put(plane, hourly(timing=Timing(every=60)), replace=True)
    assert (replaced.id, replaced.timing.every) == (first.id, 60)
    await plane.schedules.pause(NAMESPACE, "nightly")
    assert (await put(plane, hourly(), replace=True)).state == "paused"


async def test_run_submits_now_and_its_repetition_nothing(plane: ControlPlane, clock: FakeClock) -> None:
    view = await put(plane, hourly(), paused=True)
    request = RunScheduleRequest(run="0" * 26)
    first = await plane.schedules.run(NAMESPACE, "nightly", request)
    assert await plane.schedules.run(NAMESPACE, "nightly", request) == first
    other = await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())
    assert await ids(plane) == sorted([first.id, other.id])
    assert first.id == f"{view.id}.run_{'0' * 26}"


async def test_backfill_submits_past_ticks_once(plane: ControlPlane, clock: FakeClock) -> None:
    view = await put(plane, hourly())
    clock.advance(3600)
    assert await fire(plane) == 1
    request = BackfillRequest(since=START.replace(hour=13, minute=0, second=0), until=START.replace(hour=16, minute=1))
    planned = await plane.schedules.backfill(NAMESPACE, "nightly", msgspec.structs.replace(request, dry_run=True))
    assert (planned.created, len(planned.ids), len(await ids(plane))) == (0, 4, 1)
    done = await plane.schedules.backfill(NAMESPACE, "nightly", request)
    assert done.ids == [f"{view.id}.{moment(hour)}" for hour in (13, 14, 15, 16)]
    assert done.created == 3
    assert (await plane.schedules.backfill(NAMESPACE, "nightly", request)).created == 0
    assert await ids(plane) == done.ids


async def test_a_backfill_is_bounded(plane: ControlPlane, clock: FakeClock) -> None:
    await put(plane, hourly(timing=Timing(every=1)))
    most = BackfillRequest(since=START - dt.timedelta(seconds=1000), until=START)
    assert (await plane.schedules.backfill(NAMESPACE, "nightly", most)).created == 1000
    more = BackfillRequest(since=START - dt.timedelta(seconds=1001), until=START)
    with pytest.raises(LimitExceeded, match="MAX_BACKFILL"):
        await plane.schedules.backfill(NAMESPACE, "nightly", more)


async def test_what_its_jobs_need_is_kept_until_it_is_removed(plane: ControlPlane) -> None:
    digests = [await plane.blobs.put(content) for content in (b"code", b"arguments", b"input")]
    job = msgspec.convert(
        {"arguments_blob": digests[1], "inputs": [{"path": "a", "digest": digests[2]}]}, NewJob, strict=False
    )
    spec = make_spec("report", payload=FunctionPayload(function="a:b", bundle=digests[0]))
    await put(plane, hourly(spec=spec, job=job))
    repository = plane.maintenance._pruner._maintenance
    assert await repository.referenced_blobs(digests) == set(digests)
    await put(plane, hourly(spec=spec), replace=True)
    assert await repository.referenced_blobs(digests) == {digests[0]}
    await plane.schedules.remove(NAMESPACE, "nightly")
    assert await repository.referenced_blobs(digests) == set()


async def test_ticks_need_no_object_store(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else those of all schedules would wait for it, also of those that have nothing there."""
    bundle = await plane.blobs.put(b"code")
    await put(plane, hourly(spec=make_spec(payload=FunctionPayload(function="a:b", bundle=bundle))))
    monkeypatch.setattr(plane.blobs, "stat", AsyncMock(side_effect=StoreUnavailable("it does not answer")))
    clock.advance(3600)
    assert await fire(plane) == 1


async def test_a_job_that_would_be_refused_is_told_on_the_schedule(plane: ControlPlane, clock: FakeClock) -> None:
    digest = await plane.blobs.put(b"code")
    await put(plane, hourly(spec=make_spec(payload=FunctionPayload(function="a:b", bundle=digest))))
    await plane.blobs.delete(digest)
    clock.advance(3600)
    assert await fire(plane) == 0
    view = await plane.schedules.show(NAMESPACE, "nightly")
    assert (view.skipped, view.fired) == (1, 0)
    assert digest in (view.problem or "")
    await plane.blobs.put(b"code")
    clock.advance(3600)
    assert await fire(plane) == 1
    assert (await plane.schedules.show(NAMESPACE, "nightly")).problem is None


async def test_jitter_spreads_the_jobs_behind_the_tick(plane: ControlPlane, clock: FakeClock) -> None:
    await put(plane, hourly(jitter=600))
    clock.advance(3600)
    assert await fire(plane) == 1
    (job,) = (await plane.queries.jobs(NAMESPACE, JobFilter())).jobs
    assert (job.run_at - job.created_at).total_seconds() == 300  # the fake clock's chance is one half


async def test_a_listing_goes_on_at_its_cursor(plane: ControlPlane) -> None:
    for name in "edbca":
        await put(plane, hourly(), name)
    first = await plane.schedules.schedules(NAMESPACE, limit=3)
    rest = await plane.schedules.schedules(NAMESPACE, limit=3, cursor=first.cursor)
    assert [view.name for view in (*first.schedules, *rest.schedules)] == list("abcde")
    assert rest.cursor is None


@pytest.mark.parametrize(
    ("timing", "field"),
    [
        (Timing(), "timing"),
        (Timing(cron="* * * * *", every=5), "timing"),
        (Timing(every=0), "timing.every"),
        (Timing(every=10**9), "timing.every"),
        (Timing(cron="0 0 30 2 *"), "timing.cron"),
        (Timing(cron="61 * * * *"), "timing.cron"),
        (Timing(cron=""), "timing.cron"),
        (Timing(cron="* * * * *", timezone="Europe/Berln"), "timing.timezone"),
        (Timing(cron="* * * * *", timezone="../../etc/passwd"), "timing.timezone"),
        (Timing(cron="* * * * *", timezone=""), "timing.timezone"),
    ],
)
async def test_a_wrong_timing_is_refused_with_its_field(plane: ControlPlane, timing: Timing, field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await put(plane, hourly(timing=timing))
    assert caught.value.field == field
    assert caught.value.hint
    assert (await plane.schedules.schedules(NAMESPACE)).schedules == []


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"jitter": -1.0}, "jitter"),
        ({"max_missed": 0}, "max_missed"),
        ({"job": NewJob(id="mine")}, "job"),
        ({"spec": make_spec("")}, "name"),
    ],
)
async def test_other_wrong_values_are_refused(plane: ControlPlane, changes: dict[str, object], field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await put(plane, hourly(**changes))
    assert caught.value.field == field


# Two schedulers, such as those of a deposed leader and its successor: the second reads before the first has written.


async def steps_between(plane: ControlPlane, monkeypatch: pytest.MonkeyPatch, meanwhile: Callable[[], object]) -> None:
    """Let ``meanwhile`` happen once between a scheduler's reading and its writing."""
    scheduler = plane.maintenance.find(Scheduler)
    original = scheduler._schedules.list_due

    async def due(now: int, limit: int) -> list[StoredSchedule]:
        found = await original(now, limit)
        monkeypatch.setattr(scheduler._schedules, "list_due", original)
        result = meanwhile()
        assert hasattr(result, "__await__")
        await result
        return found

    monkeypatch.setattr(scheduler._schedules, "list_due", due)


async def test_a_deposed_leader_fires_nothing_twice_even_when_the_job_is_gone(
    plane: ControlPlane, clock: FakeClock, worker: ScriptedWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hatchet and others: the old leader read the tick, slept, and fired it after the new one had."""
    await put(plane, hourly())
    clock.advance(3600)

    async def the_new_leader() -> None:
        assert await fire(plane) == 1
        await worker.finish(await worker.claim_one())
        clock.advance(8 * 86400)
        await plane.maintenance.prune_now()
        assert await ids(plane) == []  # so the id alone would not protect

    await steps_between(plane, monkeypatch, the_new_leader)
    await fire(plane)
    made = await ids(plane)
    assert f"{(await plane.schedules.show(NAMESPACE, 'nightly')).id}.{moment(16)}" not in made
    assert len(made) == 1  # the newest of the week that was missed


async def test_a_schedule_removed_or_paused_in_between_fires_nothing(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(plane, hourly(), "one")
    await put(plane, hourly(), "two")
    clock.advance(3600)

    async def people() -> None:
        await plane.schedules.pause(NAMESPACE, "one")
        await plane.schedules.remove(NAMESPACE, "two")

    await steps_between(plane, monkeypatch, people)
    assert await fire(plane) == 0
    assert await ids(plane) == []


async def test_a_submission_with_a_guard_that_fails_stores_nothing(plane: ControlPlane) -> None:
    await put(plane, hourly())
    stored = await plane.maintenance.find(Scheduler)._schedules.find(NAMESPACE, "nightly")
    assert stored is not None
    stale = plane.maintenance.find(Scheduler)._schedules.build_guard(msgspec.structs.replace(stored, revision=99))
    with pytest.raises(Exception, match="constraint"):
        await plane.submissions.submit_with_writes(
            NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[NewJob(id="x")]), [stale]
        )
    assert await ids(plane) == []


async def test_the_jobs_of_a_schedule_are_found_by_its_name(
    plane: ControlPlane, clock: FakeClock, worker: ScriptedWorker
) -> None:
    view = await put(plane, hourly())
    await put(plane, hourly(), "other")
    clock.advance(3600)
    assert await fire(plane) == 2
    clock.advance(60)
    run = await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())
    page = await plane.queries.jobs(NAMESPACE, JobFilter(schedule="nightly"), limit=1)
    assert [job.id for job in page.jobs] == [run.id]
    rest = await plane.queries.jobs(NAMESPACE, JobFilter(schedule="nightly"), cursor=page.cursor)
    assert [job.id for job in rest.jobs] == [f"{view.id}.{moment(16)}"]
    assert await ids(plane, schedule="nightly", states=["completed"]) == []
    assert (await plane.queries.job(NAMESPACE, run.id)).schedule == "nightly"
    with pytest.raises(ScheduleNotFound):
        await ids(plane, schedule="nightyl")
    with pytest.raises(InvalidRequest, match="schedule can only be combined with state and time"):
        await ids(plane, schedule="nightly", name="report")


async def test_a_schedule_tells_how_its_last_run_ended(
    plane: ControlPlane, clock: FakeClock, worker: ScriptedWorker
) -> None:
    once = make_spec("report", retry=RetryPolicy(retries=0))
    assert (await put(plane, hourly(spec=once))).last_run is None
    for _ in range(12):
        clock.advance(3600)
        await fire(plane)
        await worker.finish(await worker.claim_one(), failed())
    (view,) = (await plane.schedules.schedules(NAMESPACE)).schedules
    assert view.last_run is not None
    assert (view.last_run.job, view.last_run.reason) == (view.last_job, "ValueError: no")
    assert (view.failures, view.say_end()) == (10, "failed, 10+ in a row")
    mended = (await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())).id
    view = await plane.schedules.show(NAMESPACE, "nightly")
    assert (view.failures, view.say_end()) == (10, "pending, 10+ failed before")
    await worker.finish(await worker.claim_one())
    view = await plane.schedules.show(NAMESPACE, "nightly")
    assert view.last_run is not None
    assert (view.last_run.job, view.failures, view.say_end()) == (mended, 0, "completed")


async def test_the_reason_of_a_run_is_short_and_only_that_of_a_bad_end(
    plane: ControlPlane, clock: FakeClock, worker: ScriptedWorker
) -> None:
    await put(plane, hourly(spec=make_spec("report", retry=RetryPolicy(retries=0))))
    error = AttemptError(type="ValueError", message="x" * 60_000)
    lossy = msgspec.structs.replace(completed(), not_kept=NotKept("report", ("out.csv",)))
    for outcome, reason in (
        (lossy, None),
        (msgspec.structs.replace(failed(), error=error), f"ValueError: {'x' * 988}"),
    ):
        clock.advance(3600)
        await fire(plane)
        await worker.finish(await worker.claim_one(), outcome)
        run = (await plane.schedules.show(NAMESPACE, "nightly")).last_run
        assert run is not None
        assert run.reason == reason
    events = (await plane.events.get_page(NAMESPACE, EventFilter(), 0)).events
    assert [event.reason for event in events if event.reason] == [reason]


@pytest.mark.parametrize(
    ("changes", "ticks"), [({"spec": make_spec("edited")}, 1), ({"jitter": 1.0}, 1), ({"timing": Timing(every=77)}, 0)]
)
async def test_replacing_keeps_a_due_tick(plane, clock, changes, ticks):
    await put(plane, hourly())
    clock.advance(3600)
    await put(plane, hourly(**changes), replace=True)
    await plane.schedules.resume(NAMESPACE, "nightly")
    assert await fire(plane) == ticks


async def run_in_turn(worker):
    """Complete all jobs, and return their ids. Each claim must get only one."""
    order = []
    while claimed := await worker.claim(want=10):
        (job,) = claimed
        order.append(job.ref.job_id)
        await worker.finish(job.ref)
    return order


async def fail_tick(plane, clock, worker):
    clock.advance(3600)
    assert await fire(plane) == 1
    ref = await worker.claim_one()
    await worker.finish(ref, failed())
    return ref.job_id


async def test_a_tick_waits_for_a_manual_run(plane, clock, worker):
    view = await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    manual = await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())
    clock.advance(3600)
    assert await fire(plane) == 1
    why = await plane.queries.why(NAMESPACE, f"{view.id}.{moment(16)}")
    assert f"the manual run {manual.id}" in why.reasons[0].text
    assert await run_in_turn(worker) == [manual.id, f"{view.id}.{moment(16)}"]


async def test_a_tick_does_not_wait_for_a_backfill(plane, clock, worker):
    await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    await plane.schedules.backfill(
        NAMESPACE, "nightly", BackfillRequest(since=START - dt.timedelta(hours=3), until=START)
    )
    clock.advance(3600)
    assert await fire(plane) == 1
    assert len(await worker.claim(want=10)) == 2


@pytest.mark.parametrize("cancellations", [[[1]], [[1], [2]], [[2], [1]], [[1, 2, 3]], [[3], [1, 2]]], ids=str)
async def test_cancelled_ticks_keep_a_backfill_in_turn(plane, worker, cancellations):
    await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    request = BackfillRequest(since=START - dt.timedelta(hours=5), until=START)
    ticks = (await plane.schedules.backfill(NAMESPACE, "nightly", request)).ids
    first = await worker.claim_one()
    remaining = dict(enumerate(ticks[1:], start=1))
    for indexes in cancellations:
        await plane.commands.cancel_many(NAMESPACE, [remaining.pop(index) for index in indexes])
        assert await worker.claim() == []
    await worker.finish(first)
    assert await run_in_turn(worker) == list(remaining.values())


async def test_a_cancelled_retry_keeps_the_next_tick_in_turn(plane, clock, worker):
    await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    ticks = [await fail_tick(plane, clock, worker) for _ in range(3)]
    await plane.bulk.step(NAMESPACE, BulkRequest(action=BulkAction.RETRY, everything=True))
    await plane.commands.cancel_job(NAMESPACE, ticks[1])
    await plane.commands.retry_job(NAMESPACE, ticks[1])
    assert await run_in_turn(worker) == [ticks[0], ticks[2], ticks[1]]


@pytest.mark.parametrize("is_retried_first", [True, False])
async def test_a_retried_tick_takes_its_turn(plane, clock, worker, is_retried_first):
    view = await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    old = await fail_tick(plane, clock, worker)
    await fail_tick(plane, clock, worker)
    if is_retried_first:
        await plane.commands.retry_job(NAMESPACE, old)
    clock.advance(3600)
    assert await fire(plane) == 1
    if not is_retried_first:
        await plane.commands.retry_job(NAMESPACE, old)
    new = f"{view.id}.{moment(18)}"
    assert await run_in_turn(worker) == ([old, new] if is_retried_first else [new, old])


async def test_a_tick_that_is_retried_with_its_pipeline_takes_its_turn(plane, clock, worker):
    await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    old = await fail_tick(plane, clock, worker)
    manual = await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())
    await plane.new_code.retry(NAMESPACE, old, NewCodeRequest())
    assert await run_in_turn(worker) == [manual.id, old]


async def test_retries_in_any_order_neither_overlap_nor_leak(plane, clock, worker):
    await put(plane, hourly(overlap=OverlapPolicy.SKIP))
    ticks = [await fail_tick(plane, clock, worker) for _ in range(3)]
    for order in (ticks, ticks[::-1]):
        for job_id in order:
            await plane.commands.retry_job(NAMESPACE, job_id)
        for job_id in order:
            (claimed,) = await worker.claim(want=10)
            assert claimed.ref.job_id == job_id
            await worker.finish(claimed.ref, failed())
    await plane.bulk.step(NAMESPACE, BulkRequest(action=BulkAction.RETRY, everything=True))
    assert sorted(await run_in_turn(worker)) == ticks
    await plane.schedules.remove(NAMESPACE, "nightly")
    clock.advance(400 * 86_400)
    await plane.maintenance.prune_now()
    assert not await plane.database.read(Statement("edges", "SELECT 1 FROM dependencies"))


async def test_ticks_continue_without_a_removed_limit(plane, clock):
    spec = make_spec("report", limits=(Limit("api"),))
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    await put(plane, hourly(spec=spec))
    await plane.limits.remove(NAMESPACE, "api")
    clock.advance(3600)
    assert await fire(plane) == 1
    with pytest.raises(InvalidRequest, match="limit 'api' not found"):
        await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=spec, jobs=[NewJob()]))


@pytest.mark.parametrize(
    ("field", "changes"),
    [
        ("jitter", {"spec": make_spec(total_timeout=60), "jitter": 61}),
        ("timezone", {"timing": Timing(every=3600, timezone="Europe/Berlin")}),
        ("max_missed", {"max_missed": 5}),
    ],
)
async def test_a_setting_that_cannot_apply_is_refused_unless_it_is_stored(plane, clock, field, changes):
    with pytest.raises(InvalidRequest) as caught:
        await put(plane, hourly(**changes))
    assert caught.value.field == field
    await plane.schedules._add(NAMESPACE, "old", PutScheduleRequest(schedule=hourly(**changes), paused=True))
    view = await plane.schedules.resume(NAMESPACE, "old")
    assert bool(view.warnings) == (field == "jitter")
    clock.advance(3600)
    await fire(plane)
    assert (await plane.schedules.show(NAMESPACE, "old")).last_tick is not None


async def test_pausing_an_active_schedule_with_put_needs_replace(plane):
    await put(plane, hourly())
    with pytest.raises(Conflict, match="is not paused"):
        await put(plane, hourly(), paused=True)
    assert (await put(plane, hourly(), paused=True, replace=True)).state == "paused"
    assert (await put(plane, hourly(), paused=True)).state == "paused"


@pytest.mark.parametrize(("hours", "count"), [(1, 0), (3, 1)])
async def test_a_backfill_in_turns_warns_about_the_total_timeout(plane, hours, count):
    await put(plane, hourly(spec=make_spec(total_timeout=30), overlap=OverlapPolicy.SKIP))
    request = BackfillRequest(since=START - dt.timedelta(hours=hours), until=START)
    reply = await plane.schedules.backfill(NAMESPACE, "nightly", request)
    assert ["total_timeout (30 s) counts from now" in text for text in reply.warnings or ()] == [True] * count


@pytest.mark.parametrize("first_hour", [-1, 0], ids=["before the schedule's creation", "after it"])
async def test_a_backfill_repeats_a_deleted_tick_only_on_request(plane, worker, clock, first_hour):
    async def backfill(since, hours, **options):
        request = BackfillRequest(since=since, until=since + dt.timedelta(hours=hours), **options)
        return (await plane.schedules.backfill(NAMESPACE, "nightly", request)).created

    await put(plane, hourly(), paused=True)
    clock.advance(3600)
    since = START + dt.timedelta(hours=first_hour)
    assert await backfill(since, 1) == 1
    await worker.finish(await worker.claim_one())
    clock.advance(8 * 86400)
    await plane.maintenance.prune_now()

    with pytest.raises(UnsafeRun, match="may have run already") as refusal:
        await backfill(since, 48)
    safe_since = dt.datetime.fromisoformat(refusal.value.hint.split()[2])
    assert safe_since == dt.datetime(2025, 6, 16, 16, 0, 1, tzinfo=dt.UTC)
    assert await backfill(safe_since, 2) == 2
    assert await backfill(since, 1, allow_repeats=True) == 1


async def test_a_new_schedule_backfills_ticks_of_any_age(plane):
    await put(plane, hourly())
    request = BackfillRequest(since=START - dt.timedelta(days=90), until=START - dt.timedelta(days=89))
    assert (await plane.schedules.backfill(NAMESPACE, "nightly", request)).created == 24
