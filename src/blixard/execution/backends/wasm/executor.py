"""Wasm executors, forked from the zygote. Each runs a series of jobs, one sandboxed job, or one compilation."""

from __future__ import annotations

import _thread
import contextlib
import errno
import os
import resource
import select
import signal
import socket
from collections.abc import Iterable
from dataclasses import dataclass

import wasmtime

from blixard.execution.backends.sandbox.identity import OwnerMaps
from blixard.execution.backends.sandbox.kernel import die_with_parent
from blixard.execution.backends.sandbox.namespaces import SandboxFailed
from blixard.execution.backends.sandbox.plan import SandboxPlan
from blixard.execution.backends.wasm.compiler import compile_module
from blixard.execution.backends.wasm.engine import Imports, ModuleRunner
from blixard.execution.backends.wasm.messages import (
    CONTROL_MESSAGE,
    NOT_READY,
    CompileReport,
    CompileRequest,
    ModuleEnding,
    ModuleLimits,
    Report,
    RunReport,
    RunRequest,
    Tag,
    decode_request,
    encode,
    encode_frame,
    receive_frame,
)
from blixard.execution.backends.wasm.namespaces import enter_sandbox


@dataclass(frozen=True)
class ZygoteState:
    """The zygote's state that its children inherit."""

    engine: wasmtime.Engine
    imports: Imports
    fuel: bool
    maps: OwnerMaps | None
    portable: bool
    """Whether compiled modules must run on all CPUs of this architecture."""


