"""Runs jobs while an embedded client waits for them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import TypeVar

from blixard.config.settings import StorageSettings
from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.guards.blob_location import check_url_not_missing
from blixard.embedded.submitter import Submitter
from blixard.errors import BlixardError, StoreGone
from blixard.execution.worker.processes.child import ChildWorker

ADOPT_INTERVAL_SECONDS = 1.0
"""Interval between checks for orphaned jobs. The process that submitted them can exit at any time."""
R = TypeVar("R")


class EmbeddedJobSupervisor:
    """Keeps the child worker alive while the client waits, and adopts jobs that no other worker would run."""

    def __init__(
        self, plane: ControlPlane, namespace: str, submitter: Submitter, child: ChildWorker, storage: StorageSettings
    ) -> None:
        self._plane = plane
        self._namespace = namespace
        self._submitter = submitter
        self._child = child
        self._storage = storage
        self._has_blobs = False
        self._store = storage.data_dir / "blixard.db"
        self._file_identity = _file_identity(self._store)
        self._last_adopted: tuple[Sequence[str], float] = ((), 0.0)
        """The most recently checked jobs or batches, and the monotonic time of their next check."""

    async def supervise(self, waiting: Coroutine[None, None, R], ids: Sequence[str]) -> R:
        """Await ``waiting``, which waits for these jobs or batches, and keep them running meanwhile.

        Raises ``StoreGone`` if the data directory is deleted, and ``WorkerError`` if no worker can be kept alive.
        """
        try:
            self.check_blobs()
        except BlixardError:
            waiting.close()
            raise
        task = asyncio.create_task(self._child.supervise(waiting), name="wait for jobs")
        adopting = asyncio.create_task(self._adopt_orphans(ids), name="care for jobs")
        try:
            await asyncio.wait([task, adopting], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                adopting.result()  # The task only ever finishes with an error, so re-raise it.
            return await task
        finally:
            task.cancel()
            adopting.cancel()
            await asyncio.gather(task, adopting, return_exceptions=True)

    async def _adopt_orphans(self, ids: Sequence[str]) -> None:
        before, next_at = self._last_adopted
        if ids == before:  # Throttle repeated calls, since a map waits once per page of results.
            await asyncio.sleep(next_at - time.monotonic())
        while True:
            self.check_store()
            await self._plane.adoption.adopt(self._namespace, ids, self._submitter.acquire())
            self._last_adopted = (ids, time.monotonic() + ADOPT_INTERVAL_SECONDS)
            await asyncio.sleep(ADOPT_INTERVAL_SECONDS)

    def check_blobs(self) -> None:
        """Raise ``ConfigError`` if jobs would fail because the server's ``storage.blob_url`` is not set."""
        if not self._has_blobs:
            check_url_not_missing(self._storage.data_dir, self._storage.blob_url)
            self._has_blobs = True

    def check_store(self) -> None:
        """Raise ``StoreGone`` if the data directory is not the one that was opened."""
        if _file_identity(self._store) != self._file_identity:
            raise StoreGone(
                f"the data directory {self._store.parent} was deleted or replaced while it was in use",
                hint="its running jobs were terminated, and its pending jobs are lost",
            )


def _file_identity(path: Path) -> tuple[int, int] | None:
    """Return a file's device and inode, which change when it is replaced."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return None
    return status.st_dev, status.st_ino
