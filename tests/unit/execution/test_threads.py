"""Threads that must not outlive their caller."""

from __future__ import annotations

import asyncio
import threading

import pytest

from blixard.system.threads import finish_in_thread


@pytest.mark.parametrize("cancellations", [1, 3])
async def test_a_cancelled_caller_waits_for_its_thread(cancellations):
    release = threading.Event()
    caller = asyncio.create_task(finish_in_thread(release.wait, 60))
    try:
        await asyncio.sleep(0)
        for _ in range(cancellations):
            caller.cancel()
            done, _ = await asyncio.wait([caller], timeout=0.02)
            assert not done
    finally:
        release.set()
    with pytest.raises(asyncio.CancelledError):
        await caller
