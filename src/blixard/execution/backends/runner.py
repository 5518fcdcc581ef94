"""The worker's side of one job process: its supervisor's socket, its channel and its output pipes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from blixard.domain.job_io.job_call import JobReply, decode_call, encode
from blixard.domain.rules.limits import MAX_ALLOWED_HOSTS, MAX_OPEN_JOB_CALLS
from blixard.execution.backends.attempt import Attempt
from blixard.execution.backends.channel_reader import read_packets
from blixard.execution.backends.contract import OutputStream
from blixard.execution.backends.executor.messages import (
    CALL_TAG,
    JOIN,
    JOURNAL_TAG,
    NUMBER_BYTES,
    REPLY_TAG,
    STDERR_TAG,
    STDOUT_TAG,
    CallResult,
    decode_calls,
    decode_result,
)
from blixard.execution.backends.leftover_processes import FINISH_SECONDS
from blixard.execution.backends.packets import (
    InvalidPacket,
    PacketReader,
    close_all,
    create_memfd,
    receive_after_reset,
    send_packet,
)
from blixard.execution.backends.pipeline import Pipeline
from blixard.execution.backends.readiness import add_socket_reader
from blixard.execution.backends.reports import ReportPipe
from blixard.execution.backends.sandbox.plan import SELF_CONTAINED
from blixard.execution.backends.zygote.client import ZygoteClient
from blixard.execution.backends.zygote.messages import (
    KILL,
    OPEN_TO_JOB,
    TERMINATE,
    CodeLocation,
    ControlMessage,
    DiskFull,
    Exited,
    Forgotten,
    Launch,
    Listening,
    MemoryExceeded,
    Role,
    SpawnFailed,
    Starting,
    Unfinished,
    decode_control,
)
from blixard.system.descriptors import count_unread, resize_pipe, set_pipe_mode
from blixard.system.packet_socket import RECEIVE_FLAGS, create_socket_pair

CHANNEL_BYTES = 128 * 1024
"""A channel's buffer size in each direction. Linux doubles it and charges at least 800 bytes per packet."""
PIPE_BYTES = 1024 * 1024
"""Requested size of a job's output pipes, so that the job rarely waits for its worker."""
_READ_BYTES = 256 * 1024
MAX_UNSENT_REPLIES = 4 * MAX_OPEN_JOB_CALLS
"""Maximum number of replies queued for a job that does not read them. Only malicious code makes this many calls."""
INVALID_PACKET_ERRORS = (InvalidPacket, msgspec.DecodeError, UnicodeDecodeError, RecursionError, IndexError)
"""Exceptions that parsing a malicious packet can raise."""
PAUSE_SECONDS = 0.02
"""How long reading pauses when a job produces output faster than it can be stored."""
_DATA = 1 + NUMBER_BYTES
_OUTPUT = {STDOUT_TAG[0]: OutputStream.STDOUT, STDERR_TAG[0]: OutputStream.STDERR}


class RunnerOwner(Protocol):
    """Receives the events of a runner, on the event loop."""

    def on_result(self, runner: Runner, attempt: Attempt, result: CallResult) -> None:
        """Handle the result of the attempt's call. All of its output has already been forwarded."""

    def on_exiting(self, runner: Runner) -> None:
        """Handle a ``is_self_contained`` runner returning its only result.

        ``on_exit`` follows when its processes exit.
        """

    def on_listening(self, runner: Runner, listeners: list[socket.socket]) -> None:
        """Take ownership of the listening sockets of the job's sandbox."""

    def on_exit(self, runner: Runner, unread: list[Attempt], end: Exited | SpawnFailed | None) -> None:
        """Handle the exit of the runner's last process. All output has already been forwarded.

        ``end`` is None if the runner was killed externally. ``unread`` holds the attempts that it never read, and
        ``runner.sent`` those that it started but did not finish.
        """


