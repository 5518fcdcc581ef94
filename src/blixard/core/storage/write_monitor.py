"""Tracks whether a store's writes fail or wait. It only observes writes, and makes none itself."""

from __future__ import annotations

import contextlib
import errno
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol, runtime_checkable

from blixard.core.storage.files.free_space import DATABASE_BYTES, measure_free
from blixard.system.filesystem import is_full

STALL_SECONDS = 5.0
"""How long a write may wait before it counts as failing."""
WRITE = "write"
RENEWAL = "renewal"


class WriteMonitor:
    """The state of the writes to ``path``, which is a file or directory in the data directory. Thread-safe.

    A failure lasts until the same ``operation`` succeeds, because a disk can fail every sync and still accept writes.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._started_at: dict[int, float] = {}
        """When each thread started the write that it is waiting for."""
        self._errors: dict[str, str] = {}

    @property
    def has_failed(self) -> bool:
        return bool(self._errors)

    @contextlib.contextmanager
    def time(self) -> Iterator[None]:
        """Measure how long a blocking write takes. Uses on one thread must not be nested."""
        thread = threading.get_ident()
        self._started_at[thread] = time.monotonic()
        try:
            yield
        finally:
            del self._started_at[thread]

    @contextlib.contextmanager
    def check(self, operation: str = WRITE) -> Iterator[None]:
        """Record whether a write succeeds or raises ``OSError``."""
        try:
            yield
        except OSError as error:
            # The error's own text would name a file, and with it a job of some namespace.
            self.record_failure(error.strerror or type(error).__name__, operation, is_space=error.errno == errno.ENOSPC)
            raise
        self.record_success(operation)

    def record_failure(self, reason: str, operation: str = WRITE, *, is_space: bool = False) -> None:
        """Record a failed write. A lack of space on the data directory's own disk is ignored, since it has an alert."""
        if not (is_space and _is_nearly_full(self.path.parent)):
            self._errors[operation] = reason

    def record_success(self, operation: str = WRITE) -> None:
        self._errors.pop(operation, None)

    def measure_wait(self) -> float:
        """Return how many seconds the oldest unfinished write has taken so far."""
        now = time.monotonic()
        return now - min(self._started_at.copy().values(), default=now)

    def describe_failure(self) -> str | None:
        """Return a clause that names the path and the error, or None if writes are working."""
        waited = self.measure_wait()
        if waited >= STALL_SECONDS:
            return f"a write to {self.path} has been waiting for {waited:.0f} s"
        reason = next(iter(self._errors.copy().values()), None)
        return None if reason is None else f"{self.path} cannot be written: {reason}"


def _is_nearly_full(directory: Path) -> bool:
    with contextlib.suppress(OSError):
        return is_full(directory) or measure_free(directory) < DATABASE_BYTES
    return False


@runtime_checkable
class MonitoredStore(Protocol):
    """A database, blob store or log store that writes to this host's disk."""

    write_monitor: WriteMonitor


def describe_write_failure(store: object) -> str | None:
    """Return why a store cannot write to this host's disk, or None if it can or does not use the disk."""
    return store.write_monitor.describe_failure() if isinstance(store, MonitoredStore) else None
