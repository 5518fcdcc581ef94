"""Limits and schedules apply to a workflow's whole run, and never starve its children."""

from unittest.mock import AsyncMock

import pytest

import blixard
from blixard.core.services.jobs.dependency_resolver import DependencyResolver
from blixard.core.services.views import to_datetime
from blixard.core.storage.database import Statement
from blixard.domain.job import NewJob
from blixard.domain.job_limits import LimitRule, WhenOver
from blixard.domain.quota import Quota
from blixard.domain.requirements import JobRequirements
from blixard.domain.schedule import OverlapPolicy, Schedule, Timing
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.schedules import BackfillRequest, PutScheduleRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec
from tests.conformance.services.workflows.conftest import cluster_in_release
from tests.conformance.services.workflows.jobs import bodies, broken, calls, echo, flow, listen

LIMITED = {"limits": ["api"]}


def two_waits(**options):
    def body():
        for step in "12":
            echo.options(**options).submit(blixard.current_job().id + step).result()

    return body


async def set_limit(rig, **rule):
    await rig.plane.limits.set(NAMESPACE, "api", LimitRule(**rule))


async def reasons(rig, job_id):
    return " ".join(reason.text for reason in (await rig.plane.queries.why(NAMESPACE, job_id)).reasons)


@pytest.mark.parametrize("child", [{}, LIMITED])
@cluster_in_release
async def test_runs_do_not_overlap(rig, child):
    await set_limit(rig, concurrency=1)
    await rig.start(two_waits(**child), "a", **LIMITED)
    await rig.step()
    await rig.start(two_waits(**child), "b", priority=9, **LIMITED)
    assert "1 are running: a (waiting for its children)" in await reasons(rig, "b")
    assert "at a time" not in await reasons(rig, "a")
    await rig.drain()
    assert calls == ["a1", "a2", "b1", "b2"]


@cluster_in_release
async def test_a_run_keeps_its_place_until_it_is_woken(rig, monkeypatch):
    await set_limit(rig, concurrency=1)
    monkeypatch.setattr(DependencyResolver, "resolve", AsyncMock())
    for name in "ab":
        await rig.finish(await rig.start(two_waits(), name, **LIMITED))
    assert calls == ["a1"]


async def test_demand_counts_children_but_not_held_runs(rig):
    await set_limit(rig, concurrency=1)
    await rig.start(two_waits(**LIMITED), "a", **LIMITED)
    await rig.step()
    await rig.start(two_waits(), "b", queue="other", **LIMITED)
    assert await rig.plane.demand.by_queue(NAMESPACE) == {"default": 1, "other": 0}


async def test_one_claim_takes_children_but_only_the_free_places(rig):
    await set_limit(rig, concurrency=3)
    await rig.start(lambda: echo.options(**LIMITED).map(range(5)), "run", **LIMITED)
    await rig.step()
    for name in "abc":  # These are in the placement class of the children, and ahead of them.
        await rig.start(None, name, workflow=False, priority=9, **LIMITED)
    worker = ScriptedWorker(rig.plane)
    await worker.register()
    claimed = [job.ref.job_id for want in (3, 9, 9) for job in await worker.claim(want=want)]
    assert claimed == ["a", "b", (await rig.named())[0].id]


@cluster_in_release
async def test_a_sleeping_run_gives_up_its_place(rig):
    def body():
        job = blixard.current_job()
        echo.options(delay=100 if job.id == "b" else 0).submit(job.id).result()
        job.sleep(10)

    await set_limit(rig, concurrency=1)
    for name in "ab":
        await rig.finish(await rig.start(body, name, **LIMITED))
    for state in ("pending", "completed"):
        rig.clock.advance(60)
        await rig.maintain()
        assert (await rig.finish("a")).state == state


@pytest.mark.parametrize("child", [{}, LIMITED])
@pytest.mark.parametrize(("policy", "winner"), [(WhenOver.DROP_NEWEST, "a"), (WhenOver.CANCEL_OLDEST, "b")])
@cluster_in_release
async def test_strict_limits_count_suspended_runs(rig, child, policy, winner):
    await set_limit(rig, concurrency=1, when_over=policy)
    await rig.start(two_waits(**child), "a", **LIMITED)
    await rig.step()
    await rig.start(two_waits(**child), "b", **LIMITED)
    while await rig.step():
        await rig.maintain()
    assert calls == [f"{winner}1", f"{winner}2"]
    assert sorted(await rig.states("flow")) == ["cancelled", "completed"]


