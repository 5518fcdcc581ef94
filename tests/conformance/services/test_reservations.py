"""Small jobs do not overtake a large one forever, and waiting for it stalls nothing forever."""

import asyncio

import pytest

from blixard.core.storage.database import Statement
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.lease import FinishedAttempt
from blixard.domain.quota import Quota
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.protocol.jobs import OpenBatchRequest, SubmitRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, make_spec, submit
from tests.support.services import bear
from tests.waiting import until_async


class Host(ScriptedWorker):
    """A worker with four CPUs that reports its free capacity."""

    def __init__(self, plane, session):
        super().__init__(plane, session)
        self.running = {}
        self.other_cpus = 0

    async def end(self, count=0):
        """Finish the newest jobs, and return the ids that the same sync claims."""
        finished = [FinishedAttempt(ref=self.running.popitem()[0], outcome=completed()) for _ in range(count)]
        cpus = 4 - self.other_cpus - sum(needs.cpus or 0 for needs in self.running.values())
        memory_mb = 4096 - sum(needs.memory_mb or 0 for needs in self.running.values())
        reply = await self.sync(want=9, finished=finished, free_cpus=cpus, free_memory_mb=memory_mb)
        self.running |= {job.ref: reply.specs[job.spec].requirements for job in reply.claimed}
        return [job.ref.job_id for job in reply.claimed]


def sized(limits=(), **needs):
    return make_spec(requirements=JobRequirements(isolation=Isolation.MINIMAL, **needs), limits=limits)


SMALL = sized(cpus=1)
LARGE = sized(cpus=4)


async def fill(plane, name="a", spec=SMALL):
    """Return a worker that is full of small jobs, with more of them waiting."""
    await submit(plane, 20, spec=spec)
    host = Host(plane, f"session_{name}")
    await host.register()
    assert len(await host.end()) == 4
    return host


async def why(plane, job_id):
    view = await plane.queries.why(NAMESPACE, job_id)
    return "\n".join(f"{reason.text}: {reason.unblock}" for reason in view.reasons)


@pytest.mark.parametrize(("small", "large"), [(SMALL, LARGE), (sized(memory_mb=1024), sized(memory_mb=4096))])
async def test_large_job_starts(plane, small, large):
    host = await fill(plane, spec=small)
    ids = await submit(plane, spec=large, priority=2)
    assert [await host.end(1) for _ in range(4)] == [[], [], [], ids]
    assert len(await host.end(1)) == 4


async def test_one_level_may_overtake(plane):
    host = await fill(plane)
    await submit(plane, spec=LARGE, priority=1)
    assert await host.end(1)


@pytest.mark.parametrize(("spec", "priority"), [(make_spec(), 0), (sized(memory_mb=64), 0), (SMALL, 9)])
async def test_other_jobs_start(plane, spec, priority):
    host = await fill(plane)
    await submit(plane, spec=LARGE, priority=9)
    ids = await submit(plane, spec=spec, priority=priority)
    assert await host.end(1) == ids


async def test_one_worker_reserves(plane):
    first = await fill(plane)
    second = await fill(plane, "b")
    await submit(plane, spec=LARGE, priority=9)
    assert not await first.end(1)
    assert await second.end(1)
    await plane.workers.cordon(NAMESPACE, first.session)
    assert not await second.end(1)


async def test_capacity_of_others_is_not_awaited(plane):
    host = await fill(plane)
    await submit(plane, spec=LARGE, priority=9)
    host.other_cpus = 1
    assert await host.end(2)


async def test_no_reservation_behind_a_limit(plane):
    host = await fill(plane)
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    limits = (Limit("api"),)
    await submit(plane, spec=sized(limits, cpus=1), priority=9)
    assert await host.end(1)
    await submit(plane, spec=sized(limits, cpus=4), priority=9)
    host.running = dict(reversed(host.running.items()))
    assert await host.end(1)
    host.running = dict(reversed(host.running.items()))
    await host.finish(host.running.popitem()[0])
    assert not await host.end()


async def test_no_reservation_beyond_the_quota(plane):
    host = await fill(plane)
    await submit(plane, spec=sized(cpus=4, memory_mb=4096), priority=9)
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(memory_mb=4000))
    assert await host.end(2) + await host.end()


@pytest.mark.parametrize("other_cpus", [0, -4], ids=["full worker", "larger worker"])
async def test_large_job_starts_within_a_quota(plane, other_cpus):
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(cpus=4))
    host = await fill(plane)
    host.other_cpus = other_cpus
    ids = await submit(plane, spec=LARGE, priority=9)
    assert [await host.end(1) + await host.end() for _ in range(4)] == [[], [], [], ids]


async def test_quota_on_other_workers_is_not_awaited(plane):
    host = await fill(plane)
    await fill(plane, "b")
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(cpus=7))
    await submit(plane, spec=LARGE, priority=9)
    assert await host.end(2) + await host.end()


def keyed(key, cpus):
    return sized((Limit("api", key),), cpus=cpus)


