"""Checks that a VM fits in the available memory, and reserves memory for snapshots."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from blixard.errors import NotEnoughMemory

MACHINE_OVERHEAD_MB = 96
"""The hypervisor's memory use in addition to the guest's: its own data and, under TCG, translated code."""


def require_memory(memory_mb: int, available: int) -> None:
    """Raise ``NotEnoughMemory`` unless a VM of this size fits in the available memory."""
    needed = memory_mb + MACHINE_OVERHEAD_MB
    if needed > available:
        raise NotEnoughMemory(
            f"a virtual machine of {memory_mb} MiB needs {needed} MiB including overhead; "
            f"this host has {available} MiB available",
            hint="request less memory, wait for other VMs to exit, or use a larger host",
        )


class MemoryReservations:
    """Keeps concurrent tasks from counting on the same available memory."""

    def __init__(self, available: Callable[[], int]) -> None:
        self._available = available
        self._reserved_mb = 0
        self._turn = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def reserve(self, size_mb: int) -> AsyncIterator[bool]:
        """Reserve the memory if it is available, and yield whether it was. Tasks without it run one at a time."""
        if size_mb > self._available() - self._reserved_mb:
            async with self._turn:
                yield False
            return
        self._reserved_mb += size_mb
        try:
            yield True
        finally:
            self._reserved_mb -= size_mb
