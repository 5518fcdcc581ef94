"""Waits for several signals, and races between signals, timers and children."""

import asyncio

import pytest

import blixard
from blixard.core.services.jobs import steps as step_service
from blixard.errors import LimitExceeded
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import bodies, echo

pytestmark = cluster_in_release
job = blixard.current_job
any_job = pytest.mark.parametrize("workflow", [True, False])


async def send(rig, job_id, names):
    for number, name in enumerate(names):
        await rig.signal(job_id, name, number)
    return await rig.finish(job_id)


@any_job
async def test_oldest_signal_first(rig, workflow):
    waiting = await rig.run(lambda: [job().wait_for_any("a", "b") for _ in range(3)], workflow=workflow)
    assert "'a' or 'b'" in (await rig.plane.queries.why(NAMESPACE, waiting.id)).reasons[0].text
    await send(rig, waiting.id, "bca")
    assert value_of(await send(rig, waiting.id, "b")) == [["b", 0], ["a", 2], ["b", 0]]


@pytest.mark.parametrize("method", ["wait_for_any", "wait_for_any_async"])
async def test_timeout(rig, method):
    waiting = await rig.run(lambda: getattr(job(), method)("a" * 128, "b" * 128, timeout=5))
    assert (await rig.advance(waiting.id, 6)).error.type == "WaitTimedOut"


async def test_async_wait_inside_a_step(rig):
    async def ask():
        return await job().wait_for_any_async("a")

    async def body():
        first = await job().step_async("ask", ask)
        return list(first), await ask()

    waiting = await rig.run(body)
    await rig.signal(waiting.id, "a", "inside")
    assert (await rig.finish(waiting.id)).state == "pending"
    await rig.signal(waiting.id, "a", "outside")
    assert value_of(await rig.finish(waiting.id)) == [["a", "inside"], ["a", "outside"]]


async def test_cancelled_wait_keeps_its_signal(both):
    async def body():
        tasks = [asyncio.create_task(job().wait_for_any_async(name)) for name in "ab"]
        (first,), (other,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        other.cancel()
        await echo.submit(1).result_async()
        return first.result(), await job().wait_for_any_async("a", "b")

    assert value_of(await send(both, (await both.run(body)).id, "ba")) == [["b", 0], ["a", 1]]


@pytest.mark.parametrize(("sent_after", "expected"), [(10, "a"), (90, "late")])
async def test_signal_races_a_timer(rig, sent_after, expected):
    async def body():
        try:
            return await asyncio.wait_for(job().wait_for_any_async("a"), 60)
        except TimeoutError:
            return "late", job().wait_for("a")

    waiting = await rig.run(body)
    rig.clock.advance(sent_after)
    await rig.signal(waiting.id, "a", 7)
    assert value_of(await rig.advance(waiting.id, 100)) == [expected, 7]


async def test_new_code_adds_a_signal(rig):
    job_id = await rig.start(lambda: [job().wait_for("a"), job().wait_for_any("a", "b"), job().wait_for_any("a", "b")])
    await send(rig, job_id, "ab")
    await rig.plane.commands.cancel_job(NAMESPACE, job_id)
    bodies["main"] = lambda: [job().wait_for_any("a", "c") for _ in range(4)]
    assert "received the signal 'b'" in (await rig.retry(job_id, new_code=True)).error.message
    bodies["main"] = lambda: [job().wait_for_any("a", "b", "c")[0] for _ in range(4)]
    await rig.retry(job_id, new_code=True)
    await send(rig, job_id, "c")
    assert value_of(await send(rig, job_id, "a")) == list("abca")


async def test_only_unconsumed_signals_count(rig, monkeypatch):
    monkeypatch.setattr(step_service, "MAX_SIGNALS", 2)
    job_id = await rig.start(lambda: [job().wait_for("a") for _ in range(4)])
    has_signal = rig.plane.steps._steps.has_signal

    async def consume_first(*args):
        await rig.drain()
        return await has_signal(*args)

    monkeypatch.setattr(rig.plane.steps._steps, "has_signal", consume_first)
    with pytest.raises(LimitExceeded, match="MAX_SIGNALS"):
        await send(rig, job_id, "aaa")
    assert value_of(await send(rig, job_id, "aa")) == [0, 1, 0, 1]


async def test_wait_in_a_thread_is_refused(rig):
    assert "wait_for_any" in (await rig.run(lambda: asyncio.to_thread(job().wait_for, "a"))).error.hint
    await make_old(rig)
    job_id = await rig.start(lambda: asyncio.to_thread(job().wait_for, "a"))
    value_of(await send(rig, job_id, "a"))
    assert "wait_for_any" in (await rig.detail(job_id)).warnings[0]