class Runner:
    """A process that runs either one command or the calls that it receives over a channel.

    Unusable after ``on_exit``.
    """

    is_self_contained = False
    """Whether the sandbox has no grants, inputs or network, so that no other job can observe its processes exiting."""
    exiting_since = 0.0
    """Event loop time at which ``RunnerOwner.on_exiting`` was called, or 0."""
    unfinished = ""
    """The message that lists the processes a command left running."""

    def __init__(self, owner: RunnerOwner, *, code: str | None, is_single_use: bool) -> None:
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self.code = code
        """The ``Plan.code`` that a reusable executor is bound to."""
        self.is_single_use = is_single_use
        self.sent: deque[Attempt] = deque()
        self.head_since = 0.0
        self.depth = 0
        self.is_gone = False
        self.is_ending = False
        """Whether the runner gets no more calls, because it was told to exit or announced that it will."""
        self.has_started = False
        """Whether the job's own code may have run."""
        self.has_result = False
        self.is_broken = False
        self.output: str | None = None
        """See ``Launch.output``."""
        self.requested_at = time.time()
        """When the process was requested."""
        self.is_sandboxed = False
        """If true, only the supervisor can extract output files, after all processes have exited."""
        self.code_copy: CodeLocation | None = None
        """See ``Launch.code``."""
        self.has_output_files = False
        """Whether the supervisor found output files."""
        self.stray_files: tuple[str, ...] = ()
        """Stray files: those that the job wrote outside its output directory."""
        self.is_disk_full = False
        self.problem: str | None = None
        """Why the output files could not be saved."""
        self.suspect: Attempt | None = None
        """The attempt that corrupted the channel, if no other could have."""
        self._revoked: list[Attempt] = []
        """Attempts that were reclaimed when the channel was corrupted."""
        self._last_result_at = 0
        """Timestamp of the most recently read result, in microseconds since the epoch."""
        self._held: tuple[Attempt, CallResult] | None = None
        self._replies: deque[bytes] = deque()
        self._control: socket.socket | None = None
        self._channel: socket.socket | None = None
        self._child_end: socket.socket | None = None
        self._queue: tuple[socket.socket, ...] = ()
        """The socket pair over which a forking executor receives calls, because its children read the channel."""
        self._pipeline: Pipeline | None = None
        self._pipes: dict[OutputStream, int] = {}
        self._report_pipe: ReportPipe | None = None
        self._listens_to_pipes = False
        self._has_channel = False
        self._pause: asyncio.TimerHandle | None = None
        """Set while reading is paused to apply backpressure to the job."""

    # -- startup ------------------------------------------------------------------------------------------------------

    def spawn(self, zygote: ZygoteClient, launch: Launch, stdin: Path | None, report_path: str | None = None) -> None:
        """Request the process from the zygote. Raises ``OSError`` on failure, without leaking file descriptors."""
        child_ends: dict[Role, int] = {}
        self.output = launch.output
        self.is_sandboxed = launch.plan is not None
        self.is_self_contained = self.is_single_use and launch.layout == SELF_CONTAINED
        self.code_copy = launch.code
        try:
            self._open(child_ends, with_channel=not launch.argv, forks=launch.forks)
            if report_path is not None:
                self._report_pipe = ReportPipe(report_path, self._parse_reports)
            child_ends[Role.STDIN] = os.open(os.devnull if stdin is None else stdin, os.O_RDONLY | os.O_CLOEXEC)
            child_ends[Role.LAUNCH] = create_memfd(encode(launch))
            zygote.spawn(launch, child_ends)
        except OSError:
            self._close()
            raise
        finally:
            for descriptor in child_ends.values():
                os.close(descriptor)
        assert self._control is not None
        add_socket_reader(self._loop, self._control, self._on_control_readable)
        # Pass file descriptors here and below. Given a socket object, the event loop internally raises an exception
        # whose message is expensive to build.
        if self._channel is not None:
            self._loop.add_reader(self._channel.fileno(), self._on_channel_readable)
        if self.is_single_use:
            self.add_pipe_readers()

    def _open(self, child_ends: dict[Role, int], *, with_channel: bool, forks: bool) -> None:
        self._has_channel = with_channel
        self._control, child_control = create_socket_pair()
        child_ends[Role.CONTROL] = child_control.detach()
        self._control.setblocking(False)
        if with_channel:
            self._channel, self._child_end = create_socket_pair()
            self._channel.setblocking(False)
            for sock in (self._channel, self._child_end):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHANNEL_BYTES)
            self._reader = PacketReader(self._channel)
            if not self.is_single_use:
                if forks:
                    self._queue = create_socket_pair()
                    self._queue[0].setblocking(False)
                self._pipeline = Pipeline()
                self._pipeline.join(self._channel, *(sock.fileno() for sock in self._queue[1:]))
            child_ends[Role.CHANNEL] = os.dup(self._child_end.fileno())
        for stream, role in ((OutputStream.STDOUT, Role.STDOUT), (OutputStream.STDERR, Role.STDERR)):
            self._pipes[stream], child_ends[role] = os.pipe()
            os.set_blocking(self._pipes[stream], False)
            set_pipe_mode(child_ends[role], OPEN_TO_JOB)
            resize_pipe(self._pipes[stream], PIPE_BYTES)

    @property
    def has_channel(self) -> bool:
        return self._has_channel

    @property
    def needs_tick(self) -> bool:
        """Whether the tick must check this runner. A started single-use job needs that only for its timeouts."""
        if not self.sent:
            return False
        head = self.sent[0]
        is_quiet = self.is_single_use and head.is_start_reported and not self._replies
        return not is_quiet or head.next_check_time(self) is not None

    # -- calls --------------------------------------------------------------------------------------------------------

    def send(self, attempts: Sequence[Attempt], packet: bytes) -> bool:
        """Queue calls as one ``CallBatch`` after those already sent. Return False if the socket is full."""
        assert self._channel is not None
        if self._listens_to_pipes and not self.is_single_use:
            self._remove_pipe_readers()
        try:
            send_packet(self._queue[0] if self._queue else self._channel, packet)
        except BlockingIOError:
            if not self.sent:
                self._discard_reclaimed()
            return False
        if not self.sent:
            self.head_since = self._loop.time()
        self.sent.extend(attempts)
        if self._pipeline is not None:
            self._pipeline.issue_tickets([attempt.number for attempt in attempts])
        return True

    def _discard_reclaimed(self) -> None:
        """Empty the socket of an executor that has no calls.

        The packets of reclaimed calls can fill it, and the executor reads none until it gets a ticket for a new call.
        """
        end = self._queue[1] if self._queue else self._child_end
        assert end is not None
        with contextlib.suppress(BlockingIOError):
            # An executor that is still starting needs its first packet, so a later try empties the socket.
            while end.recv(len(JOIN), socket.MSG_PEEK | socket.MSG_DONTWAIT) not in (JOIN, b""):
                end.recv(1, socket.MSG_DONTWAIT)  # The kernel drops the rest of the packet, with its descriptors.

    def unfinished_attempts(self) -> list[Attempt]:
        """Return the attempts without an outcome: sent, reclaimed, or held until their process exits."""
        return [*self.sent, *self._revoked, *([] if self._held is None else [self._held[0]])]

    def reclaim_unstarted(self) -> list[Attempt]:
        """Reclaim and return every call that the process has not started, and read all results.

        Afterwards the process has at most one call, the running one.
        """
        taken = self._reclaim()
        self.read_results()
        return taken

    def _reclaim(self) -> list[Attempt]:
        numbers = self._reclaim_unread() if self._pipeline is None else self._pipeline.revoke_tickets()
        taken = [attempt for attempt in self.sent if attempt.number in numbers]
        if taken:
            self.sent = deque(attempt for attempt in self.sent if attempt.number not in numbers)
        return taken

    def _reclaim_unread(self) -> set[int]:
        numbers: set[int] = set()
        if self._child_end is None:
            return numbers
        reader = PacketReader(self._child_end, is_nonblocking=True)
        with contextlib.suppress(BlockingIOError):
            while (received := reader.receive()) is not None:
                close_all(received[1])
                if received[0][:1] != REPLY_TAG:
                    numbers.update(call.number for call in decode_calls(received[0]).calls)
        return numbers

    def read_results(self) -> None:
        """Read all results from the channel and the journal, along with the output that precedes each."""
        if self.is_broken:
            return
        try:
            # Read the journal first, so that the channel already holds the output of every call it lists.
            newest = 0 if self._pipeline is None else self._pipeline.poll()
            self.read_channel()
            if not self.is_broken:
                self._handle_journaled(newest + 1)
        except INVALID_PACKET_ERRORS:
            self._mark_broken()

    def _on_channel_readable(self) -> None:
        if not self._throttle_reading():
            self.read_channel()

    def read_channel(self) -> None:
        if not self._is_readable():
            return
        try:
            for packet in filter(None, read_packets(self._reader)):
                self._handle_packet(packet)
                if not self._is_readable():
                    return
        except INVALID_PACKET_ERRORS:
            self._mark_broken()
        else:
            self._update_head_start_time()

    def _is_readable(self) -> bool:
        return self._channel is not None and not self.is_broken

    def _mark_broken(self) -> None:
        """Kill the process and ignore further packets, because a job has written to the channel."""
        if self.is_broken:
            return
        self.is_broken = True
        self._revoked = self._reclaim()
        if len(self.sent) == 1 and not self._has_journal_entries():
            self.suspect = self.sent[0]
        if self._channel is not None:
            self._loop.remove_reader(self._channel.fileno())
        self.kill()

    def _has_journal_entries(self) -> bool:
        try:
            return self._pipeline is not None and self._pipeline.poll() > 0
        except INVALID_PACKET_ERRORS:
            return True

    def _handle_packet(self, packet: bytes) -> None:
        stream = _OUTPUT.get(packet[0])
        if stream is not None:
            self._handle_output(stream, int.from_bytes(packet[1:_DATA], "little"), packet[_DATA:])
        elif packet[0] == CALL_TAG[0]:
            self._handle_call(int.from_bytes(packet[1:_DATA], "little"), packet[_DATA:])
        elif packet[0] == JOURNAL_TAG[0]:
            self._catch_up(int.from_bytes(packet[1:_DATA], "little") + 1)
        else:
            result = decode_result(packet)
            self._catch_up(result.number)
            self._handle_result(result)

    def _handle_output(self, stream: OutputStream, number: int, data: bytes) -> None:
        self._catch_up(number)
        if self.sent and self.sent[0].number == number:  # Ignore messages from processes left over from earlier calls.
            self.sent[0].write(stream, data)

    def _handle_call(self, number: int, data: bytes) -> None:
        call = decode_call(data)
        self._catch_up(number)
        if self.sent and self.sent[0].number == number:
            self.sent[0].call(call)

    def reply(self, attempt: Attempt, reply: JobReply) -> None:
        """Send a reply or a cancellation to the running job. If the socket is full, the next ``flush`` sends it."""
        if not self.sent or self.sent[0] is not attempt or self._channel is None or self.is_broken:
            return
        self._replies.append(REPLY_TAG + attempt.number.to_bytes(NUMBER_BYTES, "little") + encode(reply))
        self.flush()
        if len(self._replies) > MAX_UNSENT_REPLIES:
            self._mark_broken()

    def flush(self) -> None:
        """Send the replies that did not fit in the socket buffer."""
        with contextlib.suppress(BlockingIOError):
            while self._replies and self._channel is not None:
                send_packet(self._channel, self._replies[0])
                self._replies.popleft()

    def _catch_up(self, number: int) -> None:
        """Process the results of all calls before this one."""
        if self._pipeline is not None and self.sent and self.sent[0].number < number:
            self._pipeline.poll()
            self._handle_journaled(number)

    def _handle_journaled(self, before: int) -> None:
        if self._pipeline is not None:
            for result in self._pipeline.pop_results_before(before):
                self._handle_result(result)
            self._update_head_start_time()

    def _handle_result(self, result: CallResult) -> None:
        attempt = self.sent[0]
        if attempt.number != result.number:
            raise InvalidPacket("result received out of order")
        self.sent.popleft()
        self.has_result = True
        self._last_result_at = result.finished_at
        if result.native_stdout or result.native_stderr:
            self._read_native_output(attempt, result)
        if result.retire is None and not self.is_single_use:
            self._owner.on_result(self, attempt, result)
        else:  # the outcome must wait until the process exits
            self.is_ending = True
            self._held = (attempt, result)
            if not self.is_single_use:
                self._loop.call_later(FINISH_SECONDS, self.kill)
            if self.is_self_contained:
                self.exiting_since = self._loop.time()
                self._owner.on_exiting(self)

    def set_start_time(self) -> None:
        """Set the running attempt's start time, unless it is already known."""
        head = self.sent[0]
        if head.started_at is None:
            head.started_at = int((time.time() - self._loop.time() + self.head_since) * 1e6)

    def _update_head_start_time(self) -> None:
        """Set ``head_since`` to when the last result was produced (not read), which is when the next call started."""
        if self._last_result_at:
            now = self._loop.time()
            self.head_since = min(now, max(self.head_since, now - time.time() + self._last_result_at / 1e6))
            self._last_result_at = 0

    def _read_native_output(self, attempt: Attempt, result: CallResult) -> None:
        for stream, count in ((OutputStream.STDOUT, result.native_stdout), (OutputStream.STDERR, result.native_stderr)):
            left = count
            with contextlib.suppress(BlockingIOError):  # The pipe's reader callback may have consumed some of the data.
                while left > 0 and (data := os.read(self._pipes[stream], min(left, _READ_BYTES))):
                    left -= len(data)
                    attempt.write(stream, data)

    # -- output of native code and child processes --------------------------------------------------------------------

    def add_pipe_readers(self) -> None:
        """Read the pipes as data arrives.

        Call this only while the process has at most one call, because all output is attributed to that call.
        """
        if not self._listens_to_pipes:
            self._listens_to_pipes = True
            for stream in self._pipes:
                self._loop.add_reader(self._pipes[stream], self._read_pipe, stream)

    def _remove_pipe_readers(self) -> None:
        self._listens_to_pipes = False
        for descriptor in self._pipes.values():
            self._loop.remove_reader(descriptor)

    def _throttle_reading(self) -> bool:
        """Pause reading briefly if output arrives faster than it can be stored. Return whether reading was paused."""
        must_wait = self.sent[0].execution.must_wait if self.is_single_use and self.sent else None
        if must_wait is None or not must_wait():
            return False
        if self._channel is not None:
            self._loop.remove_reader(self._channel.fileno())
        for descriptor in self._pipes.values():
            self._loop.remove_reader(descriptor)
        self._pause = self._loop.call_later(PAUSE_SECONDS, self._resume_reading)
        return True

    def _resume_reading(self) -> None:
        if self.sent:
            self.sent[0].last_call_at = self._loop.time()  # heartbeats sent during the pause are still unread
        if self._channel is not None and not self.is_broken:
            self._loop.add_reader(self._channel.fileno(), self._on_channel_readable)
        for stream in self._pipes:
            self._loop.add_reader(self._pipes[stream], self._read_pipe, stream)

    def _read_pipe(self, stream: OutputStream) -> None:
        if self._throttle_reading():
            return
        size = count_unread(self._pipes[stream])
        if not self.is_single_use:
            self.read_results()  # if the call has finished, its result accounts for the pipe's content
            if not self.sent:
                self._drain_leftover(stream)
                return
        elif self._has_channel:
            self.read_channel()
        # Everything printed before this output has been read. To preserve the order with later prints, read no more
        # than ``size`` bytes.
        self._read_chunk(stream, size)

    def _parse_reports(self, data: bytes) -> None:
        if self.sent:
            self.sent[0].parse_reports(data)

    def _drain_leftover(self, stream: OutputStream) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._pipes[stream], _READ_BYTES)

    def _read_chunk(self, stream: OutputStream, limit: int) -> None:
        """Read up to ``limit`` bytes. If ``limit`` is 0, check for EOF."""
        left = limit or _READ_BYTES
        with contextlib.suppress(BlockingIOError):
            while left > 0:
                data = os.read(self._pipes[stream], min(left, _READ_BYTES))
                if not data:
                    self._loop.remove_reader(self._pipes[stream])
                    return
                left -= len(data)
                if self.sent:
                    self.sent[0].write(stream, data)
                elif self._held is not None:
                    self._held[0].write(stream, data)

    # -- shutdown -----------------------------------------------------------------------------------------------------

    def terminate(self) -> None:
        """Send SIGTERM to the job's process group."""
        self._send_control(TERMINATE)

    def stop_idle(self) -> None:
        """Stop a process that has no calls; ``on_exit`` follows. An executor gets a moment for deferred cleanup."""
        if self._pipeline is None or self.sent or self.is_ending:
            self.kill()
            return
        self.is_ending = True
        try:
            self._pipeline.end()
        except OSError:  # The runner has exited or is not reading.
            self.kill()
        else:
            self._loop.call_later(FINISH_SECONDS, self.kill)

    def kill(self) -> None:
        """Kill all processes of the runner; ``on_exit`` follows."""
        self._send_control(KILL)

    def _send_control(self, command: bytes) -> None:
        self.is_ending = True
        if self._control is not None:
            with contextlib.suppress(OSError):  # the supervisor has exited, which the control socket will report
                self._control.send(command)

    def _on_control_readable(self) -> None:
        control = self._control
        assert control is not None
        try:
            data, descriptors, _, _ = receive_after_reset(
                lambda: socket.recv_fds(control, 65536, MAX_ALLOWED_HOSTS, RECEIVE_FLAGS)
            )
        except BlockingIOError:
            return
        message: ControlMessage | None = decode_control(data) if data else None
        if isinstance(message, Starting):
            self.has_started = True
        elif isinstance(message, Listening):
            self._owner.on_listening(self, [socket.socket(fileno=descriptor) for descriptor in descriptors])
        elif isinstance(message, Forgotten):
            self.stray_files += message.names
        elif isinstance(message, Unfinished):
            self.unfinished = message.line
        elif isinstance(message, MemoryExceeded):
            if self.sent:
                self.sent[0].warn(message.line)
                self.sent[0].has_exceeded_memory |= message.has_killed
        elif isinstance(message, DiskFull):
            self.is_disk_full = True
        else:
            self._handle_exit(message)

    def _handle_exit(self, message: Exited | SpawnFailed | None) -> None:
        """Read everything that remains, then report the exit to the owner."""
        unread = [*self.reclaim_unstarted(), *self._revoked]
        for stream in list(self._pipes):
            self._read_chunk(stream, 1 << 30)
        self.is_gone = True
        self.has_output_files = isinstance(message, Exited) and message.left_files
        self.problem = message.problem if isinstance(message, Exited) else None
        self._close()
        held, self._held = self._held, None
        takes_output = self.is_single_use or self.is_sandboxed
        if held is not None and message is None and takes_output and self.output is not None:
            self.sent.append(held[0])  # The call is incomplete, since its output files were never collected.
        elif held is not None:
            self._owner.on_result(self, *held)
        self._owner.on_exit(self, unread, message)

    def _close(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
        for sock in (self._control, self._channel, self._child_end, *self._queue):
            if sock is not None:
                self._loop.remove_reader(sock.fileno())
                sock.close()
        if self._pipeline is not None:
            self._pipeline.close()
        if self._report_pipe is not None:
            self._report_pipe.close()
        for descriptor in self._pipes.values():
            self._loop.remove_reader(descriptor)
            os.close(descriptor)
        self._control = self._channel = self._child_end = self._pipeline = self._report_pipe = None
        self._queue = ()
        self._pipes = {}
