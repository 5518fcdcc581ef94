"""The sandbox agent (``SandboxAgent``): Blixard's process inside a persistent sandbox.

It starts programs, forwards their output, and reads and writes files. It runs as the sandbox's user, so it has no more
privileges than any program there, and the host treats all its messages as untrusted.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import selectors
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from blixard.domain.artifact import KEEP_TMP_VARIABLE, OUTPUT_VARIABLE, STARTUP_VARIABLE
from blixard.errors import is_disk_full
from blixard.execution.backends.sandbox.plan import IMAGE
from blixard.sandboxes.agent import files, messages, snapshots
from blixard.sandboxes.agent.child import READ_BYTES, Child
from blixard.sandboxes.agent.contexts import InterpreterContexts
from blixard.sandboxes.agent.port_relay import PortRelay
from blixard.system.garbage import LARGE_BLOCK_BYTES, REUSE_SECONDS, raise_dynamic_thresholds, trim_heap

GATHER_SECONDS = 0.005
"""How long to hold back a reply for a program's first output, so that the host receives both together."""
HIDDEN_VARIABLES = ("BLIXARD_JOB_ID", "BLIXARD_ATTEMPT", OUTPUT_VARIABLE, KEEP_TMP_VARIABLE)
_CPU_TIMES = slice(11, 15)
_START_TIME = 19
_MEMORY = 20
"""Indexes into the result of ``_read_processes``. Zombies and kernel threads have no memory."""


def keep(image_python: dict[str, Any] | None = None) -> None:  # The values are decoded JSON.
    """Serve the host until it disconnects or stops the agent. A sandbox with an image passes a ``ContextPython``."""
    python = None if image_python is None else messages.ContextPython(**image_python)
    prepare_environment(python)
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the descriptor used to list the directory is already closed
            os.set_inheritable(int(name), int(name) <= 2)
    with socket.socket(socket.AF_UNIX) as host:
        host.connect(f"{messages.SOCKET_DIR}/socket")
        snapshots.restore_tmp(f"{messages.SOCKET_DIR}/{messages.TMP_ARCHIVE}")
        run_startup_script()
        SandboxAgent(host, python).serve()


def run_startup_script() -> None:
    if os.path.isfile(path := os.environ.get(STARTUP_VARIABLE, "")):
        with contextlib.suppress(OSError):  # the image has no shell
            subprocess.run(["/bin/sh", "-c", 'sh "$0" >/dev/null 2>&1 &', path], check=False, start_new_session=True)


def _unpack(command: messages.UnpackFiles) -> None:
    snapshots.unpack(command)
    run_startup_script()


def prepare_environment(python: messages.ContextPython | None) -> None:
    """Hide the job variables, and point pip at the home directory because a virtual environment is read-only here."""
    for name in HIDDEN_VARIABLES:
        os.environ.pop(name, None)
    prefix, packages = os.path.expanduser("~/.local"), None
    if python is None:
        if sys.prefix == sys.base_prefix:
            return
        packages = sysconfig.get_path("purelib", "posix_prefix", {"base": prefix})
    elif python.executable.startswith(IMAGE):  # Unlike a base image's interpreter, a venv has no user site-packages.
        packages = f"{prefix}/lib/{os.listdir(Path(python.executable).parents[1] / 'lib')[0]}/site-packages"
    if packages:
        os.environ["PIP_PREFIX"] = prefix
    os.environ["PATH"] += f":{prefix}/bin"
    if paths := ":".join(filter(None, (packages, os.environ.get("PYTHONPATH"), python.path if python else None))):
        os.environ["PYTHONPATH"] = paths


