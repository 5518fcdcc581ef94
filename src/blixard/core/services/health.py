"""Health checks that read from and write to the store."""

from __future__ import annotations

import asyncio
import math
import time
from pathlib import Path

from blixard.core.storage.database import Database
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.errors import StoreUnavailable
from blixard.system.filesystem import translate_os_errors, write_private

CHECK_SECONDS = 5.0
PROBE_NAME = "blixard.probe"
PROBE_BYTES = 1024 * 1024
"""Free space that the store needs, which is the most output that a worker sends in one call."""


class StoreHealth:
    """Checks the store and caches the last success, because checks write to disk and are requested often."""

    def __init__(self, database: Database, data_dir: Path | None) -> None:
        self._database = database
        self._probe = None if data_dir is None else FileProbe(data_dir)
        self._healthy_at = -math.inf

    async def check(self, *, max_age: float = 0.0) -> None:
        """Raise ``StoreUnavailable`` if the store is not working or has reported corruption since it was opened.

        A successful check within the last ``max_age`` seconds is reused.
        """
        if (corruption := self._database.corruption()) is not None:
            raise corruption
        if time.monotonic() - self._healthy_at >= max_age:
            self._healthy_at = -math.inf
            await check_store(self._database, self._probe)
            self._healthy_at = time.monotonic()


class FileProbe:
    """Writes a file in the data directory. Checks share one write, since each would block a thread on a hung disk."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._write: asyncio.Future[StoreUnavailable | None] | None = None
        self._started_at = 0.0

    async def check(self) -> None:
        """Raise ``StoreUnavailable`` if the write fails. If it has already taken too long, do so immediately."""
        if self._write is None or self._write.done():
            self._started_at = time.monotonic()
            self._write = asyncio.get_running_loop().run_in_executor(None, self._try_writing)
        elif time.monotonic() - self._started_at > CHECK_SECONDS:
            raise StoreUnavailable(f"the disk of {self._data_dir} does not respond", hint="check the disk")
        if (error := await asyncio.shield(self._write)) is not None:
            raise error

    def _try_writing(self) -> StoreUnavailable | None:
        probe = self._data_dir / PROBE_NAME
        try:
            with translate_os_errors(self._data_dir, "the files"):
                write_private(probe, bytes(PROBE_BYTES))
                probe.unlink(missing_ok=True)
        except StoreUnavailable as error:  # All callers may have left, and asyncio would then log it.
            return error
        return None


async def check_store(database: Database, probe: FileProbe | None = None) -> None:
    """Test a read, a write that is undone, and a write of a file, which blobs and logs require.

    Raises ``StoreUnavailable`` on failure or after five seconds.
    """
    try:
        async with asyncio.timeout(CHECK_SECONDS):
            await database.read(STATEMENTS["health_read"])
            await database.transaction([(STATEMENTS["health_write"], {}), (STATEMENTS["health_undo"], {})])
            if probe is not None:
                await probe.check()
    except TimeoutError:
        raise StoreUnavailable(f"the store did not respond within {CHECK_SECONDS:g} s") from None
