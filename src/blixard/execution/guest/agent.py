"""The guest agent: serves the host, runs jobs and programs, and reaps orphans.

It is a single-threaded event loop that never blocks on a job. Each job is a fork of this process, which preloads the
modules that jobs need. The agent is PID 1, so if it exits, the kernel panics and the host sees the VM as lost.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn  # Any is used for decoded JSON.

from blixard.execution.backends.executor.messages import CallBatch, CallSpec, ExecutorCall, encode
from blixard.execution.guest.channels import AgentProgram
from blixard.execution.guest.connections import Listeners, RelayedConnection, UnixConnection
from blixard.execution.guest.freezer import Freezer
from blixard.execution.guest.identity import apply_identity, prepare_identity, set_clock
from blixard.execution.guest.jobs import GuestJob
from blixard.execution.guest.port import Inbox, Port, accept_host, listen_for_host, open_port
from blixard.execution.guest.protocol import (
    VERSION,
    VSOCK_VARIABLE,
    DataStream,
    EntryKind,
    FileEntry,
    Frame,
    FrameKind,
    Malformed,
    encode_packet,
)
from blixard.execution.guest.root import enter_disks
from blixard.execution.guest.sandbox import GuestSandbox, prepare_guest

POLL_INTERVAL = 0.5
"""Polling interval for exited processes while channels are open, in case an event is missed."""
OUT_OF_MEMORY_SCORE = "-1000"
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "TERM": "xterm",
}
MODULES = (
    *("asyncio", "base64", "collections", "csv", "datetime", "decimal", "functools", "glob", "hashlib", "itertools"),
    *("json", "logging", "math", "pathlib", "pickle", "random", "re", "shutil", "socket", "statistics", "string"),
    *("subprocess", "tempfile", "threading", "traceback", "typing", "urllib.parse", "uuid", "zlib", "msgspec"),
    *("site", "blixard.sdk.app", "blixard.execution.guest.wasm_job", "blixard.sandboxes.agent.in_vm"),
)
"""Preloaded modules: most jobs import them, and they are slow to load under emulation."""
_SOURCE = b"""
import sys
def job(x):
    print("out")
    print("err", file=sys.stderr)
    return {"x": x}
