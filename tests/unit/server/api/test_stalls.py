"""The metric of the event loop's longest stall."""

import asyncio

from blixard.server.api import stalls
from tests.support.live_api import live_api
from tests.waiting import until_async


async def test_a_stall_is_exported_until_it_leaves_the_window(tmp_path, monkeypatch):
    now = 0.0
    monkeypatch.setattr(stalls, "monotonic", lambda: now)
    monkeypatch.setattr(stalls, "SAMPLE_SECONDS", 0)
    async with live_api(tmp_path) as live:
        monitor = live.api.context.metrics.stalls
        task = asyncio.create_task(monitor.run())
        await until_async(lambda: monitor._delays)
        for seconds, longest in ((100, 100), (70, 100), (60, 70)):
            now += seconds
            await until_async(lambda at=now: monitor._delays[-1][0] == at)
            assert monitor.longest == longest
        task.cancel()
        assert "blixard_event_loop_stall_seconds 70.0" in (await live.client.get("/metrics")).text
