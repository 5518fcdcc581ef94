"""The worker's client for the Wasm zygote: start it, request child processes and detect their exits."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Sequence

from blixard.execution.backends import linux
from blixard.execution.backends.readiness import add_socket_reader
from blixard.execution.backends.wasm.messages import (
    CONTROL_MESSAGE,
    CompileRequest,
    InvalidFrame,
    ModuleLimits,
    RunRequest,
    Spawn,
    Spawned,
    Tag,
    ZygoteFrameReader,
    ZygoteNotice,
    decode_notice,
    encode,
    encode_frame,
)
from blixard.execution.backends.zygote.messages import Exited, SpawnFailed
from blixard.launch import module_command

_ENVIRONMENT = frozenset({"PATH", "LANG", "LC_ALL", "LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH", "VIRTUAL_ENV"})
_PACKET_BYTES = 65536
_READ_BYTES = 1 << 16
KILLED = Exited(-signal.SIGKILL)
FrameHandler = Callable[[Tag, bytes], None]


class ZygoteLost(Exception):
    """Raised if the zygote has exited or cannot start. Its children are dead, and the next request starts a new one."""


class WasmProcess:
    """A process forked from the zygote. ``gone`` resolves once it has been reaped and its output has been read."""

    def __init__(self, number: int, sock: socket.socket, control_pipe: int, loop: asyncio.AbstractEventLoop) -> None:
        self.number = number
        self.pid = 0
        self.runs = 0
        self.loaded: set[str] = set()
        self.gone: asyncio.Future[Exited | SpawnFailed] = loop.create_future()
        self.on_frame: FrameHandler | None = None
        self._loop = loop
        self._sock = sock
        self._control_pipe = control_pipe
        self._pidfd: int | None = None
        self._end: Exited | SpawnFailed | None = None
        self._hung_up = False
        self._killed = False
        self._unsent = bytearray()
        self._reader = ZygoteFrameReader()
        add_socket_reader(loop, sock, self.read)

    def request(self, request: RunRequest | CompileRequest, on_frame: FrameHandler) -> None:
        """Send a request. ``on_frame`` receives every frame until the next request."""
        self.on_frame = on_frame
        self._send(encode_frame(Tag.REQUEST, encode(request)))

    def interrupt(self, number: int) -> None:
        """Stop run ``number`` through epoch interruption."""
        self._send_control(number, stop=True)

    def stream_output(self, number: int) -> None:
        """Make run ``number`` stream its output instead of sending it with the report."""
        self._send_control(number, stop=False)

    def _send_control(self, number: int, *, stop: bool) -> None:
        if self._control_pipe < 0:
            return
        try:
            os.write(self._control_pipe, CONTROL_MESSAGE.pack(number, stop))
        except OSError:
            self.kill()  # The process closed the pipe or stopped reading, so it will never respond.

    def kill(self) -> None:
        """Kill the process now, or as soon as it has started."""
        self._killed = True
        if self.pid and self._end is None:
            _kill(self.pid, self._pidfd)

    def dismiss(self) -> None:
        """Close the socket, which makes an idle process exit."""
        self._close()

    def on_start(self, pid: int, pidfd: int | None) -> None:
        self.pid = pid
        self._pidfd = pidfd
        if self._killed:
            _kill(pid, pidfd)

    def on_end(self, end: Exited | SpawnFailed) -> None:
        self._end = end
        if self._pidfd is not None:
            os.close(self._pidfd)
            self._pidfd = None
        self._finish()

    def _send(self, data: bytes) -> None:
        if self._unsent:
            self._unsent += data
            return
        self._unsent += data
        self._flush()

    def _flush(self) -> None:
        try:
            while self._unsent:
                del self._unsent[: self._sock.send(self._unsent)]
        except BlockingIOError:
            self._loop.add_writer(self._sock.fileno(), self._flush)
            return
        except OSError:
            self._unsent.clear()  # the process has exited, which the zygote will report
        if not self._hung_up:
            self._loop.remove_writer(self._sock.fileno())

    def read(self) -> None:
        """Read and dispatch the frames that have arrived. This is also the event loop's reader callback."""
        try:
            data = self._sock.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._close()
            return
        try:
            for tag, body in self._reader.feed(data):
                if self.on_frame is not None:
                    self.on_frame(tag, body)
        except InvalidFrame:
            self.kill()
            self._close()

    def _close(self) -> None:
        if not self._hung_up:
            self._hung_up = True
            self._loop.remove_reader(self._sock.fileno())
            self._loop.remove_writer(self._sock.fileno())
            self._sock.close()
            os.close(self._control_pipe)
            self._control_pipe = -1
        self._finish()

    def _finish(self) -> None:
        if self._hung_up and self._end is not None and not self.gone.done():
            self.gone.set_result(self._end)