"""
_LIMITS: dict[str, Any] = {"memory": None, "processes": 128, "group": {}, "disk": 1 << 30, "open_files": 1024}
_RESTART = 0x01234567  # linux/reboot.h
"""Both hypervisors exit when the guest restarts. Firecracker would keep running after a power-off."""
Handler = Callable[[int], None]


class Agent:
    def __init__(self, port: Port) -> None:
        self.port = port
        self.inbox = Inbox()
        self.environment = ENVIRONMENT
        self.children: dict[int, Handler] = {}
        self.jobs_done = 0
        self.listeners: Listeners | None = None
        self._channels: dict[int, GuestJob | AgentProgram | Listeners | RelayedConnection] = {}
        self._handlers: dict[int, Handler] = {}
        self._epoll = select.epoll()
        self._freezer = Freezer()
        self._sandbox_count = 0
        self._spare_sandbox: GuestSandbox | None = None
        self._disks: list[str] = []
        self._polled_at = 0.0
        self._wake = self._catch_signals()
        self._watch_port()
        self.listen(self._wake, self._reap)

    def _watch_port(self) -> None:
        # Edge-triggered: without a host, the port reports a hangup continuously, so a level-triggered loop would spin.
        self.listen(self.port.descriptor, self._serve_port, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)

    def accept_from(self, listener: socket.socket) -> None:
        """Let each new vsock connection from the host replace the port."""

        def accept(_: int) -> None:
            if (descriptor := accept_host(listener)) is not None:
                self.unlisten(self.port.descriptor)
                os.close(self.port.descriptor)
                self.port.descriptor = descriptor
                self._handle_disconnect()
                self._watch_port()

        self.listen(listener.fileno(), accept)

    def _catch_signals(self) -> int:
        reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        return reading

    @staticmethod
    def reset_signals() -> None:
        """Restore the default signal handlers in a child that is about to exec."""
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT):
            signal.signal(number, signal.SIG_DFL)

    # -- Event loop --

    def serve(self) -> NoReturn:
        while True:
            self.run_once()

    def run_once(self) -> None:
        """Run one iteration of the event loop."""
        timeout = POLL_INTERVAL if self._channels else -1
        if self._spare_sandbox is None and not self._channels and "state" not in self._disks:
            self._spare_sandbox = self._create_sandbox()
        events = self._epoll.poll(timeout)
        for descriptor, _ in events:
            handler = self._handlers.get(descriptor)
            if handler is not None:
                handler(descriptor)
        if not events or time.monotonic() > self._polled_at + POLL_INTERVAL:
            self._polled_at = time.monotonic()
            self._reap(self._wake)

    def listen(self, descriptor: int, handler: Handler, events: int = select.EPOLLIN) -> None:
        self._handlers[descriptor] = handler
        self._epoll.register(descriptor, events)

    def unlisten(self, descriptor: int) -> None:
        del self._handlers[descriptor]
        with contextlib.suppress(OSError):  # Closing a descriptor already unregisters it.
            self._epoll.unregister(descriptor)

    def _serve_port(self, _: int) -> None:
        if self.port.is_muted:
            return
        was_congested = self.port.is_congested
        self.port.flush()
        frames = self.port.receive()
        if frames is None:
            self._handle_disconnect()
            return
        for kind, number, body in frames:
            self.handle_frame(kind, number, body)
        if was_congested and not self.port.is_congested:
            self._advance_all()

    def _handle_disconnect(self) -> None:
        """Abandon all channels, since the next host connection will not know about them."""
        self.port.reset()
        for channel in list(self._channels.values()):
            channel.abandon()

    def _reap(self, _: int) -> None:
        with contextlib.suppress(BlockingIOError):
            while os.read(self._wake, 512):
                pass
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    break
                handler = self.children.pop(pid, None)
                if handler is not None:
                    handler(status)
        self._advance_all()

    def _advance_all(self) -> None:
        for channel in list(self._channels.values()):
            channel.advance()

    # -- Requests from the host --

    def handle_frame(self, kind: int, number: int, body: bytes) -> None:
        """Handle one frame from the host."""
        if kind == FrameKind.REQUEST:
            self._handle_request(json.loads(body))
        elif kind == FrameKind.OPEN:
            self._open(number, json.loads(body))
        elif number in self._channels:
            self._channels[number].handle_frame(kind, body)

    def _handle_request(self, request: dict[str, Any]) -> None:
        reply: dict[str, Any] = {"id": request["id"]}
        operation = request["op"]
        if operation == "reseed":
            apply_identity(request)
            self._freezer.thaw()
        elif operation == "clock":
            set_clock(request)
            self._freezer.thaw()
        elif operation == "freeze":
            self._freezer.freeze()
        elif operation == "sync":
            os.sync()
        elif operation == "hello":
            system = os.uname()
            reply |= {"version": VERSION, "kernel": system.release, "python": sys.version.split()[0]}
            reply["inbox"] = self.inbox.exists
        elif operation == "status":
            reply |= self._status()
        self.port.send(FrameKind.REPLY, 0, json.dumps(reply).encode())
        if operation == "shutdown":
            self._power_off()

    def _status(self) -> dict[str, Any]:
        memory = {}
        with open("/proc/meminfo", encoding="ascii") as file:
            for line in file:
                name, _, rest = line.partition(":")
                memory[name] = int(rest.split()[0]) // 1024
        return {
            "uptime": time.clock_gettime(time.CLOCK_BOOTTIME),
            "jobs": self.jobs_done,
            "channels": len(self._channels),
            "memory_total_mb": memory["MemTotal"],
            "memory_available_mb": memory["MemAvailable"],
        }

    def _open(self, number: int, request: dict[str, Any]) -> None:
        try:
            match request["kind"]:
                case "job":
                    self._enter_disks(request.get("disks", []))
                    self._channels[number] = GuestJob(self, number, request)
                case "program":
                    self._channels[number] = AgentProgram(self, number, request)
                case "listen":
                    self._channels[number] = Listeners(self, number, request)
                case "accept" if request.get("path"):
                    self._channels[number] = UnixConnection(self, number, request["path"])
                case "accept":
                    self._channels[number] = RelayedConnection(self, number)
                case kind:
                    raise Malformed(f"unknown request kind {kind!r}")
        except OSError as error:
            message = f"cannot start the process in the guest: {error}"
            self.send_event(
                number, {"event": "exited", "code": -9, "error": {"type": "RoomFailed", "message": message}}
            )
            self.port.send(FrameKind.CLOSED, number)

    def send_event(self, number: int, event: dict[str, Any]) -> None:
        self.port.send(FrameKind.EVENT, number, json.dumps(event).encode())

    def close_channel(self, number: int) -> None:
        del self._channels[number]
        self.port.send(FrameKind.CLOSED, number)

    def log(self, text: str) -> None:
        """Log a line to the guest's console. The host keeps the tail of it."""
        with contextlib.suppress(OSError):
            os.write(2, f"agent: {text}\n".encode(errors="replace"))

    def _power_off(self) -> None:
        self.port.flush()
        os.sync()
        ctypes.CDLL(None).reboot(_RESTART)

    # -- Sandboxes --

    def _enter_disks(self, names: list[str]) -> None:
        """Mount the VM's disks for its first job that has any. Raises ``OSError``."""
        if names and not self._disks:
            # The waiting runner would not see the new mounts. It exits at EOF, and the rest goes with the VM.
            spare, self._spare_sandbox = self._spare_sandbox, None
            if spare is not None:
                spare.close()
            enter_disks(names)
            self._disks = names

    def acquire_sandbox(self, *, is_fresh: bool) -> GuestSandbox:
        """Return a job's sandbox: one with a waiting runner or, if ``is_fresh``, one without. Raises ``OSError``."""
        sandbox, self._spare_sandbox = self._spare_sandbox, None
        if sandbox is not None and not is_fresh:
            return sandbox
        if sandbox is not None:
            self._spare_sandbox = sandbox
        return self._create_sandbox(spawn=not is_fresh)

    def watch(self, sandbox: GuestSandbox) -> None:
        """Record the exit status of the sandbox's runner when it exits."""
        self.children[sandbox.pid] = sandbox.set_status

    def _create_sandbox(self, *, spawn: bool = True) -> GuestSandbox:
        self._sandbox_count += 1
        sandbox = GuestSandbox(self._sandbox_count)
        if spawn:
            sandbox.spawn()
            self.watch(sandbox)
        return sandbox

    # -- Warm-up --

    def warm_up(self) -> None:
        """Run sample jobs, so that everything a job needs is in memory when the template is saved."""
        self.port.is_muted = True
        for kind, number, body in warm_up_frames():
            self.handle_frame(kind, number, body)
        while self._channels:
            self.run_once()
        self.port.is_muted = False
        self.jobs_done = 0
        self._spare_sandbox = self._spare_sandbox or self._create_sandbox()
        self._serve_port(self.port.descriptor)


