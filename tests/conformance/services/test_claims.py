"""The guards of the claim statements, and the state that claims keep."""

import asyncio
from collections import Counter
from unittest import mock

import pytest

from blixard.core.services.dispatch.workers import SESSION_CACHE_TTL
from blixard.core.storage.database import Statement
from blixard.domain.job_limits import Limit, LimitRule, Share
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_ATTEMPTS
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, set_attempt, submit

KINDS = {"plain": {}, "limited": {"limits": (Limit("api", "a"),)}, "shared": {"share": Share("a")}}


async def claim_names(worker, want):
    reply = await worker.sync(want=want)
    return Counter(reply.specs[job.spec].name for job in reply.claimed)


@pytest.mark.parametrize("guard", ["cordon", "pause", "repeated sync"])
@pytest.mark.parametrize("kind", KINDS)
async def test_guards_apply_after_planning(plane, worker, kind, guard):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=10))
    await submit(plane, 5, spec=make_spec(**KINDS[kind]))
    planner = plane.workers._planner
    request = worker.request(want=2)
    plan = await planner.plan(NAMESPACE, worker.offer, request)
    if guard == "cordon":
        await plane.workers.cordon(NAMESPACE, worker.session)
    elif guard == "pause":
        await plane.limits.pause(NAMESPACE, "default")
    else:
        first = await plane.workers.sync(NAMESPACE, request)
        assert (await plane.workers.sync(NAMESPACE, request)).claimed == first.claimed
    assert await planner.claim(request, "w", plan) == []
    await plane.workers.uncordon(NAMESPACE, worker.session)
    await plane.limits.resume(NAMESPACE, "default")
    assert len(await planner.claim(worker.request(want=2), "w", plan)) == 2


async def test_concurrent_claims_are_all_filled(plane):
    workers = [ScriptedWorker(plane, f"session_{number}") for number in range(40)]
    for worker in workers:
        await worker.register()
        await submit(plane, spec=make_spec(share=Share(worker.session)))
    claims = await asyncio.gather(*(worker.claim() for worker in workers))
    assert all(claims)


async def test_weights_hold_in_large_claims(plane, worker):
    await submit(plane, 500, spec=make_spec("heavy", share=Share("heavy", 100)))
    for number in range(50):
        await submit(plane, 5, spec=make_spec("light", share=Share(f"light{number}")))
    assert await claim_names(worker, 300) == {"heavy": 200, "light": 100}


async def test_sized_jobs_are_shared_fairly(plane, worker):
    needs = JobRequirements(isolation=Isolation.MINIMAL, cpus=2)
    for tenant in "ab":
        await submit(plane, 10, spec=make_spec(tenant, share=Share(tenant), requirements=needs))
    assert [await claim_names(worker, 10) for _ in range(2)] == [{"a": 2}, {"b": 2}]


async def test_sticky_job_behind_those_of_other_workers(plane, worker):
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    needs = [JobRequirements(isolation=Isolation.MINIMAL, sticky=f"k{number}") for number in range(41)]
    for each in needs:
        await submit(plane, spec=make_spec(requirements=each))
    await other.claim(40)
    await worker.claim_one()
    for each in needs:
        await submit(plane, spec=make_spec(each.sticky, requirements=each))
    assert await claim_names(worker, 2) == {"k40": 1}


async def test_key_with_a_token_but_no_place_is_not_planned(plane, worker, clock):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1, rate="1/s"))
    await submit(plane, 2, spec=make_spec(**KINDS["limited"]))
    await worker.claim_one()
    clock.advance(1)
    plan = await plane.workers._planner.plan(NAMESPACE, worker.offer, worker.request(want=1))
    assert not plan.picks


@pytest.mark.parametrize("change", ["time", "refund", "burst", "no rate", "removed"])
async def test_key_without_tokens_wakes(plane, worker, clock, change):
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="1/h"))
    await submit(plane, 3, spec=make_spec(**KINDS["limited"]))
    ref = await worker.claim_one()
    assert await worker.claim() == []
    plan = await plane.workers._planner.plan(NAMESPACE, worker.offer, worker.request(want=1))
    assert plan.next_at == clock.now() + 3600 * 10**6
    match change:
        case "time":
            clock.advance(3600)
        case "refund":
            await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
        case "burst":
            await plane.limits.set(NAMESPACE, "api", LimitRule(rate="1/h", burst=2))
        case "no rate":
            await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=2))
        case "removed":
            await plane.limits.remove(NAMESPACE, "api")
    await worker.claim_one()


async def test_new_limit_counts_running_jobs(plane, worker):
    await submit(plane, 5)
    await worker.claim(2)
    await plane.limits.set_queue(NAMESPACE, "default", LimitRule(concurrency=3))
    assert len(await worker.claim(5)) == 1