class SandboxAgent:
    """A single-threaded loop that executes the commands that ``host`` sends."""

    def __init__(self, host: socket.socket, python: messages.ContextPython | None = None) -> None:
        self._host = host
        # poll() is cheaper than epoll for file descriptors that are polled only once or twice.
        self._selector = selectors.PollSelector()
        self._received = bytearray()
        self._unsent = b""
        """Replies that are briefly held back; see ``GATHER_SECONDS``."""
        self._programs: dict[int, Child] = {}
        self._contexts = InterpreterContexts(self._selector, self._notify, python)
        self._is_done = False
        self._trim_at: float | None = None
        """When to release the memory that the chunks of a large file have been reusing."""
        uploads = files.Uploads()
        tmp_packer = snapshots.TmpPacker()
        self._handlers: Mapping[
            type[messages.AgentCommand], Callable[[Any], object]
        ] = {  # Command types vary by handler.
            messages.StartProgram: self._start,
            messages.WriteInput: self._write_input,
            messages.OutputRead: self._grant_window,
            messages.ResizeTerminal: self._resize,
            messages.SendSignal: self._forward_signal,
            messages.MeasureCpuTime: _measure_cpu_time,
            messages.CountProcesses: _count_processes,
            messages.MeasureDeleted: uploads.measure_deleted,
            messages.RunCell: self._contexts.run,
            messages.EndContext: self._contexts.end,
            messages.ConnectPort: self._connect_port,
            messages.StopAll: self._finish,
            messages.ReadChunk: files.read_chunk,
            messages.WriteChunk: uploads.write,
            messages.DiscardUpload: uploads.discard,
            messages.ArrangeFiles: files.arrange,
            messages.RemovePath: files.remove,
            messages.ListDirectory: files.list_directory,
            messages.PackFiles: snapshots.Packer().pack,
            messages.PackTmp: tmp_packer.pack,
            messages.ReportTmp: lambda _: tmp_packer.report,
            messages.UnpackFiles: _unpack,
        }

    def serve(self) -> None:
        self._selector.register(self._host, selectors.EVENT_READ, self._receive)
        while not self._is_done:
            self._step(None if self._trim_at is None else REUSE_SECONDS)
            if self._trim_at is not None and time.monotonic() >= self._trim_at:
                self._trim_at = None
                trim_heap()

    def _step(self, seconds: float | None) -> None:
        events = self._selector.select(GATHER_SECONDS if self._unsent else seconds)
        if not events and self._unsent:
            self._send(b"")
        for key, _ in events:
            if self._selector.get_map().get(key.fd) is key:  # an earlier event may have unregistered it
                key.data()

    def _notify(self, message: messages.AgentMessage) -> None:
        self._send(messages.encode_frame(message))

    def _send(self, data: bytes) -> None:
        data, self._unsent = self._unsent + data, b""
        self._host.sendall(data)

    def _receive(self) -> None:
        data = self._host.recv(READ_BYTES)
        if not data:
            self._is_done = True
        self._received += data
        for message in messages.take_messages(self._received):
            command = messages.decode_command(message)
            reply = self._execute(command)
            if len(message) + len(reply.value) >= LARGE_BLOCK_BYTES:
                self._reuse_large_blocks()
            if (
                isinstance(command, messages.StartProgram | messages.RunCell)
                and command.follow
                and reply.problem is None
            ):
                self._unsent += messages.encode_frame(reply)
            else:
                self._notify(reply)

    def _reuse_large_blocks(self) -> None:
        if self._trim_at is None:
            raise_dynamic_thresholds()
        self._trim_at = time.monotonic() + REUSE_SECONDS

    def _execute(self, command: messages.AgentCommand) -> messages.AgentReply:
        try:
            return messages.AgentReply(command.number, messages.encode(self._handlers[type(command)](command)))
        except Exception as error:  # noqa: BLE001 -- a crash would kill every program in the sandbox
            return messages.AgentReply(
                command.number,
                problem=_format_error(error, command),
                is_full=is_disk_full(error),
                field=_invalid_field(error, command),
                is_missing=isinstance(error, FileNotFoundError),
            )

    # -- programs ----------------------------------------------------------------------------------------------------

    def _start(self, command: messages.StartProgram) -> None:
        ended = functools.partial(self._programs.pop, command.number)
        self._programs[command.number] = Child(command, self._selector, self._notify, ended)

    def _write_input(self, command: messages.WriteInput) -> None:
        if (program := self._programs.get(command.program)) is not None:
            program.write_input(command)

    def _grant_window(self, command: messages.OutputRead) -> None:
        if (program := self._programs.get(command.program)) is not None:
            program.grant_window(command.count)

    def _resize(self, command: messages.ResizeTerminal) -> None:
        if (program := self._programs.get(command.program)) is not None:
            program.resize(command.rows, command.columns)

    def _forward_signal(self, command: messages.SendSignal) -> None:
        self._contexts.signal(command.program, command.signal)
        if (program := self._programs.get(command.program)) is not None:
            program.signal(command.signal)

    def _connect_port(self, command: messages.ConnectPort) -> None:
        PortRelay(command, self._selector)

    def _finish(self, command: messages.StopAll) -> None:
        for program in self._programs.values():
            program.terminate()
        self._contexts.request_exit()
        deadline = time.monotonic() + command.grace
        self._selector.unregister(self._host)
        while (self._programs or self._contexts) and (remaining := deadline - time.monotonic()) > 0:
            self._step(remaining)
        if command.keeps_agent:
            self._selector.register(self._host, selectors.EVENT_READ, self._receive)
        else:
            self._is_done = True


def _measure_cpu_time(command: messages.MeasureCpuTime) -> float:
    """Return the CPU time of all other live processes and their reaped children, which is all that /proc reports."""
    del command
    processes = _read_processes()
    processes.pop(os.getpid(), None)
    ticks = sum(int(field) for fields in processes.values() for field in fields[_CPU_TIMES])
    return ticks / os.sysconf("SC_CLK_TCK")


def _count_processes(command: messages.CountProcesses) -> int:
    """Count the live processes that are not older than the agent."""
    del command
    processes = _read_processes()
    started = int(processes.pop(os.getpid())[_START_TIME])
    return sum(
        int(fields[_START_TIME]) >= started and fields[_MEMORY] != b"0"
        for pid, fields in processes.items()
        if pid not in (1, os.getppid())
    )


def _read_processes() -> dict[int, list[bytes]]:
    """Return the fields that follow the name in each process's ``stat`` file."""
    processes = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            processes[int(name)] = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
    return processes


def _invalid_field(error: Exception, command: messages.AgentCommand) -> str | None:
    """Return the invalid request field, for the two errors that clients distinguish by field."""
    if isinstance(command, messages.WriteChunk) and isinstance(error, IsADirectoryError):
        return "path"
    no_program = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENOEXEC)
    return (
        "argv" if isinstance(command, messages.StartProgram) and getattr(error, "errno", None) in no_program else None
    )


def _format_error(error: Exception, command: messages.AgentCommand) -> str:
    if not isinstance(error, OSError) or error.strerror is None:
        return str(error)
    if isinstance(command, messages.UnpackFiles):
        return f"cannot unpack the snapshot: {error}"
    if isinstance(command, messages.ArrangeFiles):
        return f"{error.filename2 or error.filename!r}: {error.strerror}"
    name = command.argv[0] if isinstance(command, messages.StartProgram) else getattr(command, "path", "")
    return f"{name!r}: {error.strerror}"