def warm_up_frames() -> Iterator[Frame]:
    """Yield the frames that a host would send to run a function, a script and a command."""
    yield FrameKind.REQUEST, 0, json.dumps({"id": 1, "op": "status"}).encode()
    function = CallSpec("/bundle", "warm:job", "json", None, {}, None)
    script = CallSpec("/bundle", None, "json", "warm.py", {}, None)
    for number, task in ((1, function), (2, script)):
        request: dict[str, Any] = {"kind": "job", "entry": "python", "environment": {"HOME": "/"}, "limits": _LIMITS}
        arguments = b'[["a"],{}]' if task is function else b"[]"
        calls = CallBatch("", encode(task), (ExecutorCall(0, "", 1, arguments),))
        yield from _job_frames(number, request, encode_packet(encode(calls)))
    command = {"kind": "job", "entry": "command", "argv": ["true"], "environment": {"PATH": "/bin"}, "limits": _LIMITS}
    yield from _job_frames(3, command, b"")


def _job_frames(number: int, request: dict[str, Any], packets: bytes) -> Iterator[Frame]:
    yield FrameKind.OPEN, number, json.dumps(request).encode()
    files = FileEntry(EntryKind.FILE, "code/warm.py", 0o644, len(_SOURCE)).encode() + _SOURCE
    yield FrameKind.DATA, number, bytes([DataStream.FILES]) + files
    if packets:
        yield FrameKind.DATA, number, bytes([DataStream.PACKET]) + packets
    yield FrameKind.END, number, bytes([DataStream.FILES])
    yield FrameKind.END, number, bytes([DataStream.STDIN])


def prepare_process() -> None:
    """Preload modules for jobs, and exempt the agent from the OOM killer."""
    for name in MODULES:
        with contextlib.suppress(ImportError):  # An image may lack some of these modules.
            importlib.import_module(name)
    with open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
        file.write(OUT_OF_MEMORY_SCORE)
    with open("/proc/sys/vm/panic_on_oom", "w", encoding="ascii") as file:
        file.write("1")  # if the whole guest runs out of memory, fail instead of running half broken


def main() -> NoReturn:
    os.umask(0o022)
    os.environ.update(ENVIRONMENT)
    prepare_guest()
    prepare_identity()
    prepare_process()
    uses_vsock = os.environ.pop(VSOCK_VARIABLE, None)
    # Until the host connects over vsock, the port is a file descriptor that never has data.
    agent = Agent(Port(os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC) if uses_vsock else open_port()))
    agent.warm_up()
    if uses_vsock:
        agent.accept_from(listen_for_host())
    gc.collect()
    gc.freeze()  # pages that the GC never touches stay shared with forked jobs
    agent.serve()


if __name__ == "__main__":
    main()
