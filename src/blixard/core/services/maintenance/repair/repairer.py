"""Follow the events, and copy the files of their jobs and sandboxes that this node lacks."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from pathlib import Path

from blixard.core.services.maintenance.repair.copying import copy_blobs, copy_logs
from blixard.core.services.replication import Replication
from blixard.core.storage.files.log_frames import has_end_marker
from blixard.core.storage.repositories.maintenance.repair import RepairRepository
from blixard.domain.clock import Clock
from blixard.errors import Unavailable
from blixard.system.filesystem import write_private

EVENTS_PER_STEP = 2_000
INITIAL_EVENTS = 100_000
"""How far back a node without a saved cursor starts. The scrubber covers older files."""
SAVE_SECONDS = 60.0
MAX_TRIES = 30
"""Passes after which a failing step is left to the scrubber, so that one lost file cannot stop the cursor."""


class Repairer:
    """Checks each event once, so its cost follows the traffic and what is missing, and not the store's size."""

    def __init__(
        self, replication: Replication, repository: RepairRepository, clock: Clock, cursor_path: Path | None
    ) -> None:
        self._replication = replication
        self._repository = repository
        self._clock = clock
        self._cursor_path = cursor_path
        self._cursor = _read_cursor(cursor_path)
        self._saved = self._cursor
        self._to_save = self._cursor
        self._next_save = clock.monotonic()
        self._failures = 0

    async def run_once(self) -> dict[str, int]:
        """Check all new events, and return the numbers of blobs and logs copied."""
        stored = await self._repository.get_event_range()
        if self._cursor is None or self._cursor > stored.newest:  # The store may have been replaced by an older one.
            self._cursor = stored.move(stored.newest, -INITIAL_EVENTS)
        self._cursor = max(self._cursor, stored.oldest - 1)
        counts: Counter[str] = Counter()
        while self._cursor < stored.newest:
            last = stored.move(self._cursor, EVENTS_PER_STEP)
            try:
                counts["logs_brought"] += await self._repair_logs(self._cursor, last)
                counts["blobs_brought"] += await self._repair_blobs(self._cursor, last)
            except Unavailable:
                self._failures += 1
                if self._failures < MAX_TRIES:
                    break
            self._failures = 0
            self._cursor = last
        await self._save_cursor()
        return counts

    async def _repair_logs(self, after: int, last: int) -> int:
        keys = await self._repository.list_logs(after, last)
        is_complete = await self._replication.logs.local.inspect_many(keys, has_end_marker)
        return await copy_logs(self._replication, [key for key in keys if not is_complete[key]])

    async def _repair_blobs(self, after: int, last: int) -> int:
        blobs = self._replication.blobs
        if blobs is None:
            return 0
        digests = await self._repository.list_blobs(after, last)
        return await copy_blobs(blobs, [digest for digest in digests if not await blobs.has_local_copy(digest)])

    async def _save_cursor(self) -> None:
        """Save the position of a minute ago, because logs are not synced and a power loss can undo newer checks."""
        if self._cursor_path is None or self._clock.monotonic() < self._next_save:
            return
        self._next_save = self._clock.monotonic() + SAVE_SECONDS
        if self._to_save != self._saved:
            with contextlib.suppress(OSError):  # An older cursor only repeats checks.
                await asyncio.to_thread(write_private, self._cursor_path, f"{self._to_save}\n".encode())
                self._saved = self._to_save
        self._to_save = self._cursor


def _read_cursor(path: Path | None) -> int | None:
    try:
        return None if path is None else int(path.read_bytes())
    except OSError, ValueError:
        return None
