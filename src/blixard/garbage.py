"""Periodic garbage collection for servers and workers.

Python collects after a number of allocations, whatever their size, and the command line raises that number. Without a
timer, reference cycles could hold the arguments and secrets of finished jobs for hours.
"""

from __future__ import annotations

import asyncio
import gc

INTERVAL_SECONDS = 60.0


def schedule_collections(interval: float = INTERVAL_SECONDS) -> None:
    """Collect garbage every ``interval`` seconds until the running event loop ends."""

    def collect() -> None:
        gc.collect()
        schedule_collections(interval)

    asyncio.get_running_loop().call_later(interval, collect)
