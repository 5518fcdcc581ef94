"""Worker programs as child processes."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from typing import cast

from blixard.execution.backends import linux
from blixard.system.greenlets import unpatched, uses_gevent
from blixard.system.platforms import IS_MACOS
lazy from blixard.execution.backends.leftover_processes import has_exited

TAIL_BYTES = 8192
EXIT_POLL_SECONDS = 0.05
UNKNOWN_EXIT_CODE = 255
"""What asyncio also reports for a child that something else has reaped."""


class StderrTail(asyncio.Protocol):
    """Keeps the tail of a process's standard error."""

    def __init__(self) -> None:
        self.text = b""
        self._ended = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.text = (self.text + data)[-TAIL_BYTES:]

    def connection_lost(self, _: Exception | None) -> None:
        self._ended.set()

    async def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the pipe to close. Jobs that outlive the process can hold it open."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._ended.wait()


class ChildProcess(abc.ABC):
    """A worker process, either forked or spawned."""

    pid: int

    def __init__(self) -> None:
        self.returncode: int | None = None
        self.stderr_tail = StderrTail()
        self._ended = asyncio.Event()

    @abc.abstractmethod
    def write(self, line: bytes) -> None:
        """Write a line to the process's standard input. The pipe buffer is large enough for a configuration."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close the parent's ends of the pipes, which jobs that outlive the process may still hold open."""

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def _record_exit(self, code: int | None) -> None:
        self.returncode = code
        self._ended.set()


class WorkerProcess(ChildProcess, asyncio.SubprocessProtocol):
    """A worker spawned in its own session, so that only the parent receives Ctrl-C and decides when to stop it.

    ``asyncio.subprocess.Process`` is unsuitable: it does not report the exit while another process holds one of the
    pipes, and it can lose the exit code when a signal is sent.
    """

    @classmethod
    async def start(cls, command: Sequence[str], *, captures_stderr: bool) -> ChildProcess:
        """Spawn the process. Raises ``OSError``.

        With ``captures_stderr``, the tail of its standard error is kept; otherwise standard error is inherited.
        """
        if captures_stderr and uses_gevent():
            return await _spawn_under_gevent(command)
        _, process = await asyncio.get_running_loop().subprocess_exec(
            cls,
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE if captures_stderr else None,
            start_new_session=True,
        )
        return process

    def write(self, line: bytes) -> None:
        pipe = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(0))
        with contextlib.suppress(RuntimeError):  # raised by uvloop if the process has exited
            pipe.write(line)

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)
        self.pid = self._transport.get_pid()

    def pipe_data_received(self, _: int, data: bytes) -> None:
        self.stderr_tail.data_received(data)

    def pipe_connection_lost(self, descriptor: int, error: Exception | None) -> None:
        if descriptor == 2:  # standard error
            self.stderr_tail.connection_lost(error)

    def process_exited(self) -> None:
        self._record_exit(self._transport.get_returncode())


async def _spawn_under_gevent(command: Sequence[str]) -> ChildProcess:
    """Spawn an embedded client's worker without asyncio, which would use gevent's ``subprocess``."""
    with unpatched(subprocess.Popen)(
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, start_new_session=True
    ) as spawned:
        spawned.returncode = 0  # Keeps ``Popen`` from waiting for the process.
        assert spawned.stdin is not None
        assert spawned.stderr is not None
        process = PreforkedWorker(spawned.pid, os.dup(spawned.stdin.fileno()), os.dup(spawned.stderr.fileno()))
    await process.attach()
    return process


class PreforkedWorker(ChildProcess):
    """A worker forked from this process. See ``prefork.py``."""

    def __init__(self, pid: int, stdin: int, stderr: int) -> None:
        super().__init__()
        self.pid = pid
        self._stdin = stdin
        self._stderr = stderr

    async def attach(self) -> None:
        """Attach the worker to the running event loop."""
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.connect_read_pipe(lambda: self.stderr_tail, os.fdopen(self._stderr, "rb"))
        if IS_MACOS or not linux.has_pidfds():
            self._poll()
        else:
            self._watch = linux.pidfd_open(self.pid)
            loop.add_reader(self._watch, self._reap)

    def _poll(self) -> None:
        if has_exited(self.pid):
            self._handle_exit()
        else:
            asyncio.get_running_loop().call_later(EXIT_POLL_SECONDS, self._poll)

    def _reap(self) -> None:
        asyncio.get_running_loop().remove_reader(self._watch)
        os.close(self._watch)
        self._handle_exit()

    def _handle_exit(self) -> None:
        os.close(self._stdin)
        try:
            self._record_exit(os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1]))
        except ChildProcessError:  # gevent has reaped it.
            self._record_exit(UNKNOWN_EXIT_CODE)

    def write(self, line: bytes) -> None:
        with contextlib.suppress(BrokenPipeError):  # the process has exited, which `wait` reports
            os.write(self._stdin, line)

    def close(self) -> None:
        self._transport.close()

    def discard(self) -> None:
        """Kill a worker on which ``attach`` has not been called."""
        os.kill(self.pid, signal.SIGKILL)  # not reaped yet, so the pid cannot have been reused
        self._handle_exit()
        os.close(self._stderr)
