"""Sends the emitted values of all of a session's jobs to the control plane, in shared requests."""

from __future__ import annotations

import asyncio
import contextlib
import logging

from blixard.domain.clock import Clock
from blixard.domain.job_io.stream import MAX_BATCH_ITEMS
from blixard.domain.rules.limits import MAX_REQUEST_BYTES
from blixard.errors import BlixardError, InternalError
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.execution.worker.stream_buffer import StreamBuffer
from blixard.protocol.workers import StreamBatch, StreamReply
from blixard.telemetry import LogThrottle

logger = logging.getLogger(__name__)
PAUSE_SECONDS = 0.01
"""The time between two requests, unless a job waits. It turns a trickle from many jobs into few commits."""


class StreamShipper:
    """One request is in flight at a time, which keeps each attempt's changes in order."""

    def __init__(self, gateway: WorkerGateway, session: str, clock: Clock) -> None:
        self._gateway = gateway
        self._session = session
        self._clock = clock
        self._due: dict[StreamBuffer, asyncio.Event] = {}
        """The buffers with ready changes, oldest first. Each event is set when those are stored or refused."""
        self._sent: dict[StreamBuffer, asyncio.Event] = {}
        self._is_awaited = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def schedule(self, buffer: StreamBuffer, tasks: asyncio.TaskGroup) -> None:
        if buffer.ready and buffer not in self._due:
            self._due[buffer] = asyncio.Event()
            if self._task is None or self._task.done():
                self._task = tasks.create_task(self._ship(), name="ship streams")

    async def flush(self, buffer: StreamBuffer, tasks: asyncio.TaskGroup) -> None:
        """Wait until the changes that the buffer has received are stored, or it has an error."""
        buffer.release()
        self.schedule(buffer, tasks)
        if (stored := self._due.get(buffer) or self._sent.get(buffer)) is not None:
            self._is_awaited.set()
            await stored.wait()

    def discard(self, buffer: StreamBuffer) -> None:
        """Stop sending the changes of an attempt whose lease is lost."""
        for waiting in (self._due, self._sent):
            if (stored := waiting.pop(buffer, None)) is not None:
                stored.set()

    async def _ship(self) -> None:
        while self._due:
            self._is_awaited.clear()
            await self._send(self._take_batches())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._is_awaited.wait(), PAUSE_SECONDS)

    def _take_batches(self) -> list[StreamBatch]:
        batches: list[StreamBatch] = []
        items = size = 0
        for buffer in list(self._due):
            items, size = items + buffer.items, size + buffer.size
            if batches and (items > MAX_BATCH_ITEMS // 2 or size > MAX_REQUEST_BYTES // 4):
                self._is_awaited.set()
                break
            self._sent[buffer] = self._due.pop(buffer)
            batches.append(buffer.take())
        return batches

    async def _send(self, batches: list[StreamBatch]) -> None:
        reply = StreamReply()
        problem: BlixardError | None = None
        try:
            reply = await self._request(batches)
        except BlixardError as error:
            problem = error
        except Exception as error:  # A bug must not end the session's other jobs.
            logger.exception("internal error while storing the values of streams")
            problem = InternalError(f"the stream's values could not be stored: {error}")
        for buffer, stored in self._sent.items():
            if problem is not None:
                buffer.fail(problem)
            buffer.read_reply(reply)
            stored.set()
        self._sent.clear()

    async def _request(self, batches: list[StreamBatch]) -> StreamReply:
        backoff, throttle = Backoff(self._clock), LogThrottle()
        while self._sent:
            try:
                return await self._gateway.change_streams(self._session, batches)
            except RETRYABLE_ERRORS as error:
                if throttle.admit(type(error)):
                    logger.warning("storing the values of streams failed; retrying: %s", error)
            await backoff.pause()
        return StreamReply()
