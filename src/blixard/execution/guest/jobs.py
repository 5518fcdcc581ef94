"""Runs one job in the guest and cleans up after it."""

from __future__ import annotations

import math
import os
import select
import time
from collections.abc import Iterator
from typing import Any, Protocol  # Any is used for decoded JSON.

from blixard.domain.job_io.log import format_log_message
from blixard.execution.backends.executor.messages import NUMBER_BYTES, REPORT_LINE_TAG, STDERR_TAG, STDOUT_TAG
from blixard.execution.backends.files.output_limits import is_full
from blixard.execution.backends.files.work_files import FileStates, WorkRules, snapshot_files, stash_work_files
from blixard.execution.backends.leftover_processes import FINISH_SECONDS, format_killed_processes
from blixard.execution.backends.packets import InvalidPacket, PacketReader, close_all, send_packet
from blixard.execution.backends.sandbox.plan import WORK, ImagePython
from blixard.execution.backends.zygote.messages import PYTHON_ENTRY, Launch, encode
from blixard.execution.guest.channels import ChannelAgent, ChannelInput, ChannelOutput
from blixard.execution.guest.files import ChangedFiles, FileExtractor, stream_output
from blixard.execution.guest.port import Inbox
from blixard.execution.guest.protocol import (
    CHUNK_BYTES,
    KILL,
    WINDOW,
    DataStream,
    FrameKind,
    Malformed,
    PacketAssembler,
    encode_packet,
)
from blixard.execution.guest.runner import DAEMON_ENTRY, Bind
from blixard.execution.guest.sandbox import GuestSandbox, open_report_pipe
from blixard.system.descriptors import count_unread

MAX_UNSENT = 256
"""Maximum number of packets buffered for a job that is not reading them."""
_STREAMS = {STDOUT_TAG: DataStream.STDOUT, STDERR_TAG: DataStream.STDERR, REPORT_LINE_TAG: DataStream.TOLD}
"""Packet tags whose payload is sent to the host on a dedicated stream. Other packets are forwarded unchanged."""
_HEAD_BYTES = 1 + NUMBER_BYTES


class JobAgent(ChannelAgent, Protocol):
    """The part of the agent that jobs use."""

    inbox: Inbox
    jobs_done: int

    def log(self, text: str) -> None: ...

    def acquire_sandbox(self, *, is_fresh: bool) -> GuestSandbox: ...

    def watch(self, sandbox: GuestSandbox) -> None: ...


