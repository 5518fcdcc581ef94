"""The calls that wait for output. One timer looks for what other processes have written, on behalf of all of them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

MIN_POLL_SECONDS = 0.02
MAX_POLL_SECONDS = 0.25
"""Bounds of the interval between two polls of a few logs. It grows until a call begins to wait."""
POLL_SECONDS_PER_LOG = 0.002
"""Spaces out the polls of many logs, so that their cost does not grow with their number."""

K = TypeVar("K")


class _FollowedLog(NamedTuple):
    path: Path
    offsets: dict[asyncio.Event, int]


class LogFollowers(Generic[K]):
    """The waiting calls, by the key of their log."""

    def __init__(self) -> None:
        self._logs: dict[K, _FollowedLog] = {}
        self._interval = MIN_POLL_SECONDS
        self._timer: asyncio.TimerHandle | None = None

    @contextlib.contextmanager
    def follow(self, key: K, path: Path, offset: int) -> Iterator[asyncio.Event]:
        """Yield an event that is set whenever the log may have grown beyond ``offset``."""
        grown = asyncio.Event()
        log = self._logs.setdefault(key, _FollowedLog(path, {}))
        log.offsets[grown] = offset
        self._interval = MIN_POLL_SECONDS
        self._schedule_poll()
        try:
            yield grown
        finally:
            del log.offsets[grown]
            if not log.offsets:
                del self._logs[key]
            if not self._logs:
                self._cancel_poll()

    def wake(self, key: K) -> None:
        if log := self._logs.get(key):
            for grown in log.offsets:
                grown.set()

    def get_offsets(self) -> dict[K, int]:
        """Return the followed logs, each with the lowest offset at which a call waits."""
        return {key: min(log.offsets.values()) for key, log in self._logs.items()}

    def _schedule_poll(self) -> None:
        """Schedule the next poll, unless an earlier one is scheduled."""
        loop = asyncio.get_running_loop()
        due = loop.time() + max(self._interval, POLL_SECONDS_PER_LOG * len(self._logs))
        if self._timer is None or due < self._timer.when():
            self._cancel_poll()
            self._timer = loop.call_at(due, self._poll)

    def _cancel_poll(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _poll(self) -> None:
        self._timer = None
        self._interval = min(self._interval * 1.5, MAX_POLL_SECONDS)
        self._schedule_poll()
        for key, offset in self.get_offsets().items():
            if _may_exceed(self._logs[key].path, offset):
                self.wake(key)


def _may_exceed(path: Path, size: int) -> bool:
    try:
        return path.stat().st_size > size
    except FileNotFoundError:
        return False
    except OSError:  # Each call then gets the error from its own read.
        return True