async def test_virtual_time_is_reset_before_it_overflows(plane, worker):
    await submit(plane, 30, spec=make_spec("a", share=Share("a", 0.001)))
    await plane._core.database.write(Statement(name="age", sql="UPDATE queues SET served = (1 << 53) - 5000000000"))
    await worker.claim(4)
    await submit(plane, 30, spec=make_spec("b", share=Share("b", 0.001)))
    await plane._core.placement.compact_claim_order()
    assert await claim_names(worker, 20) == {"a": 8, "b": 12}


async def test_dead_sessions_leave_the_cache(plane, worker, clock):
    crashed = ScriptedWorker(plane, "session_b")
    await crashed.register()
    await crashed.sync()
    clock.advance(SESSION_CACHE_TTL)
    await worker.sync()
    assert plane.workers._caches.keys() == {worker.session}


async def submit_with_key(plane, key, *, workflow=False, **job):
    await submit(plane, spec=make_spec(key, limits=(Limit("api", key),), workflow=workflow), **job)


async def test_workflow_passes_a_key_without_tokens(plane, worker):
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="1/h"))
    for key in "aab":
        await submit_with_key(plane, key, workflow=True)
    assert [await claim_names(worker, 1) for _ in range(3)] == [{"a": 1}, {"b": 1}, {}]


async def test_resumed_workflow_passes_a_key_without_tokens(plane, worker):
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="1/h"))
    await submit_with_key(plane, "spent", workflow=True)
    await worker.finish(await worker.claim_one())
    await submit_with_key(plane, "resumed", workflow=True)
    await worker.start(await worker.claim_one())
    await worker.sync(holding=[], seen=worker.number)  # A lost attempt resumes without a token.
    await submit_with_key(plane, "spent", workflow=True, priority=9)
    assert await claim_names(worker, 1) == {"resumed": 1}


async def test_claim_is_filled_past_full_keys(plane, worker):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    for key in "bcd":
        await submit_with_key(plane, key)
        await worker.claim_one()
    for key in "abcde":
        await submit_with_key(plane, key)
    assert await claim_names(worker, 2) == {"a": 1, "e": 1}


async def test_claim_is_filled_past_paused_jobs_of_the_same_age(plane, worker):
    for queue in ("default", "paused", "default"):
        await submit(plane, spec=make_spec(queue, queue=queue, share=Share("a")))
    await plane.limits.pause(NAMESPACE, "paused")
    assert await claim_names(worker, 2) == {"default": 2}


@pytest.mark.parametrize("kind", ["plain", "shared"])
async def test_attempts_are_limited(plane, worker, monkeypatch, kind):
    monkeypatch.setattr("blixard.core.storage.repositories.leases.MAX_ATTEMPTS", 2)
    await submit(plane, spec=make_spec(**KINDS[kind]))
    for _ in range(2):
        await worker.finish(await worker.claim_one(), Outcome(kind=OutcomeKind.RELEASED))
    assert await worker.claim() == []


@pytest.mark.parametrize(
    ("outcome", "message"),
    [(Outcome(kind=OutcomeKind.RELEASED), "(MAX_ATTEMPTS)"), (failed(), "no"), (failed(kind=OutcomeKind.LOST), "no")],
    ids=["released", "failed", "lost"],
)
async def test_last_attempt_ends_the_job(plane, worker, outcome, message):
    first, second = await submit(plane, 2, spec=make_spec(retry=RetryPolicy(retries=5, delay=0)))
    await set_attempt(plane, MAX_ATTEMPTS - 1)
    ref = await worker.claim_one()
    for _ in range(2):  # The report is idempotent.
        assert (await worker.finish(ref, outcome)).lost == []
    job = await plane.queries.job(NAMESPACE, first)
    assert job.state == "failed"
    assert job.error.message.endswith(message)
    assert (await worker.claim_one()).job_id == second


@pytest.mark.parametrize("kind", ["plain", "shared"])
async def test_pending_job_without_attempts_gets_one_more(plane, worker, kind):
    """Release 0.4 left such jobs, and a manual retry creates them."""
    (job_id,) = await submit(plane, spec=make_spec(**KINDS[kind]))
    await set_attempt(plane, MAX_ATTEMPTS)
    await worker.finish(await worker.claim_one(), Outcome(kind=OutcomeKind.RELEASED))
    assert await worker.claim() == []
    await plane.commands.retry_job(NAMESPACE, job_id)
    await worker.finish(await worker.claim_one())
    assert (await plane.queries.job(NAMESPACE, job_id)).state == "completed"


async def test_a_plain_plan_reads_no_quotas_and_no_avoidance(plane, worker):
    await submit(plane)
    with (
        mock.patch.object(plane._core.repositories.quotas, "list_states", side_effect=AssertionError),
        mock.patch.object(plane.workers._planner._avoidance, "find_withheld", side_effect=AssertionError),
    ):
        await worker.claim_one()
