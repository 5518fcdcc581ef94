"""Keep free disk space for outcomes and deletions, by refusing new jobs before the disk is full."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shutil
import time
from pathlib import Path

from blixard.core.services.cluster import MIN_FREE_BYTES, ClusterService, total_size
from blixard.core.storage.database import Database
from blixard.core.storage.free_pages import PAGE_BYTES, count_pages, release_pages
from blixard.domain.text.quantities import format_size, plural
from blixard.errors import StoreFull
from blixard.system.filesystem import count_inodes, is_full, translate_os_errors
from blixard.system.storage import allocate

DEFAULT_RESERVE = 64 << 20
DISK_FRACTION = 4
"""On a small disk, the reserve and the early warning each cover at most its size divided by this."""
RECHECK_SECONDS = 1.0
"""How long a measurement is reused if it found more than ``MIN_FREE_BYTES`` for new jobs."""
SETTLE_SECONDS = 2.0
"""How long a node waits before it starts to refuse jobs, because a deleted snapshot frees its space late."""
BALLAST_NAME = "ballast"
MAX_BALLAST_BYTES = 32 << 20
FREE_PAGES_FRACTION = 4
"""Maintenance shrinks the database if more than its size divided by this is unused. New jobs soon reuse less."""
SHRINK_SECONDS = 10.0
"""How long a request to prune shrinks the database. Maintenance does the rest."""
REMEDY = (
    "delete finished jobs with `blixard prune --unused ID`, shorten their retention and run `blixard prune`, or free "
    "up disk space"
)
RESERVED_INODES = 1_000
LOW_INODES = 10_000
INODE_REMEDY = "delete other files on that disk (see `df -i`), or finished jobs with `blixard prune --unused ID`"


class DiskSpaceService:
    """Guards the reserve on the disk of ``data_dir``, which is None for a store in memory.

    Jobs that were already accepted can use up the reserve, and SQLite needs space even to delete. Once space is low, a
    standalone host therefore holds part of the reserve in a ballast file, which a deletion removes first.
    """

    def __init__(self, database: Database, cluster: ClusterService, data_dir: Path | None, reserve: int) -> None:
        self._database = database
        self._cluster = cluster
        self._data_dir = data_dir
        self._reserve = reserve
        self._ample_until = -math.inf
        self._is_refusing = False

    async def check(self, size: int = 0) -> None:
        """Raise ``StoreFull`` if the disk has no space above the reserve for new jobs of ``size`` bytes."""
        available = await self.measure_if_low()
        if available == 0 and not self._is_refusing and self._database.staleness() is not None:
            await asyncio.sleep(SETTLE_SECONDS)
            available = await self.measure_if_low()
        self._is_refusing = available == 0
        if available == 0 and self.count_inodes_if_low() == 0:
            raise StoreFull("the disk is out of inodes, so new jobs are refused", hint=INODE_REMEDY)
        if available is not None and available <= size:
            raise StoreFull(
                "the disk is full, except for a reserve for running jobs (storage.reserve), so new jobs are refused",
                hint=f"{REMEDY}; then try again",
            )

    async def measure_if_low(self) -> int | None:
        """Return the bytes that new jobs may still use, or None if there are plenty."""
        data_dir = self._data_dir
        if data_dir is None or time.monotonic() < self._ample_until:
            return None
        inodes = self.count_inodes_if_low()
        if inodes == 0:
            return 0
        try:
            disk = shutil.disk_usage(data_dir)
            reserve = min(self._reserve, disk.total // DISK_FRACTION)
            available = disk.free + total_size([data_dir / BALLAST_NAME]) - self._cluster.get_reserved_bytes(reserve)
        except FileNotFoundError:  # The store reports a deleted data directory.
            return None
        if available > MIN_FREE_BYTES or not disk.total:  # Some file systems report no size.
            if inodes is None:
                self._ample_until = time.monotonic() + RECHECK_SECONDS
            return None
        if available > disk.total // DISK_FRACTION:
            return None
        if reserve and disk.free > reserve and self._database.staleness() is None:
            _create_ballast(data_dir / BALLAST_NAME, min(reserve // 2, MAX_BALLAST_BYTES))
        # New jobs reuse free pages, but logs and the WAL cannot, so half of the reserve must really be free.
        if available < -reserve // 2:
            return 0
        pages = await count_pages(self._database)
        available += pages.free * PAGE_BYTES
        return None if available > min(MIN_FREE_BYTES, disk.total // DISK_FRACTION) else max(available, 0)

    def count_inodes_if_low(self) -> int | None:
        """Return the number of files that new jobs may still create, or None if there are plenty."""
        inodes = None if self._data_dir is None else count_inodes(self._data_dir)
        if inodes is None:
            return None
        free, total = inodes
        reserved = min(RESERVED_INODES, total // DISK_FRACTION) if self._reserve else 0
        available = max(free - reserved, 0)
        return None if available > min(LOW_INODES, total // DISK_FRACTION) else available

    async def release_ballast(self) -> None:
        """Make space for a deletion."""
        if self._data_dir is not None and (self._data_dir / BALLAST_NAME).exists():
            with translate_os_errors(self._data_dir, "the ballast"):
                await asyncio.to_thread((self._data_dir / BALLAST_NAME).unlink, missing_ok=True)

    async def prepare_to_open(self) -> None:
        """Make space for the store's auxiliary files if the disk is completely full."""
        if self._data_dir is not None and is_full(self._data_dir):
            await self.release_ballast()

    async def shrink_now(self) -> None:
        """Return the database's free pages to the file system."""
        await release_pages(self._database, SHRINK_SECONDS)

    async def run_once(self) -> dict[str, int]:
        """Shrink the database if much of it is unused or space is low, and return the number of pages as a counter."""
        if self._data_dir is None:
            return {}
        is_low = await self.measure_if_low() is not None
        pages = await count_pages(self._database)
        if is_low or pages.free > pages.total // FREE_PAGES_FRACTION:
            return {"pages_released": await release_pages(self._database)}
        return {}


def describe_low_space(available: int) -> str:
    """Return the text of the alert for a result of ``DiskSpaceService.measure_if_low``."""
    if available:
        return f"The disk is nearly full: new jobs will be refused after another {format_size(available)}"
    return "The disk is full, so new jobs are refused"


def describe_low_inodes(available: int) -> str:
    """Return the text of the alert for a result of ``DiskSpaceService.count_inodes_if_low``."""
    if available:
        return f"The disk is nearly out of inodes: new jobs will be refused after another {plural(available, 'file')}"
    return "The disk is out of inodes, so new jobs are refused"


def _create_ballast(path: Path, size: int) -> None:
    """Allocate the file unless it exists. A failure must not stop a submission."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            allocate(descriptor, size)
        finally:
            os.close(descriptor)