class WasmExecutor:
    """Runs or compiles modules for the worker.

    ``files`` starts with the job socket and the control pipe. A compilation adds the module and artifact files, and a
    sandboxed job the socket over which its working directory is sent. If the job has stdin, that comes last.
    """

    def __init__(self, state: ZygoteState, files: list[int]) -> None:
        self._sock = socket.socket(fileno=files[0])
        self._control_pipe = files[1]
        self._files = files[2:]
        self._state = state
        self._stdout = _pipe_stdout()
        self._sending = _thread.allocate_lock()
        self._runner = ModuleRunner(
            state.engine, state.imports, self._send_output, self._send_report_line, self._stdout
        )

    def serve(self) -> None:
        """Serve requests until the worker closes the socket."""
        if (request := self._receive()) is None:
            return
        if isinstance(request, CompileRequest):
            self._send(Tag.REPORT, encode(self._compile(request)))
        elif request.room is not None:
            self._send(Tag.REPORT, encode(self._run_in_sandbox(request)))
        else:
            self._serve_runs(request)

    def _serve_runs(self, first: RunRequest) -> None:
        try:
            self._start_control_thread()
        except OSError as error:
            self._send(Tag.REPORT, encode(RunReport(ending=ModuleEnding.REFUSED, error=NOT_READY, message=str(error))))
            return
        request: RunRequest | CompileRequest | None = first
        while isinstance(request, RunRequest):
            self._send(Tag.REPORT, encode(self._run(request)))
            request = self._receive()

    def _compile(self, request: CompileRequest) -> Report:
        try:
            if request.room is not None:
                self._enter_sandbox(request.room)
            return compile_module(*self._files, fuel=self._state.fuel, portable=self._state.portable)
        except SandboxFailed as error:
            return CompileReport(error="SandboxFailed", message=str(error))
        except (OSError, MemoryError) as error:
            return CompileReport(error="CompileFailed", message=f"the compiler reached a resource limit: {error!r}")

    def _run_in_sandbox(self, request: RunRequest) -> Report:
        assert request.room is not None
        try:
            # The artifact is outside the sandbox, but the runtime keeps it open to map the guest's initial memory.
            artefact = _lowest_free_fd()
            self._runner.load(request)
            export_socket = self._files[0] if self._files else None
            self._enter_sandbox(request.room, [artefact], export_socket)
            self._start_control_thread()
        except wasmtime.WasmtimeError as error:
            return RunReport(ending=ModuleEnding.REFUSED, error="ArtefactUnusable", message=str(error))
        except (SandboxFailed, OSError) as error:
            return RunReport(ending=ModuleEnding.REFUSED, error=NOT_READY, message=str(error))
        return self._run(request)

    def _enter_sandbox(self, plan: SandboxPlan, mapped: Iterable[int] = (), export_socket: int | None = None) -> None:
        """Enter the job's sandbox in this process. Raises ``SandboxFailed``."""
        others = (file for file in self._files if file != export_socket)
        keep = [self._sock.fileno(), self._control_pipe, self._stdout, *others, *mapped]
        enter_sandbox(plan, keep, self._state.maps, export_socket)
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, 0)
        os.dup2(nothing, 2)
        os.close(nothing)

    def _run(self, request: RunRequest) -> RunReport:
        if request.stdin:
            os.dup2(self._files[-1], 0)
        return self._runner.run(request, self._send_started if request.announce else _noop)

    def _send_started(self) -> None:
        self._send(Tag.STARTED, b"")

    def _start_control_thread(self) -> None:
        """Start the thread that reads the control pipe. Raises ``OSError`` if no more threads can be started."""
        try:
            _thread.start_new_thread(self._read_control_messages, ())
            # Check that a thread can be started: the runtime needs one for the guest's first output and aborts
            # otherwise.
            _thread.start_new_thread(_noop, ())
        except RuntimeError as error:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error

    def _read_control_messages(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            while data := os.read(self._control_pipe, CONTROL_MESSAGE.size):
                number, stop = CONTROL_MESSAGE.unpack(data)
                if stop:
                    self._runner.interrupt(number)
                self._stream_output(number)
        # The worker has exited or closed the pipe, so exit regardless of what the guest is doing.
        os._exit(0)

    def _stream_output(self, number: int) -> None:
        """Stream output until the next control message or, once this run has ended, until the next run's output."""
        poller = select.poll()
        poller.register(self._control_pipe, select.POLLIN)
        poller.register(self._stdout, select.POLLIN)
        while not self._runner.has_finished(number):
            if any(descriptor == self._control_pipe for descriptor, _ in poller.poll()):
                return
            self._runner.stream_output()

    def _receive(self) -> RunRequest | CompileRequest | None:
        received = receive_frame(self._sock)
        return None if received is None else decode_request(received[1])

    def _send_output(self, is_error: bool, data: bytes) -> None:
        self._send(Tag.STDERR if is_error else Tag.STDOUT, data)

    def _send_report_line(self, line: bytes) -> None:
        self._runner.stream_output()  # output written before this line comes first
        self._send(Tag.TOLD, line)

    def _send(self, tag: Tag, body: bytes) -> None:
        with self._sending:
            self._sock.sendall(encode_frame(tag, body))


def _pipe_stdout() -> int:
    """Redirect this process's stdout to a pipe, and return the pipe's non-blocking read end."""
    reading, writing = os.pipe()
    os.dup2(writing, 1)
    os.close(writing)
    os.set_blocking(reading, False)
    return reading


def _lowest_free_fd() -> int:
    """Return the lowest unused file descriptor."""
    free = os.dup(0)
    os.close(free)
    return free


def _noop() -> None:
    return None


def apply_limits(limits: ModuleLimits) -> None:
    """Permanently lower this process's resource limits."""
    die_with_parent(signal.SIGKILL)
    wanted = (
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_NOFILE, limits.open_files or None),
        (resource.RLIMIT_FSIZE, limits.file_bytes or None),
        (resource.RLIMIT_AS, limits.address_bytes or None),
        (resource.RLIMIT_CPU, limits.cpu_seconds or None),
    )
    for kind, value in wanted:
        if value is not None:
            _lower_limit(kind, value)


def _lower_limit(kind: int, value: int) -> None:
    hard = resource.getrlimit(kind)[1]
    limit = value if hard == resource.RLIM_INFINITY else min(value, hard)
    resource.setrlimit(kind, (limit, limit))
