"""The guest side of a channel: forwards data between file descriptors and the host, with flow control."""

from __future__ import annotations

import errno
import fcntl
import os
import pty
import select
import struct
import termios
from collections.abc import Callable
from typing import Any, Protocol  # Any is used for decoded JSON.

from blixard.execution.backends.sandbox.kernel import close_all_except
from blixard.execution.guest.port import Port
from blixard.execution.guest.protocol import (
    CHUNK_BYTES,
    KILL,
    WINDOW,
    WINDOW_BYTES,
    DataStream,
    FrameKind,
    Malformed,
)
from blixard.execution.guest.sandbox import GuestCgroup

_NOT_EXECUTABLE, _NOT_FOUND = 126, 127
_RESIZE = struct.Struct("<HH")


class ChannelAgent(Protocol):
    """The part of the agent that channels use."""

    port: Port
    environment: dict[str, str]
    children: dict[int, Callable[[int], None]]

    def listen(self, descriptor: int, handler: Callable[[int], None], events: int = select.EPOLLIN) -> None: ...

    def unlisten(self, descriptor: int) -> None: ...

    def send_event(self, number: int, event: dict[str, Any]) -> None: ...

    def close_channel(self, number: int) -> None: ...

    def reset_signals(self) -> None: ...


class ChannelOutput:
    """Sends a channel's data to the host within the flow-control window, and stops reading while any is buffered."""

    def __init__(self, agent: ChannelAgent, number: int) -> None:
        self.agent = agent
        self.number = number
        self.credit = WINDOW_BYTES
        self._waiting: list[tuple[int, memoryview]] = []
        self._sources: dict[int, Callable[[], bool]] = {}
        self._listening: set[int] = set()

    @property
    def is_open(self) -> bool:
        """Whether more data may be read from the sources."""
        return not self._waiting and self.credit > 0 and not self.agent.port.is_congested

    @property
    def is_empty(self) -> bool:
        return not self._waiting

    def send(self, stream: int, data: bytes | memoryview) -> None:
        """Send data, buffering whatever exceeds the window."""
        if data:
            self._waiting.append((stream, memoryview(data)))
            self.push()

    def push(self) -> None:
        while self._waiting and self.credit > 0:
            stream, data = self._waiting[0]
            chunk = data[: min(CHUNK_BYTES, self.credit)]
            self.credit -= len(chunk)
            self.agent.port.send(FrameKind.DATA, self.number, bytes([stream]) + chunk)
            if len(chunk) == len(data):
                self._waiting.pop(0)
            else:
                self._waiting[0] = (stream, data[len(chunk) :])

    def listen(self, descriptor: int, read: Callable[[], bool]) -> None:
        """Call ``read`` whenever the file descriptor is readable, until it returns False for EOF."""
        self._sources[descriptor] = read
        self.update_polling()

    def update_polling(self) -> None:
        """Poll the sources only while the window is open."""
        wanted = set(self._sources) if self.is_open else set()
        for descriptor in self._listening - wanted:
            self.agent.unlisten(descriptor)
        for descriptor in wanted - self._listening:
            self.agent.listen(descriptor, self._read)
        self._listening = wanted

    def _read(self, descriptor: int) -> None:
        if descriptor in self._sources and self.is_open and not self._sources[descriptor]():
            del self._sources[descriptor]
        self.update_polling()

    def drain(self) -> bool:
        """Read the sources to EOF, as far as the window allows. Return whether everything has been sent."""
        for descriptor in list(self._sources):
            while self.is_open and descriptor in self._sources:
                if not self._sources[descriptor]():
                    del self._sources[descriptor]
        self.update_polling()
        return not self._sources and not self._waiting

    def drop(self) -> None:
        """Discard all sources and buffered data."""
        self._sources.clear()
        self._waiting.clear()
        self.update_polling()


class ChannelInput:
    """Writes data from the host to a file descriptor, and replenishes the host's window as it is written."""

    def __init__(self, agent: ChannelAgent, number: int, descriptor: int, *, close: bool = True) -> None:
        self._agent = agent
        self._number = number
        self._descriptor = descriptor
        self._closes = close
        self._data = bytearray()
        self._at_eof = False
        self._is_waiting = False

    def feed(self, data: bytes) -> None:
        self._data += data
        self._write()

    def end(self) -> None:
        self._at_eof = True
        self._write()

    def close(self) -> None:
        if self._is_waiting:
            self._agent.unlisten(self._descriptor)
            self._is_waiting = False
        if self._descriptor >= 0 and self._closes:
            os.close(self._descriptor)
        self._descriptor = -1
        self._data.clear()

    def _write(self, _: int = 0) -> None:
        if self._descriptor < 0:
            self._data.clear()
            return
        try:
            while self._data:
                count = os.write(self._descriptor, self._data[:CHUNK_BYTES])
                del self._data[:count]
                self._agent.port.send(FrameKind.WINDOW, self._number, WINDOW.pack(count))
        except BlockingIOError:
            if not self._is_waiting:
                self._is_waiting = True
                self._agent.listen(self._descriptor, self._write, select.EPOLLOUT)
            return
        except OSError:  # the reader has closed its end
            self.close()
            return
        if self._is_waiting:
            self._is_waiting = False
            self._agent.unlisten(self._descriptor)
        if self._at_eof and self._closes:
            self.close()


