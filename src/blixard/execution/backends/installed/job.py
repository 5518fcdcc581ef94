"""One of the jobs in an app's process: its context, its calls to the worker and its output."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import socket
import sys
from collections.abc import Coroutine
from concurrent.futures import Future, InvalidStateError
from contextvars import ContextVar
from functools import cached_property
from typing import TYPE_CHECKING, Any  # Jobs use arbitrary values.

from blixard.domain.job_io.job_call import ONE_WAY, JobReply, decode_reply
from blixard.errors import InvalidRequest
from blixard.execution.backends.executor.job_calls import JobCallClient, make_job_info
from blixard.execution.backends.executor.messages import (
    CALL_TAG,
    MAX_OUTPUT_CHUNK,
    NUMBER_BYTES,
    STDERR_TAG,
    STDOUT_TAG,
    CallSpec,
    ExecutorCall,
)
from blixard.execution.backends.outcomes import now
from blixard.execution.backends.packets import send_packet
from blixard.job.context import JobContext

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

CURRENT: ContextVar[AppJob | None] = ContextVar("blixard job of an installed app", default=None)


class AppJob:
    """A running call. Implements ``CallChannel``, except that the process's reader thread delivers the replies."""

    descriptor = -1

    def __init__(self, channel: socket.socket, namespace: str, call: ExecutorCall, task: CallSpec) -> None:
        self._channel, self._namespace, self.call, self.task = channel, namespace, call, task
        self.started_at = now()
        self.is_over = self.is_cancelled = False
        self._main: asyncio.Task[Any] | None = None

    @cached_property
    def _calls(self) -> _PushedCalls:
        # Two of the job's threads may get here together, and must share one client.
        calls: _PushedCalls = vars(self).setdefault("_calls", _PushedCalls(self))
        return calls

    @cached_property
    def context(self) -> JobContext:
        info = make_job_info(self._namespace, self.call, self.task, self.started_at)
        context: JobContext = vars(self).setdefault("context", JobContext(info, self._calls))
        return context

    def send_tagged(self, tag: bytes, data: bytes) -> None:
        send_packet(self._channel, tag + self.call.number.to_bytes(NUMBER_BYTES, "little") + data)

    def send(self, data: bytes) -> None:
        if self.is_over:
            raise InvalidRequest(f"job {self.call.job_id} has finished", hint="wait for the job's tasks and threads")
        self.send_tagged(CALL_TAG, data)

    def receive(self, *, wait: bool) -> None:
        raise BlockingIOError(wait)

    def deliver(self, data: bytes) -> None:
        """Handle a reply or a cancellation from the worker."""
        if decode_reply(data).number != ONE_WAY:
            self._calls.deliver(data)
            return
        self.is_cancelled = True
        if (main := self._main) is not None:
            main.get_loop().call_soon_threadsafe(main.cancel)

    def finish(self) -> None:
        for stream in (sys.stdout, sys.stderr):
            if not getattr(stream, "write_through", False):  # The app has installed a stream that may have a buffer.
                token = CURRENT.set(self)
                with contextlib.suppress(Exception):
                    stream.flush()
                CURRENT.reset(token)
        self.is_over = True
        if "_calls" in vars(self):  # A thread that the job left may still be waiting for a reply.
            self._calls.deliver(None)

    async def make_cancellable(self, work: Coroutine[Any, Any, Any]) -> Any:
        self._main = asyncio.current_task()
        if self.is_cancelled and self._main is not None:
            self._main.cancel()
        try:
            return await work
        finally:
            self._main = None


class _PushedCalls(JobCallClient):
    _channel: AppJob

    def deliver(self, data: bytes | None) -> None:
        with contextlib.suppress(InvalidStateError):  # the caller was cancelled
            self._handle_reply(data)

    def is_cancelled(self) -> bool:
        return self._channel.is_cancelled

    def _can_await_reply(self) -> bool:
        return True

    def _read_until(self, future: Future[JobReply]) -> None:
        future.result()


class _OutputRouter(io.FileIO):
    """Sends each write to the log of the job that made it. Other output goes to the worker's own stream."""

    def write(self, data: ReadableBuffer, /) -> int:
        job, content = CURRENT.get(), bytes(data)
        for start in range(0, len(content), MAX_OUTPUT_CHUNK):
            chunk = content[start : start + MAX_OUTPUT_CHUNK]
            if job is not None and not job.is_over:
                job.send_tagged(STDOUT_TAG if self.fileno() == 1 else STDERR_TAG, chunk)
                continue
            with contextlib.suppress(OSError):  # A worker keeps running when its output is closed.
                os.write(self.fileno(), chunk)
        return len(content)

    def close(self) -> None:
        """Stay open for the other jobs. Replacing ``sys.stdout`` closes the old stream, and with it this file."""


def route_output() -> None:
    """Replace ``sys.stdout`` and ``sys.stderr``. They are unbuffered, since a buffer would mix the output of jobs."""
    sys.stdout, sys.stderr = (
        io.TextIOWrapper(_OutputRouter(descriptor, "w", closefd=False), "utf-8", errors, write_through=True)
        for descriptor, errors in ((1, "surrogateescape"), (2, "backslashreplace"))
    )
