"""Show an embedded client's user that a shorter retention period is about to delete jobs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from blixard.core.services.control_plane import ControlPlane
from blixard.errors import Unavailable
from blixard.execution.worker.processes.child import ChildWorker

POLL_SECONDS = 5.0


@contextlib.asynccontextmanager
async def relay_pruning_alert(plane: ControlPlane, child: ChildWorker) -> AsyncIterator[None]:
    """Log the alert ``pruning_delayed`` in this process, because the log of the worker that raises it is hidden."""

    async def refresh_alert() -> None:
        if child.pid is not None and plane.clock_guard is not None:
            with contextlib.suppress(Unavailable):
                await plane.clock_guard.delay.is_active()

    async def poll() -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await refresh_alert()

    poller = asyncio.create_task(poll(), name="poll the pruning delay")
    try:
        yield
    finally:
        poller.cancel()
        await asyncio.gather(poller, return_exceptions=True)
    await refresh_alert()