class AgentProgram:
    """A program that runs as root outside any job, with pipes or a terminal."""

    def __init__(self, agent: ChannelAgent, number: int, request: dict[str, Any]) -> None:
        self.agent = agent
        self.number = number
        self.output = ChannelOutput(agent, number)
        self._is_terminal = bool(request["terminal"]) if "terminal" in request else False
        self._code: int | None = None
        self._group = GuestCgroup(f"program-{number}")
        self._pid = 0
        self._descriptors: list[int] = []
        self._start(request)

    def _start(self, request: dict[str, Any]) -> None:
        if self._is_terminal:
            main, child_ends = pty.openpty()
            rows, columns = int(request.get("rows", 24)), int(request.get("columns", 80))
            fcntl.ioctl(main, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
            ends, parent_ends = (child_ends, child_ends, child_ends), [main]
        else:
            stdin, parent_stdin = os.pipe2(os.O_CLOEXEC)
            parent_stdout, stdout = os.pipe2(os.O_CLOEXEC)
            parent_stderr, stderr = os.pipe2(os.O_CLOEXEC)
            ends, parent_ends = (stdin, stdout, stderr), [parent_stdin, parent_stdout, parent_stderr]
        self._pid = os.fork()
        if self._pid == 0:
            self._exec_program(request, ends)
        self._group.add_process(self._pid)
        for descriptor in set(ends):
            os.close(descriptor)
        for descriptor in parent_ends:
            os.set_blocking(descriptor, False)
        self._descriptors = parent_ends
        self._input = ChannelInput(self.agent, self.number, parent_ends[0], close=not self._is_terminal)
        self.agent.port.send(FrameKind.EVENT, self.number, b'{"event":"started"}')
        self.agent.children[self._pid] = self._on_exit
        for stream, descriptor in (
            (DataStream.STDOUT, parent_ends[0 if self._is_terminal else 1]),
            (DataStream.STDERR, parent_ends[-1]),
        ):
            if stream == DataStream.STDOUT or not self._is_terminal:
                # The default arguments bind the loop variables.
                self.output.listen(descriptor, lambda s=stream, d=descriptor: self._read(s, d))  # type: ignore[misc]  # mypy cannot infer it

    def _exec_program(self, request: dict[str, Any], ends: tuple[int, int, int]) -> None:
        code = _NOT_EXECUTABLE
        try:
            self.agent.reset_signals()
            os.setsid()
            for number, descriptor in enumerate(ends):
                os.dup2(descriptor, number)
            close_all_except(range(3))
            if self._is_terminal:
                fcntl.ioctl(0, termios.TIOCSCTTY, 0)
            self._group.write("cgroup.procs", "0")
            with open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
                file.write("0")  # do not inherit the agent's OOM exemption
            os.chdir(request.get("directory") or "/")
            environment = {**self.agent.environment, **request.get("environment", {})}
            os.execvpe(request["argv"][0], request["argv"], environment)  # noqa: S606 -- deliberately without a shell
        except OSError as error:
            code = _NOT_FOUND if error.errno == errno.ENOENT else _NOT_EXECUTABLE
            os.write(2, f"cannot run {request['argv'][0]!r}: {error.strerror}\n".encode())
        finally:
            os._exit(code)

    def _read(self, stream: int, descriptor: int) -> bool:
        try:
            data = os.read(descriptor, CHUNK_BYTES)
        except BlockingIOError:
            return self._code is None or not self._group.is_empty()
        except OSError:  # a pty fails once no process has the other side open
            return False
        self.output.send(stream, data)
        return bool(data)

    def handle_frame(self, kind: int, body: bytes) -> None:
        match kind:
            case FrameKind.DATA:
                if body[0] != DataStream.STDIN:
                    raise Malformed("programs accept data only on stdin")
                self._input.feed(body[1:])
            case FrameKind.END:
                self._input.end()
            case FrameKind.WINDOW:
                self.output.credit += WINDOW.unpack(body)[0]
                self.advance()
            case FrameKind.SIGNAL:
                self._signal(WINDOW.unpack(body)[0])
            case FrameKind.RESIZE if self._is_terminal and self._descriptors:
                rows, columns = _RESIZE.unpack(body)
                fcntl.ioctl(self._descriptors[0], termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def _signal(self, number: int) -> None:
        if number == KILL:
            self._group.kill()
            return
        try:
            os.killpg(self._pid, number)
        except ProcessLookupError:
            return

    def _on_exit(self, status: int) -> None:
        self._code = os.waitstatus_to_exitcode(status)
        self._group.kill()

    def advance(self) -> None:
        """Make whatever progress is possible. Called after every event."""
        self.output.push()
        self.output.update_polling()
        if self._code is None or not self._group.is_empty() or not self.output.drain():
            return
        self._input.close()
        for descriptor in self._descriptors if self._is_terminal else self._descriptors[1:]:
            os.close(descriptor)
        self._descriptors = []
        self._group.remove()
        self.agent.send_event(self.number, {"event": "exited", "code": self._code})
        self.agent.close_channel(self.number)

    def abandon(self) -> None:
        """Kill the program because the host has disconnected."""
        self.output.drop()
        self._group.kill()
