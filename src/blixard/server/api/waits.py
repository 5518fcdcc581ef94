"""Long polls that return early when the client disconnects or the server stops."""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.server.api.http.asgi import Receive

T = TypeVar("T")
WATCH_AFTER_SECONDS = 0.05
"""Delay before starting a task that watches for a disconnect. Most calls finish sooner and avoid that cost."""


class ClientDisconnected(Exception):
    """The client has closed the connection."""


class _WakeReason(enum.Enum):
    CLIENT_GONE = enum.auto()
    SERVER_STOPS = enum.auto()


class WaitingCalls:
    """Tracks active long polls. After ``stop``, all calls return their current result without waiting."""

    def __init__(self) -> None:
        self._parked: set[_ParkedCall] = set()
        self._watchers: set[asyncio.Task[None]] = set()
        self._stopping = False

    @property
    def is_stopping(self) -> bool:
        return self._stopping

    @property
    def parked(self) -> int:
        return len(self._parked)

    @property
    def watchers(self) -> int:
        return len(self._watchers)

    async def run(self, receive: Receive, call: Callable[[float], Awaitable[T]], wait: float) -> T:
        """Await ``call(seconds)``, with ``wait`` capped at ``MAX_WAIT_SECONDS``.

        If the client disconnects, cancel the call and raise ``ClientDisconnected``. If the server stops, repeat the
        call with a
        timeout of zero. The request body must already have been read.
        """
        seconds = min(wait, MAX_WAIT_SECONDS)
        if not seconds > 0:  # The service reports invalid values.
            return await call(seconds)
        if self._stopping:
            return await call(0.0)
        task = asyncio.current_task()
        assert task is not None
        parked = _ParkedCall(task)
        self._parked.add(parked)
        timer = asyncio.get_running_loop().call_later(WATCH_AFTER_SECONDS, self._watch, parked, receive)
        try:
            return await call(seconds)
        except asyncio.CancelledError:
            # Like asyncio.timeout, absorb only our own cancellation and propagate any other.
            if parked.end is None or task.uncancel() > parked.cancelling:
                raise
            if parked.end is _WakeReason.CLIENT_GONE:
                raise ClientDisconnected from None
        finally:
            timer.cancel()
            self._parked.discard(parked)
            if parked.watcher is not None:
                parked.watcher.cancel()
                parked.watcher = None  # Its traceback refers to ``parked``, and the cycle would keep the request.
        return await call(0.0)

    @contextlib.contextmanager
    def cancel_on_shutdown(self) -> Iterator[None]:
        """Exit the ``with`` block silently when the server stops."""
        task = asyncio.current_task()
        assert task is not None
        parked = _ParkedCall(task)
        self._parked.add(parked)
        if self._stopping:
            parked.finish(_WakeReason.SERVER_STOPS)
        try:
            yield
        except asyncio.CancelledError:
            if parked.end is None or task.uncancel() > parked.cancelling:
                raise
        finally:
            self._parked.discard(parked)

    async def stop(self) -> None:
        """Interrupt all waits. Idempotent."""
        self._stopping = True
        for parked in list(self._parked):
            parked.finish(_WakeReason.SERVER_STOPS)
        watchers = list(self._watchers)
        for watcher in watchers:
            watcher.cancel()
        await asyncio.gather(*watchers, return_exceptions=True)

    def _watch(self, parked: _ParkedCall, receive: Receive) -> None:
        parked.watcher = asyncio.create_task(_wake_on_disconnect(parked, receive), name="wait-for-disconnect")
        self._watchers.add(parked.watcher)
        parked.watcher.add_done_callback(self._watchers.discard)


class _ParkedCall:
    __slots__ = ("cancelling", "end", "task", "watcher")

    def __init__(self, task: asyncio.Task[object]) -> None:
        self.task = task
        self.cancelling = task.cancelling()
        self.end: _WakeReason | None = None
        self.watcher: asyncio.Task[None] | None = None

    def finish(self, end: _WakeReason) -> None:
        if self.end is None:
            self.end = end
            self.task.cancel()


async def _wake_on_disconnect(parked: _ParkedCall, receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
    parked.finish(_WakeReason.CLIENT_GONE)