@pytest.fixture
async def keyed_host(plane, worker):
    """A full worker, while another one holds all places of the key ``busy``."""
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=4))
    await submit(plane, 4, spec=keyed("busy", 1))
    await worker.claim(4)
    return await fill(plane, "b", keyed("small", 1))


async def test_a_full_key_does_not_let_other_keys_overtake(plane, keyed_host):
    await submit(plane, spec=keyed("busy", 1), priority=9)
    ids = await submit(plane, spec=LARGE, priority=9)
    assert [await keyed_host.end(1) + await keyed_host.end() for _ in range(4)] == [[], [], [], ids]


async def test_no_reservation_for_a_full_key(plane, keyed_host):
    await submit(plane, spec=keyed("busy", 4), priority=9)
    await submit(plane, spec=keyed("free", 4))
    assert await keyed_host.end(1) + await keyed_host.end()
    (large,) = await submit(plane, spec=keyed("free", 4), priority=5)
    assert not await keyed_host.end(1) + await keyed_host.end()
    assert "is holding back" in await why(plane, large)


async def test_descendants_are_exempt(plane, clock):
    host = await fill(plane)
    await submit(plane, spec=LARGE, priority=9)
    clock.advance(1)
    child = await bear(plane, host, next(iter(host.running)))
    assert await host.end(2) == [child]
    assert not await host.end()


@pytest.mark.parametrize("is_limited", [False, True])
async def test_known_waits_are_exempt(plane, is_limited):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=9))
    host = await fill(plane, spec=sized((Limit("api", "a"),), cpus=1) if is_limited else SMALL)
    await submit(plane, spec=LARGE, priority=9)
    ids = await submit(plane, spec=sized((Limit("api", "b"),), cpus=1) if is_limited else SMALL)
    assert not await host.end(2)
    with plane.workers._core.waiters.track(NAMESPACE, next(iter(host.running)).job_id, ids):
        assert await host.end() == ids


@pytest.mark.parametrize("kind", ["map", "stream"])
async def test_awaited_maps_and_streams_are_exempt(plane, kind):
    host = await fill(plane)
    await submit(plane, spec=LARGE, priority=9)
    batch = await plane.batches.open_batch(NAMESPACE, OpenBatchRequest(name="map", identity="0" * 64, total=1))
    request = SubmitRequest(spec=SMALL, jobs=[NewJob()], batch=batch.id, first_index=0)
    submitted = await plane.submissions.submit(NAMESPACE, request)
    assert not await host.end(2)
    waiter = next(iter(host.running)).job_id
    if kind == "map":
        waiting = plane.queries.batch_results(NAMESPACE, batch.id, wait=60, waiter=waiter)
    else:
        waiting = plane.streams.read(plane.queries, NAMESPACE, submitted.ids[0], wait=60, waiter=waiter)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(waiting)
        await until_async(lambda: plane.workers._core.waiters.list_awaited(NAMESPACE))
        assert await host.end() == submitted.ids
        assert not await host.end(1)


async def test_lapse_and_renewal(plane, clock):
    host = await fill(plane)
    (large,) = await submit(plane, spec=LARGE, priority=9)
    assert not await host.end(1)
    clock.advance(299)
    assert not await host.end(1)
    clock.advance(1)
    assert len(await host.end()) == 2
    assert next(iter(host.running)).job_id in (await why(plane, large)).partition("lapsed")[2]
    clock.advance(301)
    assert len(await host.end(2)) == 2
    assert not await host.end(3)
    assert await host.end(1) == [large]


async def test_another_job_does_not_extend_the_time(plane, clock):
    host = await fill(plane)
    for priority in (8, 9):
        await submit(plane, spec=LARGE, priority=priority)
        assert not await host.end(1)
        clock.advance(150)
    assert await host.end()


async def test_why_explains_both_sides(plane):
    host = await fill(plane)
    (small,) = await submit(plane, spec=SMALL, priority=1)
    (large,) = await submit(plane, spec=LARGE, priority=9)
    await host.end(1)
    assert "worker-session_a is holding back smaller jobs" in await why(plane, large)
    (reason,) = (await why(plane, small)).splitlines()
    assert f"for job {large}" in reason
    await plane.commands.cancel_job(NAMESPACE, large)
    assert large not in await why(plane, small)
    assert await host.end()


async def test_rows_end_with_the_session(plane):
    host = await fill(plane)
    await submit(plane, spec=LARGE, priority=9)
    await host.end(1)
    rows = Statement("rows", "SELECT 1 FROM reservations")
    assert await plane.database.read(rows, {})
    await plane.database.write(Statement("prune", "DELETE FROM sessions"), {})
    assert not await plane.database.read(rows, {})


async def test_why_names_the_backlog_of_another_queue(plane, worker, clock):
    await submit(plane, 30, spec=make_spec(queue="bulk"))
    await worker.claim(4)
    clock.advance(1)
    (late,) = await submit(plane)
    (urgent,) = await submit(plane, priority=9)
    assert "queue 'bulk', which has 26 jobs ahead of it" in await why(plane, late)
    assert "blixard queue set bulk --concurrency N" in await why(plane, late)
    assert "bulk" not in await why(plane, urgent)
