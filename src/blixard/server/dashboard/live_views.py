"""Render the live blocks of open pages once for all viewers, and send them only when they change."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from blixard.errors import BlixardError, Unavailable
from blixard.telemetry import Logger
lazy from blixard.core.services.changes import ChangeNotifier
lazy from blixard.core.services.event_stream import EventStreamService

SECONDS = 1.0
"""Minimum interval between two renders of a view."""
JOB_SECONDS = 0.25
"""Minimum interval for a job's page."""
MAX_INTERVAL_SECONDS = 5.0
"""Maximum interval on a busy server, for a view whose subject has events."""
CPU_FRACTION = 0.03
"""CPU budget for all views together, as a fraction of a core. Views are rendered less often to stay within it."""
POLL_SECONDS = 15.0
"""Render interval while the store is unchanged, since some texts depend on the time."""
SANDBOX_POLL_SECONDS = 2.0
"""Render interval for data outside the store, which has no change notifications."""
_log = Logger("blixard.dashboard")

Render = Callable[[], Awaitable[bytes]]


class ViewSource(NamedTuple):
    """How a view is rendered, and at which intervals. Its subject is ``job``, or else the whole namespace."""

    render: Render
    namespace: str
    job: str | None = None
    seconds: float = SECONDS
    poll_seconds: float = POLL_SECONDS


class LiveViews:
    def __init__(self, changes: ChangeNotifier, events: EventStreamService) -> None:
        self._events = events
        self._changes = changes
        self._views: dict[Hashable, View] = {}

    @asynccontextmanager
    async def watch(self, key: Hashable, source: ViewSource) -> AsyncIterator[View]:
        """Yield the view for ``key``, which is rendered again on store changes or every ``source.poll_seconds``."""
        view = self._views.get(key)
        if view is None:
            view = self._views[key] = View()
            view.task = asyncio.create_task(self._refresh(view, source), name="dashboard-view")
        view.readers += 1
        try:
            yield view
        finally:
            view.readers -= 1
            if not view.readers:
                self._views.pop(key, None)
                view.task.cancel()

    @property
    def watched(self) -> int:
        return len(self._views)

    async def _refresh(self, view: View, source: ViewSource) -> None:
        position = 0
        while True:
            generation, begin = self._changes.generation, time.thread_time()
            with suppress(BlixardError):  # Some pages can be rendered without the store.
                position = await self._events.get_local_position()
            try:
                view.put(await source.render())
            except Unavailable:
                pass  # keep the current content until the next attempt
            except BlixardError as error:
                view.fail(error)
                return
            except Exception as error:  # noqa: BLE001 -- logged, and reported to the open pages
                _log.exception("failed to render a dashboard view")
                view.fail(error)
                return
            # The measured time includes the server's other work, so pages slow down when it is busy.
            used = time.thread_time() - begin
            affordable_at = time.monotonic() + render_delay(used, len(self._views), 0.0, source.poll_seconds)
            await asyncio.sleep(render_delay(used, len(self._views), source.seconds))
            await self._changes.wait_for_change(generation, source.poll_seconds)
            await self._wait_for_subject(source, position, affordable_at)

    async def _wait_for_subject(self, source: ViewSource, position: int, deadline: float) -> None:
        """Wait until the deadline, unless the view's subject has an event after ``position``.

        Only such events may exceed the CPU budget. A subscription would instead add a read to every commit.
        """
        with suppress(BlixardError):  # The render then gets the error.
            while (left := deadline - time.monotonic()) > 0:
                if await self._events.may_have_events(source.namespace, source.job, position):
                    return
                await asyncio.sleep(min(left, MAX_INTERVAL_SECONDS))


def render_delay(used: float, views: int, minimum: float, maximum: float = MAX_INTERVAL_SECONDS) -> float:
    """Return the delay before the next render, given the CPU seconds ``used`` by the last one and the view count."""
    return max(minimum, min(used * views / CPU_FRACTION, maximum))


class View:
    """The latest HTML of a view, also encoded as a server-sent event. ``version`` increases when it changes."""

    def __init__(self) -> None:
        self.readers = 0
        self.version = 0
        self.text = self.event = b""
        self.error: Exception | None = None
        self.task: asyncio.Task[None]
        self._changed = asyncio.Event()

    def put(self, text: bytes) -> None:
        if text != self.text or not self.version:
            self.text = text
            self.event = b"".join(b"data: " + line + b"\n" for line in text.splitlines()) + b"\n"
            self.version += 1
            self._notify()

    def fail(self, error: Exception) -> None:
        self.error = error
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def wait_for_update(self, version: int, seconds: float) -> bool:
        """Wait for a version after ``version`` and return whether one arrived. Raises the view's error if it failed."""
        if self.version <= version and self.error is None and seconds > 0:
            try:
                async with asyncio.timeout(seconds):
                    await self._changed.wait()
            except TimeoutError:
                return False
        if self.error is not None:
            raise self.error
        return self.version > version