class ZygoteHost:
    """Starts a zygote on demand and requests processes from it. All of them inherit ``lock_fd``.

    If the zygote dies, the kernel kills its children, and each child's ``gone`` resolves.
    """

    def __init__(self, *, fuel: bool, lock_fd: int | None, portable: bool = False) -> None:
        self._fuel = fuel
        self._portable = portable
        self._lock_fd = lock_fd
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None
        self._children: dict[int, WasmProcess] = {}
        self._numbers = 0
        self._lost: asyncio.Event | None = None

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    def children(self) -> list[WasmProcess]:
        return list(self._children.values())

    def start(self) -> None:
        """Start the zygote if it is not running. Raises ``ZygoteLost``."""
        if self._control is not None:
            return
        parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._process = self._launch(child_end.fileno())
        except OSError as error:
            parent_end.close()
            raise ZygoteLost(f"cannot start the Wasm runtime process: {error}") from error
        finally:
            child_end.close()
        parent_end.setblocking(False)
        self._control = parent_end
        self._lost = asyncio.Event()
        asyncio.get_running_loop().add_reader(parent_end.fileno(), self._on_readable)

    def _launch(self, control: int) -> subprocess.Popen[bytes]:
        files = [control] if self._lock_fd is None else [control, self._lock_fd]
        command = [*module_command("blixard.execution.backends.wasm.zygote"), str(control), str(int(self._fuel))]
        command.append(str(int(self._portable)))
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, pass_fds=files, env=_build_environment()
        )

    def spawn(self, limits: ModuleLimits, files: Sequence[int] = (), *, sandboxed: bool = False) -> WasmProcess:
        """Request a process, passing it duplicates of ``files``. Raises ``ZygoteLost``."""
        self.start()
        assert self._control is not None
        self._numbers += 1
        parent_end, child_end = socket.socketpair()
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        parent_end.setblocking(False)
        child = WasmProcess(self._numbers, parent_end, writing, asyncio.get_running_loop())
        self._children[child.number] = child
        try:
            packet = encode(Spawn(number=child.number, limits=limits, sandboxed=sandboxed))
            socket.send_fds(self._control, [packet], [child_end.fileno(), reading, *files])
        except OSError as error:
            self._remove_child(child, KILLED)
            raise ZygoteLost(f"the Wasm runtime process is not responding: {error}") from error
        finally:
            child_end.close()
            os.close(reading)
        return child

    async def stop(self) -> None:
        """Kill the zygote and its children, and wait for them to exit."""
        for child in self.children():
            child.kill()
        children = [child.gone for child in self.children()]
        if self._control is not None:
            self._control.shutdown(socket.SHUT_WR)
            assert self._lost is not None
            await self._lost.wait()
        for gone in children:
            await gone

    def _on_readable(self) -> None:
        assert self._control is not None
        try:
            data, files, _, _ = socket.recv_fds(self._control, _PACKET_BYTES, 1, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            return
        except OSError:
            data, files = b"", []
        if not data:
            self._reap_zygote()
            return
        self._handle_notice(decode_notice(data), files)

    def _handle_notice(self, notice: ZygoteNotice, files: list[int]) -> None:
        child = self._children[notice.number]
        if isinstance(notice.event, Spawned):
            child.on_start(notice.event.pid, files[0] if files else None)
        else:
            self._remove_child(child, notice.event)

    def _remove_child(self, child: WasmProcess, end: Exited | SpawnFailed) -> None:
        self._children.pop(child.number, None)
        child.on_end(end)
        if not child.pid:
            child.dismiss()

    def _reap_zygote(self) -> None:
        """Reap a zygote that has closed its socket. The kernel kills its children."""
        assert self._control is not None
        assert self._process is not None
        assert self._lost is not None
        asyncio.get_running_loop().remove_reader(self._control.fileno())
        self._control.close()
        self._control = None
        self._process.kill()
        self._process.wait()  # Returns quickly, since the process has already closed its socket.
        self._process = None
        for child in self.children():
            child.kill()
            self._remove_child(child, KILLED)
        self._lost.set()


def _build_environment() -> dict[str, str]:
    """Return a minimal environment, so that a module that escapes the runtime finds no secrets.

    A module is single-threaded, so the runtime gets one output thread instead of one per CPU.
    """
    inherited = {name: value for name, value in os.environ.items() if name in _ENVIRONMENT}
    return {**inherited, "TOKIO_WORKER_THREADS": "1"}


def _kill(pid: int, pidfd: int | None) -> None:
    try:
        if pidfd is None:
            os.kill(pid, signal.SIGKILL)
        else:
            linux.pidfd_send_signal(pidfd, signal.SIGKILL)
    except ProcessLookupError:
        return  # already reaped; the zygote reports its exit
