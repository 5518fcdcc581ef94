"""What a step of the clock does to due times, to bulk changes and to `why`."""

from unittest import mock

import pytest

from blixard.core.services.guards.delay_rewinder import REPEAT_SECONDS
from blixard.core.services.guards.guarded_clock import DOUBT_SECONDS, SECOND
from blixard.core.services.maintenance.config import DAY
from blixard.core.services.views import to_datetime
from blixard.core.storage.database import Statement
from blixard.domain.dependency import Dependency
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.errors import Conflict, StoreFull, Unavailable
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.jobs import JobFilter
from tests.conformance.services.worker import NAMESPACE, call, failed, make_spec, submit
from tests.support import webhooks
from tests.unit.core.services.clock_host import HOUR, YEAR, compare, host

__all__ = ["host"]


async def get_wait(host, job_id):
    """Return the seconds until a job is due, by the system's clock."""
    job = await host.plane._core.repositories.jobs.find_by_id(NAMESPACE, job_id)
    return (job.metadata.run_at - host.clock.now()) / SECOND


async def start_waits(host, seconds):
    """Return jobs that wait for about this long in a retry, a sleep and delays."""
    policy = RetryPolicy(retries=1, delay=seconds, max_delay=seconds, jitter=0)
    retried = await host.run_job(failed(), spec=make_spec(retry=policy))
    (sleeping,) = await submit(host.plane)
    worker = await host.connect()
    ref = await worker.claim_one()
    await call(host.plane, worker, ref, "sleep", {"position": 0, "name": "sleep", "seconds": seconds})
    await worker.finish(ref, Outcome(kind=OutcomeKind.SUSPENDED, started_at=1, finished_at=2, exit_code=0))
    single = await submit(host.plane, delay=seconds + 0.25, spec=make_spec(expires=60))
    return {retried, sleeping, *single, *await submit(host.plane, 2, delay=seconds)}


async def check_due_in(host, jobs, seconds):
    await host.wait(seconds - 10)
    assert await host.claim() == set()
    await host.wait(20)
    assert await host.claim() == jobs
    for job in jobs:
        steps = await host.plane._core.repositories.steps.list_pending(NAMESPACE, job)
        assert all(0 < host.clock.now() - step.wake_at < 20 * SECOND for step in steps)


@pytest.mark.parametrize("step", [300, 8 * HOUR, YEAR])
@pytest.mark.parametrize("starts_ahead", [False, True])
async def test_a_correction_restores_delays(host, step, starts_ahead, monkeypatch):
    monkeypatch.setattr("blixard.core.storage.repositories.maintenance.clock.STRETCH", 2)
    (earlier,) = await submit(host.plane, delay=YEAR - HOUR)
    due = host.clock.now() / SECOND + YEAR - HOUR
    await host.plane.commands.cancel_many(NAMESPACE, [earlier])
    host.clock.jump(step)
    await (host.start() if starts_ahead else host.wait(0))
    await host.wait(DOUBT_SECONDS)
    jobs = await start_waits(host, HOUR)
    await host.wait(600)
    await host.jump(-step)
    await check_due_in(host, jobs, HOUR - 600)
    assert await get_wait(host, earlier) == due - host.clock.now() / SECOND


async def test_a_doubted_correction_moves_each_delay_once(host):
    jobs = await start_waits(host, HOUR)
    await host.jump(-YEAR)
    jobs |= await start_waits(host, HOUR)
    await host.wait(DOUBT_SECONDS)
    await check_due_in(host, jobs, HOUR - DOUBT_SECONDS)


@pytest.mark.parametrize("steps", [(-7, -1), (-8, 8), (-8, 8, -8)])
async def test_further_steps_keep_the_length(host, steps):
    jobs = await start_waits(host, HOUR)
    for hours in steps:
        await host.jump(hours * HOUR)
    await check_due_in(host, jobs, HOUR)


