"""Rate limits and schedules recover when a clock that was an hour ahead is corrected."""

import pytest

from blixard.core.services.maintenance.rewinder import Rewinder
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.quota import Quota
from blixard.domain.schedule import Schedule, Timing
from blixard.errors import QuotaExceeded
from blixard.protocol.schedules import PutScheduleRequest
from tests.conformance.services.worker import NAMESPACE, make_spec, submit


async def step_clock(plane, clock, seconds):
    clock.jump(seconds)
    await plane.maintenance.run_once()


@pytest.mark.parametrize("key", ["", "tenant"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_rate_limit_recovers(plane, worker, clock, key, restarts):
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="10/s"))
    await submit(plane, 40, spec=make_spec(limits=(Limit("api", key),)))
    await step_clock(plane, clock, 3600)
    assert len(await worker.claim(40)) == 10
    clock.jump(-3600)
    maintenance = Rewinder(plane._core) if restarts else plane.maintenance
    await maintenance.run_once()
    assert await worker.claim(40) == []
    clock.advance(0.5)
    assert len(await worker.claim(40)) == 5


async def test_rate_limits_recover_separately(plane, worker, clock):
    for name, rate, count in (("fast", "10/s", 10), ("slow", "10/h", 20)):
        await plane.limits.set(NAMESPACE, name, LimitRule(rate=rate))
        await submit(plane, count, spec=make_spec(limits=(Limit(name),)))
    await step_clock(plane, clock, 3600)
    assert len(await worker.claim(40)) == 20
    await step_clock(plane, clock, -3600)
    assert await worker.claim(40) == []


async def test_submission_quota_recovers(plane, clock):
    await plane._core.repositories.quotas.set(NAMESPACE, Quota(submissions="10/s"), clock.now())
    await step_clock(plane, clock, 3600)
    await submit(plane, 10)
    await step_clock(plane, clock, -3600)
    with pytest.raises(QuotaExceeded):
        await submit(plane)
    clock.advance(1)
    await submit(plane, 10)


async def test_schedule_recovers_and_repeats_no_tick(plane, worker, clock):
    schedule = Schedule(spec=make_spec(), timing=Timing(every=600))
    await plane.schedules.put(NAMESPACE, "often", PutScheduleRequest(schedule=schedule))
    await step_clock(plane, clock, 3600)
    await worker.finish(await worker.claim_one())
    await step_clock(plane, clock, -3600)
    counts = []
    for _ in range(7):
        await step_clock(plane, clock, 600)
        claimed = await worker.claim(5)
        counts.append(len(claimed))
        for job in claimed:
            await worker.finish(job.ref)
    assert counts == [1, 1, 1, 1, 1, 0, 1]


async def test_a_limit_that_is_overdrawn_only_by_skew_is_not_refilled(plane, worker, clock):
    await plane.limits.set_queue(NAMESPACE, "default", LimitRule(rate="1/h"))
    await submit(plane, 2)
    await worker.claim_one()
    await plane._core.repositories.clock.clamp_buckets(now=clock.now() - 60_000_000, latest=clock.now())
    clock.advance(3599)
    assert await worker.claim() == []
