"""When a workflow may keep its slot, and what it stores meanwhile."""

import asyncio
import threading
import time
from unittest import mock

import pytest

from blixard import current_job
from blixard.domain.job_io.workflow_call import WorkflowCall
from blixard.sdk.replay.scheduler import WorkflowScheduler
from tests.conformance.services.workflows.jobs import echo
from tests.waiting import PATIENCE

pytestmark = pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)


@pytest.mark.parametrize("obstacle", ["_stay_until", "running_steps"])
async def test_a_late_or_busy_workflow_does_not_wait_in_a_poll(rig, monkeypatch, obstacle):
    stays_next = WorkflowScheduler._stays_next
    value = {"_stay_until": time.time() - 1, "running_steps": {"a": threading.current_thread()}}[obstacle]
    answers = []

    def ask_as_on_a_worker(scheduler, lane):
        with mock.patch.object(scheduler.attempt, "host", None):
            unhindered = stays_next(scheduler, lane)
            with mock.patch.object(scheduler, obstacle, value):
                answers.append((unhindered, stays_next(scheduler, lane)))
        return False

    monkeypatch.setattr("blixard.sdk.replay.scheduler.is_process_wanted", lambda: False)
    monkeypatch.setattr(WorkflowScheduler, "is_concurrent", lambda _: False)
    monkeypatch.setattr(WorkflowScheduler, "_stays_next", ask_as_on_a_worker)
    assert await rig.result(lambda: echo.submit(1).result()) == 1
    assert answers[0] == (True, False)


async def test_a_timer_is_stored_while_a_step_runs(rig, monkeypatch):
    handle_call = rig.handle_call
    is_stored = threading.Event()

    async def watch(call, kind, payload):
        if kind == WorkflowCall.RECORD and b'"timer"' in payload:
            is_stored.set()
        return await handle_call(call, kind, payload)

    async def body():
        has_started = asyncio.Event()

        async def work():
            has_started.set()
            return await asyncio.to_thread(is_stored.wait, PATIENCE)

        step = asyncio.ensure_future(current_job().step_async("work", work))
        await has_started.wait()
        return await asyncio.wait_for(step, 3600)

    monkeypatch.setattr(rig, "handle_call", watch)
    assert await rig.result(body) is True
