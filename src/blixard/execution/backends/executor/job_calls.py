"""Send a running job's calls to its worker and receive the replies."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import threading
from collections import deque
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, Protocol  # Jobs use arbitrary values.

from blixard.domain.job_io.job_call import ONE_WAY, CallKind, JobCall, JobReply, decode_reply, encode
from blixard.domain.rules.limits import MAX_OPEN_JOB_CALLS
from blixard.errors import InvalidRequest, ServerUnreachable
from blixard.execution.backends.executor.messages import CallSpec, ExecutorCall
from blixard.job.context import JobInfo

LISTEN_SECONDS = 0.02
"""A coroutine that runs longer than this tells its worker that it handles cancellation itself."""


class CallChannel(Protocol):
    """The channel of one executor call. Only one thread at a time may call ``receive``."""

    descriptor: int

    def send(self, data: bytes) -> None: ...

    def receive(self, *, wait: bool) -> bytes | None:
        """Return the next message for this call. Raises ``BlockingIOError`` if there is none and ``wait`` is false.

        Return None if a different message was read or the channel is closed (``is_over``).
        """

    @property
    def is_over(self) -> bool: ...


def make_job_info(namespace: str, call: ExecutorCall, task: CallSpec, started_at: int) -> JobInfo:
    return JobInfo(
        id=call.job_id,
        attempt=call.attempt,
        name=task.name,
        namespace=namespace,
        started_at=started_at,
        timeout=task.timeout,
        scheduled_for=call.scheduled_for,
        headers=call.headers,
        age=call.age,
        has_emitted=call.has_emitted,
    )


class JobCallClient:
    """Sends one attempt's job calls and returns the replies. Implements ``blixard.job.calls.WorkerChannel``.

    There is no reader thread: a caller that is waiting for its own reply also dispatches the replies of others.
    Calls beyond ``MAX_OPEN_JOB_CALLS`` are queued, and each reply sends the next one.
    """

    def __init__(self, channel: CallChannel) -> None:
        self._channel = channel
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._is_reading = False
        self._waiting: dict[int, Future[JobReply]] = {}
        self._open_calls = 0
        """The calls that the worker has yet to reply to, including those whose callers were cancelled."""
        self._queued: deque[bytes] = deque()
        self._numbers = itertools.count(1)
        self._was_cancelled = False
        self._announces_cancel = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._main: asyncio.Task[Any] | None = None

    # -- sending ------------------------------------------------------------------------------------------------------

    def tell(self, kind: str, payload: bytes) -> None:
        self._check_process()
        self._channel.send(encode(JobCall(ONE_WAY, kind, payload)))

    def ask(self, kind: str, payload: bytes) -> JobReply:
        number, future = self._send(kind, payload)
        try:
            self._read_until(future)
        finally:
            self._waiting.pop(number, None)
        return future.result()

    async def ask_async(self, kind: str, payload: bytes) -> JobReply:
        if not self._can_await_reply():
            return await asyncio.to_thread(self.ask, kind, payload)
        number, future = self._send(kind, payload)
        try:
            return await asyncio.wrap_future(future)
        finally:
            self._waiting.pop(number, None)

    def _can_await_reply(self) -> bool:
        return self._loop is asyncio.get_running_loop()  # the job's own event loop does not read the channel

    def is_cancelled(self) -> bool:
        self._check_process()
        if not self._announces_cancel:
            self._listen()
        if not self._was_cancelled:
            self._read_available_replies()
        return self._was_cancelled

    def _listen(self) -> None:
        self._announces_cancel = True
        self.tell(CallKind.LISTEN, b"null")

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise InvalidRequest(
                "a job's child process cannot call the worker", hint="make the call from the job's main process"
            )

    def _send(self, kind: str, payload: bytes) -> tuple[int, Future[JobReply]]:
        self._check_process()
        number = next(self._numbers)
        data = encode(JobCall(number, kind, payload))
        with self._changed:
            future = self._waiting[number] = Future()
            if self._open_calls >= MAX_OPEN_JOB_CALLS and not self._channel.is_over:
                self._queued.append(data)
                return number, future
            self._open_calls += 1
        self._channel.send(data)
        return number, future

    def _send_queued(self) -> None:
        """Give the place of a call that has its reply to the oldest queued one."""
        with self._changed:
            if not self._queued:
                self._open_calls -= 1
                return
            data = self._queued.popleft()
        with contextlib.suppress(InvalidRequest, OSError):  # The job or its worker has ended, which fails all calls.
            self._channel.send(data)

    # -- receiving ----------------------------------------------------------------------------------------------------

    def _read_until(self, future: Future[JobReply]) -> None:
        """Read until this reply arrives. If another thread is reading, wait for it to deliver the reply."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: future.done() or not self._is_reading)
                # Check under the lock, or the other thread could deliver the reply just before this one blocks.
                if future.done():
                    return
                self._is_reading = True
            try:
                self._handle_reply(self._channel.receive(wait=True))
            finally:
                self._stop_reading()

    def _read_available_replies(self) -> None:
        with self._changed:
            if self._is_reading:  # The reading thread dispatches replies for all threads.
                return
            self._is_reading = True
        try:
            with contextlib.suppress(BlockingIOError):
                while not self._channel.is_over:
                    self._handle_reply(self._channel.receive(wait=False))
        finally:
            self._stop_reading()

    def _stop_reading(self) -> None:
        with self._changed:
            self._is_reading = False
            self._changed.notify_all()

    def _handle_reply(self, data: bytes | None) -> None:
        if data is None:
            if self._channel.is_over:
                self._fail_pending()
            return
        reply = decode_reply(data)
        if reply.number == ONE_WAY:
            self._handle_cancel_reply()
            return
        self._send_queued()
        if (future := self._waiting.get(reply.number)) is not None and not future.done():
            future.set_result(reply)

    def _fail_pending(self) -> None:
        for future in list(self._waiting.values()):
            if not future.done():
                future.set_exception(ServerUnreachable("the job's worker has exited"))

    def _handle_cancel_reply(self) -> None:
        self._was_cancelled = True
        loop, main = self._loop, self._main
        if loop is not None and main is not None:
            loop.call_soon_threadsafe(main.cancel)

    # -- coroutine functions ------------------------------------------------------------------------------------------

    async def make_cancellable(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run the job's coroutine, raising ``CancelledError`` in it if the job is cancelled."""
        loop = asyncio.get_running_loop()
        self._main = asyncio.current_task()
        self._loop = loop
        loop.add_reader(self._channel.descriptor, self._read_available, loop)
        timer = loop.call_later(LISTEN_SECONDS, self._listen)
        try:
            return await work
        finally:
            self._loop = self._main = None
            timer.cancel()
            loop.remove_reader(self._channel.descriptor)

    def _read_available(self, loop: asyncio.AbstractEventLoop) -> None:
        self._read_available_replies()
        if self._channel.is_over:
            loop.remove_reader(self._channel.descriptor)
