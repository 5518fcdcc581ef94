"""Unique keys, limits, quotas, deadlines and schedules, combined with jobs that wait or have children."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

import blixard
from blixard.domain.job import NewJob
from blixard.domain.job_limits import LimitRule, WhenOver
from blixard.domain.quota import Quota
from blixard.domain.rules.limits import MAX_LIMITS
from blixard.errors import Conflict, InvalidRequest, WaitTimedOut
from blixard.protocol.jobs import SubmitRequest
from tests.conformance.services.worker import NAMESPACE, make_spec, submit
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import bodies, broken, calls, echo, flow

pytestmark = cluster_in_release
job = blixard.current_job
any_job = pytest.mark.parametrize("workflow", [True, False])
any_policy = pytest.mark.parametrize("policy", [WhenOver.DROP_NEWEST, WhenOver.CANCEL_OLDEST])
LIMITED = {"limits": ["api"]}
REPLACE = {"unique_key": "order", "unique_policy": "replace"}


def charge_and_wait():
    job().step("charge", calls.append, job().id)
    job().wait_for("ship")


async def set_limit(rig, when_over=WhenOver.QUEUE, concurrency=1):
    await rig.plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=concurrency, when_over=when_over))


async def states(rig, *ids):
    return [(await rig.job(job_id)).state for job_id in ids]


async def drain_with_maintenance(rig):
    while await rig.step():
        await rig.maintain()


def fail_after(action):
    def body():
        action()
        raise RuntimeError

    return body


MIDWAY = {
    "waits for a signal": (charge_and_wait, {}),
    "ordinary job": (charge_and_wait, {"workflow": False}),
    "waits for a child": (lambda: echo.options(delay=60).submit(1).result(), {}),
    "retries a step": (fail_after(lambda: job().step("charge", int)), {"retries": 1}),
    "retries a child": (fail_after(lambda: echo.submit(1)), {"retries": 1}),
}


@pytest.mark.parametrize("case", MIDWAY)
async def test_replace_spares_a_job_that_is_midway(rig, case):
    body, options = MIDWAY[case]
    await rig.finish(await rig.start(body, "old", **REPLACE, **options))
    with pytest.raises(Conflict, match=r"job old holds the unique key .* already started[\s\S]*with `delay`"):
        await rig.start(body, "new", **REPLACE, **options)
    assert (await rig.job("old")).state == "pending"


async def test_replace_cancels_a_plain_job_that_awaits_a_retry(rig):
    await rig.finish(await rig.start(fail_after(int), "old", workflow=False, retries=1, **REPLACE))
    await rig.start(int, "new", **REPLACE)
    assert (await rig.job("old")).error.type == "Replaced"


@pytest.mark.parametrize("case", [*MIDWAY, "retries"])
async def test_cancel_oldest_cancels_a_waiting_job(rig, case):
    body, options = MIDWAY.get(case, (fail_after(int), {"workflow": False, "retries": 1}))
    await set_limit(rig, WhenOver.CANCEL_OLDEST)
    await rig.finish(await rig.start(body, "old", **LIMITED, **options))
    await rig.start(body, "new", **LIMITED, **options)
    assert await states(rig, "old", "new") == ["cancelled", "pending"]


async def test_a_changed_limit_cancels_the_oldest_waiting_job(rig):
    await set_limit(rig)
    for name in "abc":
        await rig.finish(await rig.start(charge_and_wait, name, **LIMITED))
    await set_limit(rig, WhenOver.CANCEL_OLDEST, concurrency=2)
    await rig.maintain()
    assert await states(rig, *"abc") == ["cancelled", "pending", "pending"]


async def test_a_job_that_is_not_due_displaces_nothing(rig):
    await set_limit(rig)
    await rig.start(int, "due", **LIMITED)
    await rig.start(int, "later", delay=60, **LIMITED)
    await set_limit(rig, WhenOver.CANCEL_OLDEST)
    await rig.maintain()
    assert await states(rig, "due", "later") == ["pending", "pending"]


@any_job
async def test_drop_newest_spares_a_resumed_job(rig, workflow):
    options = {"workflow": workflow, **LIMITED}
    await set_limit(rig, WhenOver.DROP_NEWEST)
    await rig.finish(await rig.start(charge_and_wait, "first", **options))
    await rig.start(charge_and_wait, "second", **options)
    running = await rig.claim()
    await rig.signal("first", "ship")
    await rig.start(charge_and_wait, "third", **options)
    assert await rig.plane.limits.list_classes_over_limit() == []
    assert await rig.claim() is None
    await rig.report(await rig.execute(running))
    await rig.drain()
    assert await states(rig, "first", "second", "third") == ["completed", "pending", "cancelled"]


@any_job
@any_policy
async def test_inheriting_children_queue(rig, policy, workflow):
    await set_limit(rig, policy)
    parent = await rig.start(lambda: [job().submit(echo, n) for n in range(3)], workflow=workflow, **LIMITED)
    await rig.step()
    await rig.maintain()
    child = await rig.claim()
    assert await rig.claim() is None
    await rig.report(await rig.execute(child))
    await drain_with_maintenance(rig)
    assert (await states(rig, parent), calls) == (["completed"], [0, 1, 2])


@pytest.mark.parametrize(("policy", "expected"), [(WhenOver.DROP_NEWEST, [0, 1]), (WhenOver.CANCEL_OLDEST, ["new"])])
async def test_a_new_job_competes_with_queued_children(rig, policy, expected):
    await set_limit(rig, policy)
    await rig.start(lambda: [job().submit(echo, n) for n in range(2)], workflow=False, **LIMITED)
    await rig.step()
    await rig.run(lambda: calls.append("new"), workflow=False, **LIMITED)
    assert calls == expected


@any_policy
async def test_a_nested_workflow_does_not_compete_with_its_family(rig, policy):
    await make_old(rig)  # A later run is refused such a limit.
    await set_limit(rig, policy)
    bodies["nested"] = lambda: echo.options(**LIMITED).submit(1).result()
    root = await rig.start(lambda: flow.options(**LIMITED).submit("nested").result(), **LIMITED)
    await drain_with_maintenance(rig)
    assert value_of(await rig.job(root)) == 1


@any_policy
async def test_strict_limits_spare_cleanup_jobs(rig, policy):
    await set_limit(rig, policy)
    await rig.run(lambda: [echo.options(cleanup=True, **LIMITED).submit(n) for n in range(2)])
    assert calls == [0, 1]


async def test_children_of_other_runs_ignore_a_held_place(rig):
    await set_limit(rig)
    await rig.finish(await rig.start(lambda: echo.options(delay=60).submit("slow").result(), "holder", **LIMITED))
    assert await rig.result(lambda: echo.options(**LIMITED).submit("other").result()) == "other"


async def test_a_concurrency_limit_on_a_nested_workflow_is_refused(rig):
    await set_limit(rig)
    bodies["nested"] = lambda: calls.append("nested")
    root = await rig.run(lambda: flow.options(**LIMITED).submit("nested"), retries=1)
    assert (root.state, root.error.type, calls) == ("failed", "UnsafeRun", [])
    assert "'api' cannot count the nested workflow flow.flow" in root.error.message


async def test_a_nested_workflow_may_have_a_rate_limit(rig):
    await rig.plane.limits.set(NAMESPACE, "api", LimitRule(rate="9/s"))
    bodies["nested"] = int
    assert await rig.result(lambda: flow.options(**LIMITED).submit("nested").result()) == 0


async def test_a_limit_on_a_nested_workflow_of_an_old_run_warns(rig):
    await set_limit(rig)
    await make_old(rig)
    bodies["nested"] = int
    root = await rig.run(lambda: [flow.options(**LIMITED).submit("nested") for _ in range(3)])
    (warning,) = (await rig.detail(root.id)).warnings
    assert root.state == "completed"
    assert "'api' cannot count the nested workflow flow.flow" in warning


@any_job
async def test_a_child_inherits_the_priority(rig, workflow):
    child = await rig.result(lambda: job().submit(echo, 1), priority=144, workflow=workflow)
    assert (await rig.job(child)).priority == 144


@pytest.mark.parametrize("way", ["call", "map", "inherit"])
async def test_a_child_runs_without_a_removed_limit(rig, way):
    def body():
        job().wait_for("go")
        child = echo.options(**LIMITED)
        submits = {
            "call": child.submit,
            "map": lambda n: list(child.map([n])),
            "inherit": lambda n: job().submit(echo, n),
        }
        submits[way](1)

    await set_limit(rig)
    waiting = await rig.run(body, **LIMITED)
    await rig.plane.limits.remove(NAMESPACE, "api")
    await rig.signal(waiting.id, "go")
    assert ((await rig.finish(waiting.id)).state, calls) == ("completed", [1])
    with pytest.raises(InvalidRequest, match="limit 'api' not found"):
        await rig.start(body, **LIMITED)


async def test_a_child_with_a_misspelled_limit_is_rejected(rig):
    assert "'apy' not found" in (await rig.run(lambda: echo.options(limits=["apy"]).submit(1))).error.message


@pytest.mark.release
async def test_removed_limits_are_bounded(rig):
    for number in [0, *range(MAX_LIMITS + 1)]:
        await rig.plane.limits.set(NAMESPACE, f"limit-{number}", LimitRule(concurrency=1))
        await rig.plane.limits.remove(NAMESPACE, f"limit-{number}")
    assert await rig.count("removed_limits") == MAX_LIMITS


async def test_a_removed_namespace_leaves_no_removed_limits(rig):
    await rig.plane.namespaces.add(NAMESPACE, "other")
    await rig.plane.limits.set("other", "api", LimitRule(concurrency=1))
    await rig.plane._core.repositories.namespaces.delete("other")
    assert await rig.count("removed_limits") == 0


SUBMISSIONS = {
    "calls": lambda: [echo.submit(n) for n in range(5)],
    "inheriting": lambda: [job().submit(echo, n) for n in range(5)],
    "map": lambda: list(echo.map(range(5))),
}


@pytest.mark.parametrize("quota", [Quota(waiting=2), Quota(submissions="2/m")])
@pytest.mark.parametrize("way", SUBMISSIONS)
async def test_a_workflow_waits_for_a_quota(both, way, quota):
    await submit(both.plane, 2, spec=make_spec(queue="other"), delay=1e6)
    root = await both.start(SUBMISSIONS[way], wait_for_quota=True)
    await both.plane.quotas.set(NAMESPACE, NAMESPACE, quota)
    assert (await both.finish(root)).state == "pending"
    assert "wait for the quota" in (await both.detail(root)).warnings[0]
    if quota.waiting:
        await both.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(waiting=4))
    for _ in range(4):
        await both.advance(root, 60)
    assert (await states(both, root), calls) == (["completed"], list(range(5)))


@pytest.mark.parametrize("way", ["calls", "inheriting"])
async def test_a_quota_rejects_children_by_default(rig, way):
    await rig.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(waiting=2))
    error = (await rig.run(SUBMISSIONS[way])).error
    assert (error.type, "wait_for_quota=True" in error.hint) == ("QuotaExceeded", True)


async def test_a_workflow_notices_a_removed_quota(both):
    root = await both.start(lambda: (echo.submit(1).result(), echo.submit(2), job().sleep(600)), wait_for_quota=True)
    await both.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(submissions="1/h"))
    await both.finish(root)
    for _ in range(2):
        assert "the quota 'submissions'" in (await both.plane.queries.why(NAMESPACE, root)).summary
        await both.advance(root, 120)
    await both.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(submissions="0"))
    await both.advance(root, 120)
    assert calls == [1, 2]
    assert "sleeping" in (await both.plane.queries.why(NAMESPACE, root)).summary


async def test_a_map_waits_in_place_for_a_rate(rig, monkeypatch):
    monkeypatch.setattr("blixard.sdk.replay.children.time", SimpleNamespace(sleep=rig.clock.advance))
    root = await rig.start(lambda: list(echo.map(range(5))))
    await rig.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(submissions="2/m"))
    await rig.step()
    assert len(await rig.named()) == 5
    assert value_of(await rig.finish(root)) == list(range(5))


async def test_a_group_that_never_fits_is_rejected(rig):
    await rig.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(waiting=2))
    failed = await rig.run(lambda: blixard.group(map(echo.call, range(3))).submit(), wait_for_quota=True)
    assert failed.error.type == "QuotaExceeded"


def accept():
    return job().wait_for("accept", timeout=10)


@any_job
@pytest.mark.parametrize(("sent_after", "expected"), [(9, "yes"), (14, ["late", "yes"])])
async def test_a_late_signal_stays_for_the_next_wait(rig, workflow, sent_after, expected):
    def body():
        try:
            return accept()
        except WaitTimedOut:
            return "late", accept()

    waiting = await rig.run(body, workflow=workflow)
    await rig.plane.limits.pause(NAMESPACE, "default")
    await rig.advance(waiting.id, sent_after)
    await rig.signal(waiting.id, "accept", "yes")
    await rig.plane.limits.resume(NAMESPACE, "default")
    assert value_of(await rig.advance(waiting.id, 60)) == expected


def report_timeout():
    try:
        return accept()
    except WaitTimedOut as timeout:
        job().step("report", echo, "reported")
        raise RuntimeError from timeout


async def accept_beside_a_child():
    waiting = asyncio.create_task(job().wait_for_any_async("accept", timeout=10))
    await echo.submit("other").result_async()
    await job().step_async("other", asyncio.sleep, 0)
    return (await waiting)[1]


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize(
    ("body", "workflow"), [(accept, False), (accept, True), (report_timeout, True), (accept_beside_a_child, True)]
)
async def test_a_retry_waits_again(rig, body, workflow, retries):
    waiting = await rig.run(body, workflow=workflow, retries=retries)
    assert (await rig.advance(waiting.id, 11)).metadata.failures == 1
    retried = await (rig.advance(waiting.id, 2) if retries else rig.retry(waiting.id))
    assert (retried.state, retried.outcome) == ("pending", "suspended")
    await rig.signal(waiting.id, "accept", "yes")
    assert value_of(await rig.finish(waiting.id)) == "yes"
    assert len(calls) == len(set(calls))


@any_job
async def test_a_retry_keeps_a_handled_timeout(rig, workflow):
    def body():
        with contextlib.suppress(WaitTimedOut):
            return accept()
        return job().step("escalate", echo, "escalated")

    broken.add("escalated")
    waiting = await rig.run(body, workflow=workflow)
    assert (await rig.advance(waiting.id, 11)).state == "failed"
    broken.clear()
    assert value_of(await rig.retry(waiting.id)) == "escalated"


async def test_expiry_names_the_dependencies(rig):
    await rig.start(int, "slow", delay=23)
    expired = await rig.advance(await rig.start(int, after=["slow"], expires=20), 21)
    assert "waiting for its dependencies" in expired.error.hint


async def test_run_at_beyond_the_total_timeout_is_refused(rig):
    spec, now = make_spec(total_timeout=3), rig.clock.now()
    await rig.plane.submissions.submit(NAMESPACE, SubmitRequest(spec=spec, jobs=[NewJob(run_at=now + 2 * 10**6)]))
    with pytest.raises(InvalidRequest, match="ends before run_at"):
        await rig.plane.submissions.submit(NAMESPACE, SubmitRequest(spec=spec, jobs=[NewJob(run_at=now + 4 * 10**6)]))


async def test_an_unconsumed_signal_warns(rig):
    waiting = await rig.run(lambda: echo.options(delay=60).submit(1))
    await rig.signal(waiting.id, "stop")
    assert not (await rig.detail(waiting.id)).warnings
    await rig.advance(waiting.id, 61)
    assert (await rig.detail(waiting.id)).warnings == ["the job completed without consuming 1 signal: 'stop'"]
