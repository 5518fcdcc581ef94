"""Situations from public bug reports about other queues. Each docstring names its report on GitHub."""

import contextlib

import pytest

from blixard.core.services.maintenance.config import DAY
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.quota import Quota
from blixard.domain.retry import RetryPolicy
from blixard.domain.schedule import Schedule, Timing
from blixard.errors import QuotaExceeded, Unavailable
from blixard.protocol.schedules import PutScheduleRequest
from tests.conformance.services.worker import NAMESPACE, failed, make_spec, set_attempt, submit
from tests.support.timezones import installed_zone

HOUR = 3600


async def add_hourly(plane, name, timezone="UTC"):
    schedule = Schedule(spec=make_spec(), timing=Timing(cron="0 * * * *", timezone=timezone))
    await plane.schedules.put(NAMESPACE, name, PutScheduleRequest(schedule=schedule))
    await plane.maintenance.run_once()


async def count_ticks(plane, clock, jumps):
    counts = []
    for seconds in jumps:
        clock.jump(seconds)
        counts.append((await plane.maintenance.run_once())["ticks_fired"])
    return counts


@pytest.mark.parametrize("error", [2 * DAY, 3650 * DAY])
async def test_clock_jumps_ahead_and_is_corrected(plane, clock, error):
    """sidekiq-scheduler/sidekiq-scheduler#283"""
    await add_hourly(plane, "report")
    assert await count_ticks(plane, clock, [error, HOUR, -error, HOUR, HOUR]) == [1, 1, 0, 1, 1]
    assert await plane.schedules.list_failing(NAMESPACE, 10) == []


@pytest.mark.parametrize("jumps", [[HOUR, -2 * DAY], [30 * DAY, DAY / 2, DAY / 2, HOUR, -30 * DAY]])
async def test_schedule_that_could_repeat_ticks_reports_its_wait(plane, clock, jumps):
    """sidekiq-scheduler/sidekiq-scheduler#283"""
    await add_hourly(plane, "report")
    await count_ticks(plane, clock, jumps)
    assert await count_ticks(plane, clock, [HOUR]) == [0]
    (waiting,) = await plane.schedules.list_failing(NAMESPACE, 10)
    assert "blixard schedule resume report" in waiting.problem
    assert (await plane.schedules.resume(NAMESPACE, "report")).problem is None
    assert await count_ticks(plane, clock, [HOUR]) == [1]


@pytest.mark.parametrize("jumps", [[HOUR, HOUR], [-60, HOUR, HOUR]])
async def test_lost_time_zone_stops_only_its_schedule(plane, clock, tmp_path, jumps):
    """resque/resque-scheduler#623"""
    with installed_zone(tmp_path) as zone:
        await add_hourly(plane, "broken", zone)
    await add_hourly(plane, "healthy")
    for seconds in jumps:
        with contextlib.suppress(Unavailable):
            await count_ticks(plane, clock, [seconds])
    broken, healthy = (await plane.schedules.schedules(NAMESPACE)).schedules
    assert (broken.fired, healthy.fired) == (0, 2)
    assert zone in broken.problem
    with installed_zone(tmp_path):
        assert await count_ticks(plane, clock, [0]) == [1]
    assert await plane.schedules.list_failing(NAMESPACE, 10) == []


@pytest.mark.parametrize("key", ["", "tenant"])
async def test_raised_rate_applies_to_waiting_jobs(plane, worker, clock, key):
    """taskforcesh/bullmq#2713"""
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="6/h", burst=1))
    await submit(plane, 10, spec=make_spec(limits=(Limit("api", key),)))
    assert len(await worker.claim(10)) == 1
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="30/h", burst=1))
    counts = []
    for _ in range(4):
        clock.advance(60)
        counts.append(len(await worker.claim(10)))
    assert counts == [0, 1, 0, 1]


async def test_raised_quota_counts_earlier_submissions(plane, clock):
    """taskforcesh/bullmq#2713"""
    quotas = plane._core.repositories.quotas
    await quotas.set(NAMESPACE, Quota(submissions="4/h"), clock.now())
    await submit(plane, 4)
    for _ in range(2):  # The change is idempotent.
        await quotas.set(NAMESPACE, Quota(submissions="10/h"), clock.now())
    clock.advance(60)
    await submit(plane, 6)
    with pytest.raises(QuotaExceeded):
        await submit(plane)


async def test_postponements_do_not_raise_the_backoff(plane, worker, clock):
    """oban-bg/oban#245"""
    policy = RetryPolicy(retries=1000, delay=10, factor=100, jitter=0)
    await submit(plane, spec=make_spec(retry=policy))
    await set_attempt(plane, 1200)
    postponed = Outcome(kind=OutcomeKind.RELEASED, error=AttemptError(type="Busy", message="", retry_after=0))
    for outcome in (postponed, postponed, failed()):
        await worker.finish(await worker.claim_one(), outcome)
    assert await plane._core.repositories.maintenance.next_run_at() == clock.now() + 10 * 10**6
    assert policy.delay_after(1000, 0) == policy.max_delay