@pytest.mark.parametrize("step", [300, 8 * HOUR])
async def test_an_undone_step_back_moves_only_its_own_delays(host, step):
    jobs = await start_waits(host, 3 * DAY)
    await host.wait(9 * HOUR)
    await host.start()
    jobs |= await start_waits(host, 3 * DAY - 9 * HOUR)
    await host.wait(HOUR)
    await host.jump(-step)
    await host.wait(HOUR)
    jobs |= await start_waits(host, 3 * DAY - 11 * HOUR)
    await host.jump(step)
    await check_due_in(host, jobs, 3 * DAY - 11 * HOUR)


async def test_a_leased_job_keeps_its_claim(host):
    await submit(host.plane)
    await host.claim()
    read_claims = Statement("read_claims", "SELECT claim_number, run_at FROM jobs")
    claims = await host.database.read(read_claims)
    await host.jump(-8 * HOUR)
    assert await host.database.read(read_claims) == claims


async def test_a_dependent_does_not_wait_for_the_old_time(host):
    await host.jump(8 * HOUR)
    (parent,) = await submit(host.plane)
    (child,) = await submit(host.plane, after=(Dependency(job=parent),))
    await host.jump(-8 * HOUR)
    worker = await host.connect()
    await worker.finish(await worker.claim_one())
    assert (await worker.claim_one()).job_id == child


async def test_a_spread_retry_keeps_its_period(host):
    job = await host.run_job(failed(), spec=make_spec(retry=RetryPolicy(retries=0)))
    await host.jump(8 * HOUR)
    await host.plane.bulk.step(NAMESPACE, BulkRequest(action=BulkAction.RETRY, everything=True, spread=HOUR))
    wait = await get_wait(host, job)
    await host.jump(-8 * HOUR)
    assert await get_wait(host, job) == pytest.approx(wait - 1)


async def test_a_webhook_keeps_its_backoff(host):
    await webhooks.add(host.plane, "http://127.0.0.1/hook")
    await host.jump(8 * HOUR)
    stored = host.plane._core.repositories.webhooks
    now = host.clock.now()
    hook = await stored.find(NAMESPACE, "hook")
    await stored.record_failure(hook, hook.cursor, problem="503", next_at=now + SECOND, is_dead=False, now=now)
    await host.jump(-8 * HOUR)
    assert await stored.next_at(0) == host.clock.now() + SECOND


@pytest.mark.parametrize("step", [8 * HOUR, 62 * HOUR, -62 * HOUR])
@pytest.mark.parametrize("seconds", [-600, 0, HOUR])
async def test_a_named_time_never_moves(host, step, seconds):
    await host.jump(step)
    run_at = host.clock.now() + seconds * SECOND
    (job,) = await submit(host.plane, run_at=run_at)
    for size in (0, -step):
        await host.jump(size)
        await host.wait(DOUBT_SECONDS)
        assert await get_wait(host, job) == (run_at - host.clock.now()) / SECOND


async def test_a_delay_from_after_the_step_stays(host):
    await host.wait(HOUR)
    host.clock.jump(-300)
    jobs = set(await submit(host.build(), delay=HOUR))
    await host.wait(1)
    await check_due_in(host, jobs, HOUR)


async def test_a_restart_moves_nothing(host):
    (job,) = await submit(host.plane, delay=HOUR)
    host.clock.jump(-8 * HOUR)
    await host.start()
    assert await get_wait(host, job) == 9 * HOUR


@pytest.mark.parametrize("skews", [(), (8 * HOUR,), (8 * HOUR, 8 * HOUR)])
async def test_delays_move_only_with_a_majority(host, skews):
    async def measure():
        host.cluster.clocks = compare(*skews)

    (job,) = await submit(host.plane, delay=HOUR)
    with mock.patch.object(host.cluster, "compare_clocks", measure):
        await host.jump(-8 * HOUR)
        await host.wait(59)
    assert await get_wait(host, job) == 9 * HOUR - 60
    host.cluster.clocks = compare(0, 8 * HOUR)
    await host.wait(0)
    assert await get_wait(host, job) == HOUR - 60


