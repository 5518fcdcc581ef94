"""Report a full or unwritable store while a command is waiting."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from blixard.cli.output import note
from blixard.client.store_monitor import FIRST_PROBE_SECONDS, StoreMonitor
lazy from blixard.client.async_client import AsyncClient


@contextlib.asynccontextmanager
async def monitor_store(client: AsyncClient, report: Callable[[str], None] = note) -> AsyncIterator[None]:
    """Poll the store in the background for the duration of the block."""
    task = asyncio.create_task(report_store_problem(client, report), name="monitor disk space")
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def report_store_problem(client: AsyncClient, report: Callable[[str], None]) -> None:
    """Poll the store with exponential backoff until there is a problem, then report it."""
    monitor, delay = StoreMonitor(), FIRST_PROBE_SECONDS
    while True:
        await asyncio.sleep(delay)
        delay *= 2
        if (message := await monitor.probe(client)) is not None:
            report(message)
            return