@pytest.mark.parametrize("burst", [1, 3])
@cluster_in_release
async def test_a_run_takes_one_token(rig, burst):
    await set_limit(rig, rate="1/h", burst=burst)
    for _ in range(burst + 2):
        await rig.run(two_waits(), **LIMITED)
    assert await rig.states("flow") == ["completed"] * burst + ["pending"] * 2
    rig.clock.advance(3600)
    await rig.drain()
    assert await rig.states("flow") == ["completed"] * (burst + 1) + ["pending"]


@cluster_in_release
async def test_a_backfill_runs_one_tick_at_a_time(rig):
    spec, job = rig.prepare(two_waits())
    schedule = Schedule(spec=spec, timing=Timing(cron="0 * * * *"), job=job, overlap=OverlapPolicy.SKIP)
    await rig.plane.schedules.put(NAMESPACE, "hourly", PutScheduleRequest(schedule=schedule))
    now = rig.clock.now() - 1
    for hours, created in ((1, 1), (4, 3), (4, 0)):
        request = BackfillRequest(since=to_datetime(now - hours * 3600 * 10**6), until=to_datetime(now))
        reply = await rig.plane.schedules.backfill(NAMESPACE, "hourly", request)
        assert reply.created == created
    broken.add(f"{reply.ids[0]}2")
    await rig.drain()
    assert calls == [reply.ids[index] + step for index in (3, 0, 1, 2) for step in "12"]


TEXT = "x" * 9000
STORED = {
    "journal": lambda job: [job.step(str(number), int) for number in range(80)],
    "steps": lambda job: job.step("a", str, TEXT),
    "step_errors": lambda job: job.step("a", {}.pop, TEXT),
    "job_signals": lambda _: listen.options(delay=1, total_timeout=60).submit().signal("other", TEXT),
    "stream_entries": lambda _: flow.options(workflow=False).submit("stream"),
}


@pytest.mark.parametrize("table", STORED)
@cluster_in_release
async def test_durable_state_counts_as_storage_until_it_is_pruned(rig, table):
    core = rig.plane._core
    bodies["stream"] = lambda: (text for text in [TEXT])
    await rig.advance((await rig.run(lambda: bool(STORED[table](blixard.current_job())))).id, 100)
    assert (await core.repositories.quotas.job_bytes(NAMESPACE, "", 100))[0] > len(TEXT)
    rig.clock.advance(400 * 86_400)
    for _ in range(2):
        await rig.plane.maintenance.prune_now(unused=False)
    assert not await core.database.read(Statement("rows", f"SELECT 1 FROM {table}"))


@cluster_in_release
async def test_class_cap_exempts_children(rig):
    rig.plane._core.placement._max_classes = 1
    assert await rig.result(lambda: echo.submit(1).result()) == 1


@pytest.mark.parametrize("table", STORED)
@cluster_in_release
async def test_durable_state_is_not_charged_to_other_namespaces(rig, table):
    quotas = rig.plane._core.repositories.quotas
    await rig.plane.namespaces.add(NAMESPACE, "other")
    spec = make_spec(requirements=JobRequirements())
    await rig.plane.submissions.submit("other", SubmitRequest(spec=spec, jobs=[NewJob()]))
    before = await quotas.job_bytes("other", "", 100)
    bodies["stream"] = lambda: (text for text in [TEXT])
    await rig.run(lambda: bool(STORED[table](blixard.current_job())))
    assert await rig.count(table)
    assert await quotas.job_bytes("other", "", 100) == before


@cluster_in_release
async def test_no_claim_is_planned_for_children_of_a_full_limit(rig, worker):
    await set_limit(rig, concurrency=1)
    await rig.start(lambda: echo.options(**LIMITED).map(range(2)))
    await rig.step()
    await worker.claim_one()
    plan = await rig.plane.workers._planner.plan(NAMESPACE, worker.offer, worker.request(want=1))
    assert not plan.picks


@cluster_in_release
async def test_a_workflow_does_not_wait_for_the_storage_quota(rig):
    job_id = await rig.start(lambda: echo.submit("x" * 50_000).result(), wait_for_quota=True)
    await rig.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(storage_mb=1))
    await rig.plane._core.repositories.quotas.record_storage(NAMESPACE, 2 * 2**20)
    assert (await rig.finish(job_id)).error.type == "QuotaExceeded"