async def test_the_next_leader_moves_nothing_again(host):
    successor = host.build()
    await successor.clock_guard.check_leadership()
    await host.wait(HOUR)
    jobs = await start_waits(host, HOUR)
    await host.wait(600)
    await successor.clock_guard.check_leadership()
    await host.jump(-300)
    await successor.clock_guard.check_leadership()
    await check_due_in(host, jobs, HOUR - 600)


async def test_a_late_write_with_the_old_time_is_moved(host):
    await host.jump(-8 * HOUR)
    host.clock.jump(8 * HOUR)
    (job,) = await submit(host.build(), delay=HOUR)
    host.clock.jump(-8 * HOUR)
    await host.wait(REPEAT_SECONDS)
    assert await get_wait(host, job) == HOUR - REPEAT_SECONDS


@pytest.mark.parametrize("error", [StoreFull, Unavailable])
async def test_a_failed_move_is_retried(host, error):
    jobs = set(await submit(host.plane, delay=HOUR))
    with mock.patch.object(host.database, "transaction", side_effect=error("no")):
        await host.jump(-8 * HOUR)
        assert await host.wait(60) == (error is StoreFull)
    await check_due_in(host, jobs, HOUR - 60)


@pytest.mark.parametrize("field", ["since", "until", "ended_since", "ended_until"])
@pytest.mark.parametrize("action", [BulkAction.RETRY, BulkAction.DELETE])
async def test_a_doubt_refuses_changes_by_time(host, field, action):
    async def change(plane, **where):
        apply = plane.bulk.step if action is BulkAction.RETRY else plane.bulk.manage
        await apply(NAMESPACE, BulkRequest(action=action, where=JobFilter(**where)))

    await host.jump(3 * DAY)
    by_time = {field: to_datetime(host.clock.now())}
    planes = host.plane, host.build()
    for plane in planes:
        with pytest.raises(Conflict, match="jumped ahead by 3 d"):
            await change(plane, **by_time)
        await change(plane, queue="default")
    await host.wait(DOUBT_SECONDS)
    for plane in planes:
        await change(plane, **by_time)


async def test_a_small_step_allows_changes_by_time(host):
    await submit(host.plane)
    host.clock.jump(8 * HOUR)
    request = BulkRequest(action=BulkAction.CANCEL, where=JobFilter(until=to_datetime(host.clock.now())))
    assert (await host.plane.bulk.step(NAMESPACE, request)).changed == 1


async def test_why_names_the_guard(host):
    async def is_named(plane, job):
        return "clock_jumped" in [reason.code for reason in (await plane.queries.why(NAMESPACE, job)).reasons]

    await host.jump(3 * DAY)
    (due,) = await submit(host.plane)
    (held,) = await submit(host.plane, run_at=host.clock.now() - 600 * SECOND)
    for plane in (host.plane, host.build()):
        assert await is_named(plane, held)
        assert not await is_named(plane, due)
    await host.jump(-3 * DAY)
    assert not await is_named(host.plane, held)


async def test_a_rewind_reads_all_jobs_only_twice(host):
    with mock.patch.object(host.plane._core.repositories.clock, "rewind_delays") as rewind:
        await host.jump(-HOUR)
        for seconds in (1, REPEAT_SECONDS, REPEAT_SECONDS):
            await host.wait(seconds)
    assert rewind.call_count == 2


async def test_a_step_moves_a_suspended_job_only_with_the_sleep_that_wakes_it(host):
    (job,) = await submit(host.plane)
    worker = await host.connect()
    ref = await worker.claim_one()
    await call(host.plane, worker, ref, "sleep", {"position": 0, "name": "earlier", "seconds": 10 * DAY})
    await host.wait(1)
    await host.jump(2 * DAY)
    await call(host.plane, worker, ref, "sleep", {"position": 1, "name": "in doubt", "seconds": 20 * DAY})
    await worker.finish(ref, Outcome(kind=OutcomeKind.SUSPENDED, started_at=1, finished_at=2, exit_code=0))
    await host.wait(DOUBT_SECONDS)
    assert await get_wait(host, job) == pytest.approx(8 * DAY, abs=HOUR)
