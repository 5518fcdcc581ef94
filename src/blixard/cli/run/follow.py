"""Follow a job's output across all of its attempts."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable

from blixard.protocol.jobs import LogEntry, LogPageView
lazy from blixard.client.async_client import AsyncClient

LOG_WAIT_SECONDS = 20.0
"""Long-poll timeout for more output."""
PAUSE_SECONDS = 0.1
"""Polling interval when long polling is not possible: before the first attempt and between attempts."""
DRAIN_SECONDS = 10.0
"""Idle timeout for draining a finished job's output. It restarts on each chunk, because our reader may be slow."""

Sink = Callable[[LogEntry], None]
OnEnd = Callable[[int], Awaitable[None]]


class LogFollower:
    """Passes the log entries of every attempt to ``sink``, in order and exactly once."""

    def __init__(self, client: AsyncClient, job_id: str, sink: Sink, on_end: OnEnd | None = None) -> None:
        """``on_end`` is awaited with the attempt number whenever an attempt's output ends."""
        self._client = client
        self._on_end = on_end
        self._job_id = job_id
        self._sink = sink
        self._reported_attempt = 0
        self._attempt, self._offset = 0, 0
        self.is_complete = True
        """False if output is missing: it exceeded the limit, could not be stored, or its end was not received."""

    async def follow(self) -> None:
        """Follow the newest attempt and all later ones until cancelled."""
        while True:
            page = await self._client.logs(self._job_id, offset=self._offset, wait=LOG_WAIT_SECONDS)
            if self._attempt and page.attempt != self._attempt:
                await self._switch_attempt(page.attempt)
                continue
            self._attempt = page.attempt
            self._emit(page)
            if page.ended and self._on_end is not None and self._reported_attempt != self._attempt:
                self._reported_attempt = self._attempt
                await self._on_end(self._attempt)
            if page.ended or not page.entries:
                await asyncio.sleep(PAUSE_SECONDS)

    async def finish(self, attempt: int) -> None:
        """Drain the remaining output of a finished job's last attempt."""
        if attempt > self._attempt:
            await self._switch_attempt(attempt)
        try:
            async with asyncio.timeout(DRAIN_SECONDS) as timeout:
                while attempt:
                    before = self._offset
                    if await self._emit_next(wait=1.0):
                        return
                    if self._offset > before:
                        timeout.reschedule(asyncio.get_running_loop().time() + DRAIN_SECONDS)
        except TimeoutError:
            self.is_complete = False

    async def _switch_attempt(self, attempt: int) -> None:
        while self._attempt and not await self._emit_next(wait=0.0, until_empty=True):
            pass
        self._attempt, self._offset = attempt, 0

    async def _emit_next(self, *, wait: float, until_empty: bool = False) -> bool:
        """Forward one page of the current attempt and return whether it was the last."""
        page = await self._client.logs(self._job_id, attempt=self._attempt, offset=self._offset, wait=wait)
        self._emit(page)
        return page.ended or (until_empty and not page.entries)

    def _emit(self, page: LogPageView) -> None:
        # The store splits a large write into records of a few KiB. Printing each would cost a system call.
        for (at, stream), entries in itertools.groupby(page.entries, lambda entry: (entry.at, entry.stream)):
            self._sink(LogEntry(at=at, stream=stream, data=b"".join([entry.data for entry in entries])))
        self._offset = page.offset
        self.is_complete = self.is_complete and not page.dropped
