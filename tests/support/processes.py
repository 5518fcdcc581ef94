"""Starts, inspects and ends the processes of a test."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil

from tests.waiting import PATIENCE, until

ROOT = Path(__file__).parents[2]
Command = Sequence[str | Path]
_PR_SET_CHILD_SUBREAPER = 36


def answers(port: int) -> bool:
    """Say whether anybody listens there."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1.0):
        return True
    return False


def descendants(pid: int) -> list[psutil.Process]:
    """Return the living ones, parents before children."""
    try:
        found = psutil.Process(pid).children(recursive=True)
    except psutil.NoSuchProcess:
        return []
    return [process for process in found if is_alive(process)]


def is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def depth_below(process: psutil.Process, pid: int) -> int:
    """Return how many generations a process is below another one; 0 if it is not, or gone."""
    try:
        line = [parent.pid for parent in process.parents()]
    except psutil.NoSuchProcess:
        return 0
    return line.index(pid) + 1 if pid in line else 0


def stop(process: subprocess.Popen, number: int = signal.SIGTERM) -> int:
    """Signal the process if it is still running, and return its exit code."""
    process.send_signal(number)
    return process.wait(PATIENCE)


@contextlib.contextmanager
def started(command: Command, **options) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Yield a process and the first line that it prints. Kill it afterwards."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT, **options) as process:
        try:
            line = process.stdout.readline()
            assert line, f"the process exited with {process.wait(PATIENCE)}"
            yield process, line
        finally:
            stop(process, signal.SIGKILL)


def _set_subreaper(value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, value)


class ProcessTree:
    """All processes that this one starts until ``close``. It adopts their orphans, so that none goes unnoticed."""

    def __init__(self) -> None:
        self.started: list[subprocess.Popen[bytes]] = []
        self._seen: list[psutil.Process] = []
        self._before = {process.pid for process in psutil.Process().children(recursive=True)}
        if sys.platform == "linux":
            _set_subreaper(1)

    def start(self, command: Command, **options) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, **options)
        self.started.append(process)
        return process

    def alive(self) -> list[psutil.Process]:
        """Return the living processes, and reap the dead orphans."""
        found = [p for p in psutil.Process().children(recursive=True) if p.pid not in self._before]
        if sys.platform == "darwin":  # It adopts no orphans, so remember the processes that were once descendants.
            self._seen = found = list({*found, *filter(is_alive, self._seen)})
        known = {process.pid for process in self.started}
        for process in found:
            if process.pid not in known and not is_alive(process):
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(process.pid, os.WNOHANG)
        return [process for process in found if is_alive(process)]

    def close(self) -> None:
        for process in self.alive():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for process in self.started:
            process.wait(PATIENCE)
        until(lambda: not self.alive(), "all processes have exited")
        if sys.platform == "linux":
            _set_subreaper(0)


class Daemon:
    """A program that an asynchronous test starts, kills and starts again."""

    def __init__(self, log: Path) -> None:
        self._log = log
        self.process: asyncio.subprocess.Process | None = None

    @property
    def log(self) -> str:
        """The standard error of all runs."""
        return self._log.read_text() if self._log.exists() else ""

    @property
    def is_running(self) -> bool:
        """Also true while it is paused."""
        return self.process is not None and self.process.returncode is None

    async def spawn(self, command: Command, *, ready: str = "", patience: float = PATIENCE, **options) -> None:
        """Start the program. With ``ready``, wait until it prints a line that starts with that text."""
        options = {"cwd": ROOT, "stdin": subprocess.DEVNULL, **options}
        with self._log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=log, **options)
        line = b""
        async with asyncio.timeout(patience):
            while not line.startswith(ready.encode()):
                line = await self.process.stdout.readline()
                assert line, f"{self._log.stem} did not start: {self.log[-3000:]}"

    def send(self, number: int) -> None:
        self.process.send_signal(number)

    async def stop(self, number: int = signal.SIGTERM) -> int | None:
        """Signal the program if it is running. Return its exit code, or None if it was never started."""
        if self.is_running:
            self.send(number)
        return self.process and await asyncio.wait_for(self.process.wait(), PATIENCE)

    async def kill(self) -> None:
        await self.stop(signal.SIGKILL)


async def run(command: Command, **options) -> tuple[int, str, str]:
    """Run a command, and return its exit code, standard output and standard error."""
    options = {"cwd": ROOT, "stdin": subprocess.DEVNULL, "timeout": PATIENCE, **options}
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False, **options)
    return done.returncode, done.stdout, done.stderr