class GuestJob:
    """Receives a job's files, starts it, forwards its output, and reports its exit to the host."""

    def __init__(self, agent: JobAgent, number: int, request: dict[str, Any]) -> None:
        self.agent = agent
        self.number = number
        self.output = ChannelOutput(agent, number)
        self._request = request
        binds = request.get("binds", [])
        self._binds: list[dict[str, Any]] = binds
        own = frozenset(bind["name"] for bind in binds if bind.get("writable"))
        as_root = bool(request.get("as_root"))
        self._sandbox = agent.acquire_sandbox(is_fresh=bool(binds) or as_root)
        self._sandbox.as_root = as_root
        self._extractor: FileExtractor | None = FileExtractor(self._sandbox.directory, as_root=as_root)
        self._changed = ChangedFiles(self._sandbox.directory, own) if own else None
        self._returned_files: Iterator[bytes] | None = self._iter_returned_files()
        self._packets = PacketAssembler()
        self._early: list[bytes] = []
        self._unsent: list[bytes] = []
        self._writable = -1
        self._is_launched = False
        self._staged: FileStates = {}
        self._lost_files: tuple[str, ...] = ()
        self._should_start = True
        self._code: int | None = None
        self._killed_at = math.inf
        """When to kill the job's leftover processes."""
        self._error: dict[str, Any] | None = None
        self._left = int(request.get("max_output", 1 << 40))
        self._output_bytes = 0
        self._input: ChannelInput | None = None

    # -- Input from the host --

    def handle_frame(self, kind: int, body: bytes) -> None:
        match kind:
            case FrameKind.DATA:
                self._handle_data(body[0], body[1:])
            case FrameKind.END:
                self._handle_eof(body[0])
            case FrameKind.WINDOW:
                self.output.credit += WINDOW.unpack(body)[0]
                self.advance()
            case FrameKind.SIGNAL:
                self._handle_signal(WINDOW.unpack(body)[0])

    def _handle_data(self, stream: int, body: bytes) -> None:
        if stream == DataStream.STDIN and self._input is not None:
            self._input.feed(body)
            return
        data: bytes | memoryview = body
        if stream == DataStream.INBOX:
            stream, data = self.agent.inbox.read(body)
        self.agent.port.send(FrameKind.WINDOW, self.number, WINDOW.pack(len(body)))
        if stream == DataStream.FILES:
            self._handle_files(data)
        elif stream == DataStream.PACKET:
            for packet in self._packets.feed(data):
                self._handle_packet(packet)
        elif stream != DataStream.STDIN:
            raise Malformed(f"data on unexpected stream {stream} for a job")

    def _handle_files(self, data: bytes | memoryview) -> None:
        if self._extractor is None:
            return
        try:
            self._sandbox.lift_limits()
            self._extractor.feed(data)
        except OSError as error:
            self._extractor.close()
            self._extractor = None
            self._fail("FilesNotPlaced", f"cannot copy the job's files into the guest: {error}")

    def _handle_packet(self, packet: bytes) -> None:
        if not self._is_launched:
            self._early.append(packet)
        elif self._sandbox.channel is not None:
            self._send_packet(packet)

    def _send_packet(self, packet: bytes) -> None:
        self._unsent.append(packet)
        self._send_packets()
        if len(self._unsent) > MAX_UNSENT:
            self._unsent.clear()
            self._kill_for_protocol_error("the job is making calls without reading the replies")

    def _send_packets(self, _: int = 0) -> None:
        """Send the packets that fit in the job's socket, and retry the rest when it becomes writable."""
        assert self._sandbox.channel is not None
        try:
            while self._unsent:
                send_packet(self._sandbox.channel, self._unsent[0])
                self._unsent.pop(0)
        except BlockingIOError:
            if self._writable < 0:
                self._writable = os.dup(self._sandbox.channel.fileno())  # the original is polled for reads
                self.agent.listen(self._writable, self._send_packets, select.EPOLLOUT)
            return
        except OSError as error:  # the job has exited, which is reported separately
            self.agent.log(f"cannot send a packet to the job: {error}")
            self._unsent.clear()
        self._stop_sending()

    def _stop_sending(self) -> None:
        if self._writable >= 0:
            self.agent.unlisten(self._writable)
            os.close(self._writable)
            self._writable = -1

    def _handle_eof(self, stream: int) -> None:
        if stream == DataStream.FILES:
            self._launch()
        elif stream == DataStream.STDIN and self._input is not None:
            self._input.end()

    def _handle_signal(self, number: int) -> None:
        if number == KILL or not self._is_launched:
            self._should_start = False
            self._sandbox.group.kill()
        else:
            self._sandbox.signal(number)

    # -- Starting the job --

    def _launch(self) -> None:
        """Start the job after all its files have arrived."""
        sandbox = self._sandbox
        if self._extractor is None or not self._should_start:
            self._abort_start()
            return
        self._extractor.end()
        try:
            binds = [self._bind(bind) for bind in self._binds]
            sandbox.create_mount_points(binds)
            if self._request["entry"] == DAEMON_ENTRY:
                sandbox.keep_mount_points()
            if self._changed is not None:
                self._changed.snapshot()
            if not sandbox.pid:
                sandbox.spawn(binds)
                self.agent.watch(sandbox)
            sandbox.limit(self._request["limits"])
        except OSError as error:
            self._fail("RoomFailed", f"cannot create the job's sandbox in the guest: {error}")
            self._abort_start()
            return
        if self._request["entry"] == "command":
            sandbox.descriptors["told"] = open_report_pipe(f"{sandbox.directory}/code")
        self._listen()
        self._staged = snapshot_files(f"{sandbox.directory}/work")
        self._is_launched = True
        self.agent.children[sandbox.pid] = self._on_exit
        launch = Launch(
            working_directory=WORK,
            environment=self._request.get("environment", {}),
            argv=tuple(self._request.get("argv", ())),
            entry=PYTHON_ENTRY if self._request["entry"] == "python" else self._request["entry"],
            python=ImagePython(*python) if (python := self._request.get("python")) else None,
        )
        self.agent.port.send(FrameKind.EVENT, self.number, b'{"event":"started"}')
        for packet in (encode(launch), *self._early):
            self._send_packet(packet)
        self._early.clear()
        if sandbox.status is not None:  # the runner died while waiting
            self._on_exit(sandbox.status)
            self.advance()

    def _bind(self, bind: dict[str, Any]) -> Bind:
        return Bind(f"{self._sandbox.directory}/binds/{bind['name']}", bind["path"], bool(bind.get("writable")))

    def _listen(self) -> None:
        sandbox = self._sandbox
        assert sandbox.channel is not None
        self._input = ChannelInput(self.agent, self.number, sandbox.descriptors.pop("stdin"))
        sandbox.channel.setblocking(False)
        reader = PacketReader(sandbox.channel, is_nonblocking=True)
        self.output.listen(sandbox.channel.fileno(), lambda: self._read_packet(reader))
        if "told" in sandbox.descriptors:
            self.output.listen(sandbox.descriptors["told"], self._read_reports)
        self.output.listen(
            sandbox.descriptors["stdout"], lambda: self._read(DataStream.STDOUT, sandbox.descriptors["stdout"], reader)
        )
        self.output.listen(
            sandbox.descriptors["stderr"], lambda: self._read(DataStream.STDERR, sandbox.descriptors["stderr"], reader)
        )

    def _abort_start(self) -> None:
        """Clean up a job that will never be started."""
        sandbox = self._sandbox
        self._code = -KILL
        if sandbox.pid and sandbox.status is None:
            sandbox.group.kill()
            self.agent.children.pop(sandbox.pid, None)
            os.waitpid(sandbox.pid, 0)
        self.advance()

    def _fail(self, kind: str, message: str) -> None:
        if self._error is None:
            self._error = {"type": kind, "message": message}

    # -- Output of the job --

    def _read(self, stream: int, descriptor: int, printed: PacketReader) -> bool:
        """Forward output from a pipe, after any packets that the job itself has already printed."""
        assert self._sandbox.channel is not None
        size = count_unread(descriptor)  # data that arrives later may have to follow newer packets
        while count_unread(self._sandbox.channel.fileno()):
            if not self.output.is_open:
                return True
            self._read_packet(printed)
        try:
            data = os.read(descriptor, min(size, CHUNK_BYTES) or CHUNK_BYTES)
        except BlockingIOError:
            return self._code is None or not self._sandbox.group.is_empty()
        self._write(stream, data)
        return bool(data)

    def _read_reports(self) -> bool:
        """Forward a command's report lines. The pipe never reaches EOF, since the agent also opens it for writing."""
        try:
            self.output.send(DataStream.TOLD, os.read(self._sandbox.descriptors["told"], CHUNK_BYTES))
        except BlockingIOError:
            return self._code is None or not self._sandbox.group.is_empty()
        return True

    def _write(self, stream: int, data: bytes) -> None:
        """Send output up to the limit, and count all of it."""
        self._output_bytes += len(data)
        data = data[: self._left]
        self._left -= len(data)
        self.output.send(stream, data)

    def _read_packet(self, reader: PacketReader) -> bool:
        try:
            received = reader.receive()
        except BlockingIOError:
            return self._code is None or not self._sandbox.group.is_empty()
        except InvalidPacket as error:
            self._kill_for_protocol_error(str(error))
            return False
        if received is None:
            return False
        packet, descriptors = received
        close_all(descriptors)
        stream = _STREAMS.get(bytes(packet[:1]))
        if stream is None:
            self.output.send(DataStream.PACKET, encode_packet(bytes(packet)))
        elif stream == DataStream.TOLD:
            self.output.send(stream, bytes(packet[_HEAD_BYTES:]))
        else:
            self._write(stream, bytes(packet[_HEAD_BYTES:]))
        return True

    def _kill_for_protocol_error(self, why: str) -> None:
        """Kill a job that violates the packet protocol."""
        self._error = {"type": "ChannelMisused", "message": why, "is_fault_of_job": True}
        self._sandbox.group.kill()

    # -- Exit --

    def _on_exit(self, status: int) -> None:
        self._code = os.waitstatus_to_exitcode(status)
        # Only commands need a grace period here; the Python runner handles its own.
        self._killed_at = time.monotonic() + (FINISH_SECONDS if self._request["entry"] == "command" else 0.0)
        self._kill_leftovers()

    def _kill_leftovers(self) -> None:
        """Kill the job's leftover processes once the grace period is over."""
        group = self._sandbox.group
        if time.monotonic() < self._killed_at or group.is_empty():
            return
        self._killed_at = math.inf
        if self._request["entry"] == "command":
            left = [int(pid) for pid in group.read("cgroup.procs").split()]
            self._write(DataStream.STDERR, format_log_message(format_killed_processes(left)))
        group.kill()

    def advance(self) -> None:
        """Make whatever progress is possible. Called after every event."""
        self.output.push()
        self.output.update_polling()
        self._kill_leftovers()
        if self._code is None or not self._sandbox.group.is_empty() or not self.output.drain():
            return
        if self._returned_files is None or self._send_files(self._returned_files):
            self._report_exit()

    def _send_files(self, files: Iterator[bytes]) -> bool:
        """Send files while the window is open. Return whether all have been sent."""
        while self.output.is_open:
            chunk = next(files, None)
            if chunk is None:
                return self.output.is_empty
            self.output.send(DataStream.FILES, chunk)
        return False

    def _iter_returned_files(self) -> Iterator[bytes]:
        """Lazily yield the changed files and the output directory."""
        if not self._is_launched:
            return
        if self._changed is not None:
            yield from self._changed.stream()
        if self._request.get("output"):
            rules = WorkRules(keeps=bool(self._request.get("keeps_work_files")), staged=self._staged, is_sandboxed=True)
            self._lost_files = stash_work_files(f"{self._sandbox.directory}/work", rules)
            yield from stream_output(self._sandbox.directory)

    def _report_exit(self) -> None:
        sandbox = self._sandbox
        end: dict[str, Any] = {"event": "exited", "code": self._code, "output_bytes": self._output_bytes}
        end["out_of_memory"] = sandbox.group.was_oom_killed()
        end["is_disk_full"] = self._is_launched and is_full(sandbox.directory)
        if self._error is not None:
            end["error"] = self._error
        end["forgotten"] = self._lost_files
        self.agent.send_event(self.number, end)
        if self._input is not None:
            self._input.close()
        if self._extractor is not None:
            self._extractor.close()
        self._stop_sending()
        sandbox.close()
        sandbox.clear()
        self.agent.jobs_done += 1
        self.agent.close_channel(self.number)

    def abandon(self) -> None:
        """Kill the job and discard its output, because the host has disconnected."""
        self.output.drop()
        self._returned_files = None
        if not self._is_launched:
            self._abort_start()
        else:
            self._sandbox.group.kill()
