"""The executor's ends of the socket and pipes that connect it to the backend."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
from collections import deque

from blixard.execution.backends.executor.messages import (
    CALL_TAG,
    JOIN,
    JOURNAL_TAG,
    LENGTH_BYTES,
    MAX_JOURNAL_ENTRY_BYTES,
    NUMBER_BYTES,
    REPLY_TAG,
    CallBatch,
    CallResult,
    ExecutorCall,
    decode_calls,
    encode,
)
from blixard.execution.backends.packets import PacketReader, new_buffer, send_packet
from blixard.system.packet_socket import adopt_socket

MAX_DELAY_MICROSECONDS = 1_000
"""Maximum delay before a result is sent to the backend while more calls are queued in the executor."""
_BUFFER = new_buffer()
"""The receive buffer for single-call processes. Forks inherit it and copy only the pages that they write to."""


class SingleCallChannel:
    """The channel of a process that runs one call."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._reader = PacketReader(channel, buffer=_BUFFER)
        self.number = bytes(NUMBER_BYTES)
        """The number of the running call."""
        self.is_idle = True
        """Whether no more calls are queued in this process."""

    def next(self) -> tuple[CallBatch, ExecutorCall] | None:
        """Wait for the call and return it, or None if the backend has exited."""
        received = self._reader.receive()
        if received is None:
            return None
        calls = decode_calls(received[0])
        self.number = _encode_call_number(calls.calls[0])
        return calls, calls.calls[0]

    def queue(self, packet: bytes) -> None:
        """Ignore further calls, because this process runs only one."""

    def send_result(self, result: CallResult) -> None:
        send_packet(self._channel, encode(result))


NO_MORE = bytes(NUMBER_BYTES)
"""A sentinel ticket: the backend no longer needs this process."""


class PipelinedChannel:
    """The channel of a reusable executor, which may start a call only after reading its ticket.

    The backend can withdraw unread tickets. While more calls are queued, results are written to the journal, a pipe
    that outlives this process. The backend reads it after a message on the channel, or when it needs to know which call
    is running.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._reader = PacketReader(channel)
        received = self._reader.receive()
        if received is None or received[0] != JOIN:
            raise ConnectionError("the backend disconnected before the handshake")
        self._tickets, self._journal, *queue = received[1]
        self._queue = PacketReader(adopt_socket(queue[0])) if queue else None
        """The call queue of a forking executor. Its children read the channel and could not put a call back."""
        self._late_replies = PacketReader(channel, is_nonblocking=True, buffer=_BUFFER)
        self._poll = select.poll()
        self._poll.register(self._tickets, select.POLLIN)
        self._batch: CallBatch | None = None
        self._calls: deque[ExecutorCall] = deque()
        self._queued: deque[CallBatch] = deque()
        """Calls that arrived while a job was waiting for a reply."""
        self._has_journaled = False
        self._last_result_at = 0
        self.number = bytes(NUMBER_BYTES)

    @property
    def is_idle(self) -> bool:
        return not self._calls and not self._queued

    def next(self) -> tuple[CallBatch, ExecutorCall] | None:
        ticket = self._take_ticket()
        if ticket in (b"", NO_MORE):
            return None
        self.number = ticket
        number = int.from_bytes(ticket, "little")
        while True:
            while self._calls:
                call = self._calls.popleft()
                if call.number == number:
                    assert self._batch is not None
                    return self._batch, call
            batch = self._queued.popleft() if self._queued else self._receive()
            if batch is None:
                return None
            self._batch = batch
            self._calls.extend(batch.calls)

    def _receive(self) -> CallBatch | None:
        if self._queue is not None:
            self._drop_late_replies()
            received = self._queue.receive()
            return None if received is None else decode_calls(received[0])
        while (received := self._reader.receive()) is not None:
            if received[0][:1] != REPLY_TAG:  # Skip late replies to earlier calls.
                return decode_calls(received[0])
        return None

    def _drop_late_replies(self) -> None:
        """Drain stale replies from the channel, which otherwise only forked children read."""
        with contextlib.suppress(BlockingIOError):
            while self._late_replies.receive() is not None:
                pass

    def queue(self, packet: bytes) -> None:
        """Queue calls that arrived while another call is running."""
        self._queued.append(decode_calls(packet))

    def send_result(self, result: CallResult) -> None:
        data = encode(result)
        self._has_journaled = self._can_defer(result, data) and write_journal(self._journal, data)
        if not self._has_journaled:
            send_packet(self._channel, data)
            self._last_result_at = result.finished_at

    def _take_ticket(self) -> bytes:
        while True:
            try:
                return os.read(self._tickets, NUMBER_BYTES)
            except BlockingIOError:
                self._announce_journal()
                self._poll.poll()

    def _announce_journal(self) -> None:
        """Announce the journal's results before blocking, because the calls after them were reclaimed."""
        if self._has_journaled:
            self._has_journaled = False
            send_packet(self._channel, JOURNAL_TAG + self.number)

    def _can_defer(self, result: CallResult, data: bytes) -> bool:
        return (
            bool(self._calls)
            and len(data) <= MAX_JOURNAL_ENTRY_BYTES
            and result.finished_at - self._last_result_at < MAX_DELAY_MICROSECONDS
            and result.retire is None
            and not result.native_stdout
            and not result.native_stderr
        )


def write_journal(journal: int, data: bytes) -> bool:
    """Append a result to the journal, or return False if it is full."""
    try:
        os.write(journal, len(data).to_bytes(LENGTH_BYTES, "little") + data)
    except BlockingIOError:  # the pipe is small if the user has reached the limit on total pipe size
        return False
    return True


class JobCallChannel:
    """The channel of the running call. It sends job calls, receives their replies, and queues new executor calls."""

    def __init__(self, channel: socket.socket, line: SingleCallChannel | PipelinedChannel) -> None:
        self.descriptor = channel.fileno()
        self.is_over = False
        self._channel = channel
        self._line = line
        self._call_head = CALL_TAG + line.number
        self._reply_head = REPLY_TAG + line.number
        self._reader = PacketReader(channel, is_nonblocking=True)
        self._poll = select.poll()
        self._poll.register(channel, select.POLLIN)
        self._lock = threading.Lock()

    def close(self) -> None:
        """Stop receiving, so that a thread which outlives its job cannot take the packets of the next one."""
        with self._lock:
            self.is_over = True

    def send(self, data: bytes) -> None:
        send_packet(self._channel, self._call_head + data)

    def receive(self, *, wait: bool) -> bytes | None:
        """Return the next reply, or None if a different packet was read or the channel is closed (``is_over``)."""
        if wait and not self.is_over:
            self._poll.poll()
        with self._lock:  # Once ``close`` returns, every call that was read here must be queued.
            received = None if self.is_over else self._reader.receive()
            if received is None:
                self.is_over = True
                return None
            packet = bytes(received[0])
            if packet.startswith(self._reply_head):
                return packet[len(self._reply_head) :]
            if packet[:1] != REPLY_TAG:
                self._line.queue(packet)
            return None


def _encode_call_number(call: ExecutorCall) -> bytes:
    return call.number.to_bytes(NUMBER_BYTES, "little")
