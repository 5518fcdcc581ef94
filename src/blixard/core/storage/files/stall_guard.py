"""Ends the calls that wait for the disk of a node which its cluster has left behind."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from blixard.core.storage.write_monitor import WriteMonitor
from blixard.errors import StoreUnavailable

WAIT_SECONDS = 2.0
"""How long a write must have been waiting. A node can also be behind because of its network, with a working disk."""
POLL_SECONDS = 0.25
T = TypeVar("T")


class StallGuard:
    """Lets callers move to another node. On a single server there is none, so they keep waiting."""

    def __init__(self, monitor: WriteMonitor) -> None:
        self._monitor = monitor
        self._cancelled: set[asyncio.Future[Any]] = set()  # Their results are unused.
        self.is_left_behind: Callable[[], bool] | None = None
        """Returns whether the other nodes proceed without this one. It is None on a single server."""

    async def run(self, start: Callable[[], Awaitable[T]]) -> T:
        """Start a write and return its result, or raise ``StoreUnavailable``, after which it may still take effect."""
        if self.is_left_behind is None:
            return await start()
        self._check()
        write = asyncio.ensure_future(start())
        try:
            await self._wait_for(write)
        except BaseException:
            write.cancel()
            self._cancelled.add(write)
            write.add_done_callback(self._discard)
            with contextlib.suppress(StoreUnavailable):
                await self._wait_for(write)  # It removes its temporary file, unless the disk hangs.
            raise
        return write.result()

    async def _wait_for(self, write: asyncio.Future[T]) -> None:
        await asyncio.wait([write], timeout=POLL_SECONDS)
        while not write.done():
            self._check()
            await asyncio.wait([write], timeout=POLL_SECONDS)

    def _check(self) -> None:
        if self._monitor.measure_wait() >= WAIT_SECONDS and self.is_left_behind and self.is_left_behind():
            raise StoreUnavailable(
                f"this node is waiting for the disk of {self._monitor.path}, and the other nodes have left it behind",
                hint="use another node, and check this node's disk",
            )

    def _discard(self, write: asyncio.Future[Any]) -> None:
        self._cancelled.discard(write)
        if not write.cancelled():
            write.exception()  # Its caller has left, so asyncio would log the error as never retrieved.
