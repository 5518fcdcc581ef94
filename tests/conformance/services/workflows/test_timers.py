"""A workflow's timers keep their identity and agree with its loop's clock."""

import asyncio
import contextlib
import time

import pytest

import blixard
from blixard.sdk.replay import scheduler
from tests.conformance.services.workflows.conftest import value_of
from tests.conformance.services.workflows.jobs import calls, echo, listen

pytestmark = pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)


async def test_skipped_sleep_does_not_expire_a_timeout(rig):
    async def body():
        if not calls:
            await asyncio.sleep(0.01)
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(echo.submit(1).result_async(), 600)

    assert await rig.result(body) == 1


async def test_skipped_sleep_does_not_end_another(rig):
    async def body():
        if not calls:
            await asyncio.sleep(0.01)
        await echo.submit(1).result_async()
        await asyncio.sleep(600)

    sleeping = await rig.run(body)
    assert (sleeping.state, (await rig.advance(sleeping.id, 700)).state) == ("pending", "completed")


async def test_clock_reaches_the_deadline(rig):
    async def body():
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 600
        await asyncio.sleep(600)
        return loop.time() >= deadline

    assert value_of(await rig.advance((await rig.run(body)).id, 700)) is True


async def test_steps_keep_the_real_clock(rig):
    async def work():
        async with asyncio.timeout(300):
            return await asyncio.sleep(0.1, "done")

    async def body():
        sleep = asyncio.create_task(asyncio.sleep(600))
        await asyncio.sleep(2)
        return await asyncio.gather(blixard.current_job().step_async("work", work), sleep)

    assert value_of(await rig.advance((await rig.run(body)).id, 700)) == ["done", None]


@pytest.mark.parametrize("diverges", [False, True])
async def test_polling_a_thread(rig, monkeypatch, diverges):
    monkeypatch.setattr(scheduler, "DIVERGED_SECONDS", 0.0)
    monkeypatch.setattr(scheduler, "DIVERGED_IO_SECONDS", 0.3 if diverges else 30.0)

    async def body():
        task = asyncio.create_task(asyncio.to_thread(time.sleep, 0.1))
        while not task.done() or (diverges and calls):  # noqa: ASYNC110 -- the pattern under test
            await asyncio.sleep(0.02)
        return await echo.submit(1).result_async()

    ended = await rig.run(body)
    assert ended.error.type == "StepChanged" if diverges else value_of(ended) == 1


async def test_heartbeat_does_not_use_up_the_attempts(rig, monkeypatch):
    monkeypatch.setattr(scheduler, "MAX_ATTEMPTS", 2)

    async def body():
        task = asyncio.create_task(listen.submit().result_async())
        while not task.done():  # noqa: ASYNC110 -- the pattern under test
            await asyncio.sleep(1)

    waiting = await rig.run(body)
    for _ in range(20):
        waiting = await rig.advance(waiting.id, 2)
    assert waiting.state == "pending"
    assert 2 < rig.job_calls["workflow_begin"] < 12


async def test_loop_needs_no_policy(rig, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(asyncio, "get_event_loop_policy", raising=False)
        patch.delattr(asyncio.events, "get_event_loop_policy", raising=False)
        patch.setattr(asyncio.events, "set_event_loop", lambda _: None)
        sleeping = await rig.run(lambda: asyncio.sleep(600, "done"))
        assert value_of(await rig.advance(sleeping.id, 700)) == "done"
