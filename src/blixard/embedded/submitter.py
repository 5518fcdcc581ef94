"""Identifies an embedded process as the submitter of its jobs."""

from __future__ import annotations

import threading
from pathlib import Path

from blixard.domain.identifiers.ids import new_id
from blixard.system.locks import FileLock


class Submitter:
    """A submitter's identity, which is alive while this process holds its lock. Its child worker runs its jobs.

    It is thread-safe. The lock is acquired on first use, so read-only clients create no lock file.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.id = new_id("submitter")
        self._lock: FileLock | None = None
        self._changing = threading.Lock()

    @property
    def is_alive(self) -> bool:
        return self._lock is not None

    def acquire(self) -> str:
        """Take the lock if necessary, and return the id."""
        with self._changing:
            if self._lock is None:
                self._lock = FileLock.create(self._directory / f"{self.id}.lock")
        return self.id

    def release(self) -> None:
        """Release the lock, so that others may run the remaining jobs. Idempotent; ``acquire`` reacquires it."""
        with self._changing:
            if self._lock is not None:
                self._lock.release(remove=True)
                self._lock = None
