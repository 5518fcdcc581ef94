"""Watches one hypervisor process and determines why it exited."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TypeVar

from blixard.errors import MachineLost
from blixard.execution.backends import linux
from blixard.execution.guest.protocol import INBOX_BYTES
from blixard.execution.vm.hypervisor.confinement import kill_group
from blixard.execution.vm.hypervisor.launch import MachineFiles, MachineLaunch
from blixard.execution.vm.hypervisor.trimming import TRIM_INTERVAL, MemoryTrimmer
from blixard.system.threads import finish_in_thread

T = TypeVar("T")

MONITOR_TIMEOUT = 60.0
"""Timeout for one command, which normally takes microseconds. This allows for a severely overloaded host."""
SAVE_TIMEOUT = 600.0
"""Timeout for copying a VM's memory, sized for the largest VM at the speed of a slow disk."""
EXIT_TIMEOUT = 30.0
"""Timeout for a killed hypervisor to exit, which normally takes milliseconds."""
MAX_TAIL_BYTES = 16 * 1024
_READ_BYTES = 64 * 1024
WINDOW_SECONDS = 0.15
"""Sampling window for idle detection. Several in a row are required, since a guest may be waiting for a timer."""
IDLE_SHARE = 0.1
"""Fraction of one CPU below which a guest counts as idle. An idle guest under TCG uses 1 to 3%."""
QUIET_WINDOWS = 3
IDLE_TIMEOUT = 10.0
_PANIC = re.compile(r"Kernel panic - not syncing: ([^\n]{1,200})")
_MAX_STDERR_CHARS = 500
_SIGNAL_STATUS_BASE = 128


class MonitorLost(Exception):
    """The control channel is closed, because the hypervisor has exited or is exiting."""


class CommandRefused(Exception):
    """The hypervisor responded with an error."""


class ConfinedMachine(ABC):
    """Implements ``Machine`` for a process in a ``Confinement``. Subclasses add its control channel."""

    def __init__(self, launch: MachineLaunch, process: subprocess.Popen[bytes], files: MachineFiles) -> None:
        """Take ownership of the process."""
        self.launch = launch
        self.id = launch.machine_id
        self.directory = launch.directory
        self.shape = launch.shape
        self.disks = launch.disks
        self.inbox = mmap.mmap(files.writable_inbox, INBOX_BYTES)
        self.shares_template = False
        """Whether the guest's unmodified pages belong to a template that other VMs can use."""
        self._title = launch.confinement.program.title
        self._process = process
        self._loop = asyncio.get_running_loop()
        self._exited: asyncio.Future[str] = self._loop.create_future()
        self._cause: str | None = None
        self._ending = asyncio.Lock()
        self._trimming: asyncio.Task[None] | None = None
        self._oom_kills = count_oom_kills()
        self._child: int | None = None
        """The PID of the hypervisor itself, once it is known."""
        assert process.stdout is not None
        assert process.stderr is not None
        self._console = OutputTail(os.dup(process.stdout.fileno()), self._check_exit)
        self._stderr = OutputTail(os.dup(process.stderr.fileno()), self._check_exit)
        process.stdout.close()
        process.stderr.close()
        self._handle: int | None = linux.pidfd_open(process.pid)
        self._loop.add_reader(self._handle, self._reap)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def console(self) -> str:
        return self._console.text + self._stderr.text

    @property
    def has_exited(self) -> bool:
        return self._exited.done()

    @abstractmethod
    async def pause(self) -> None: ...

    @abstractmethod
    async def resume(self) -> None: ...

    @abstractmethod
    async def save(self) -> tuple[int, bytes]:
        """Pause the VM once it is idle, and return a file descriptor for its memory, and its device state.

        The caller must close the descriptor and destroy the VM. Raises ``MachineLost``.
        """

    @abstractmethod
    async def _agent_socket(self) -> socket.socket:
        """Return the connection to the agent, which the VM keeps open. Raises ``MachineLost``."""

    @abstractmethod
    async def _release(self) -> None:
        """Close the subclass's resources after the process has exited. Idempotent."""

    async def wait_idle(self) -> None:
        """Wait until a template's guest is idle, for at most ``IDLE_TIMEOUT``. Any other VM is saved as it is."""
        if self._child is not None and not self._exited.done() and not self.disks.memory:
            await wait_until_idle(self._child)

    def start_trimming(self, memory: int, trimmer: MemoryTrimmer) -> None:
        """Keep the memfd that this VM maps copy-on-write from growing. The caller keeps ownership of ``memory``."""
        descriptor = os.dup(memory)
        self._trimming = asyncio.create_task(self._trim(descriptor, trimmer), name=f"trim the memory of {self.id}")
        self._trimming.add_done_callback(lambda _: os.close(descriptor))

    async def _trim(self, memory: int, trimmer: MemoryTrimmer) -> None:
        while not self.has_exited:
            if trimmer.is_due(memory):
                await finish_in_thread(trimmer.trim, memory)
            await asyncio.wait({self._exited}, timeout=TRIM_INTERVAL)
        if self.shares_template and trimmer.is_oversized(memory):  # Any other memfd is freed with its VM.
            await finish_in_thread(trimmer.trim, memory)

    async def _request(self, command: Awaitable[T], name: str, seconds: float = MONITOR_TIMEOUT) -> T:
        """Wait for a command. Raises ``MachineLost`` if it fails or times out, or if the VM exits first."""
        pending = asyncio.ensure_future(command)
        try:
            either: tuple[asyncio.Future[T] | asyncio.Future[str], ...] = (pending, self._exited)
            await asyncio.wait(either, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            if pending.done() and pending.exception() is None:
                return pending.result()
            raise await self._machine_lost_error(pending, name)
        finally:
            pending.cancel()
            await asyncio.wait({pending})

    async def _machine_lost_error(self, pending: asyncio.Future[T], name: str) -> MachineLost:
        error = pending.exception() if pending.done() else None
        if isinstance(error, CommandRefused):
            return MachineLost(f"machine {self.id}: {self._title} refused {error}")
        if error is not None and not isinstance(error, MonitorLost):
            raise error
        # When the hypervisor exits, its channel closes shortly before the cause is known.
        await asyncio.wait({self._exited}, timeout=EXIT_TIMEOUT if error is not None else 0)
        if self._exited.done():
            return MachineLost(f"machine {self.id}: {self._exited.result()}")
        return MachineLost(f"machine {self.id}: {self._title} did not respond to {name} in time")

    async def open_agent(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._exited.done():
            raise MachineLost(f"machine {self.id}: {self._exited.result()}")
        return await asyncio.open_connection(sock=(await self._agent_socket()).dup())

    def private_memory(self) -> int:
        if self._exited.done():
            return 0
        try:
            lines = Path(f"/proc/{self._child}/smaps_rollup").read_text().splitlines()
        except FileNotFoundError, ProcessLookupError:
            return 0
        # The kernel calls a template's page private while only one clone has read it, and a snapshot reads them all.
        field = "Anonymous:" if self.shares_template else "Private"
        return sum(int(line.split()[1]) for line in lines if line.startswith(field)) * 1024

    async def wait(self) -> str:
        return await asyncio.shield(self._exited)

    async def destroy(self) -> None:
        """Kill the VM and clean up. Raises ``MachineLost`` only if it has not exited within ``EXIT_TIMEOUT``."""
        async with self._ending:
            self._cause = self._cause or "destroyed"
            if not self._exited.done():
                kill_group(self._process)
            await asyncio.wait({self._exited}, timeout=EXIT_TIMEOUT)
            if not self._exited.done():
                raise MachineLost(f"machine {self.id}: {self._title} did not exit within {EXIT_TIMEOUT:g} s")
            await self._release()
            self.inbox.close()
            if self._handle is not None:
                os.close(self._handle)
            self._handle = None
            shutil.rmtree(self.directory, ignore_errors=True)
            if self._trimming is not None:
                await asyncio.wait({self._trimming})

    def _reap(self) -> None:
        """Reap bubblewrap after it exits, and kill the hypervisor in case it survived."""
        assert self._handle is not None
        self._loop.remove_reader(self._handle)
        kill_group(self._process)
        self._process.wait()
        self._check_exit()

    def _check_exit(self) -> None:
        """Record the VM's exit once its output pipes are closed, since bubblewrap may exit before its child."""
        status = self._process.returncode
        if status is None or not (self._console.closed and self._stderr.closed) or self._exited.done():
            return
        self._exited.set_result(self._cause or self._describe_exit(status))

    def _describe_exit(self, status: int) -> str:
        return describe_exit_status(
            status,
            title=self._title,
            console=self._console.text,
            stderr=self._stderr.text,
            oom_kills=count_oom_kills() - self._oom_kills,
        )


@contextlib.asynccontextmanager
async def destroy_on_error(machine: ConfinedMachine) -> AsyncIterator[None]:
    try:
        yield
    except BaseException:
        await machine.destroy()
        raise


class OutputTail:
    """Drains a pipe on the event loop, so that its writer does not block, and keeps the last 16 KiB."""

    def __init__(self, descriptor: int, ended: Callable[[], None]) -> None:
        """Take ownership of ``descriptor``. ``ended`` is called at EOF."""
        self._descriptor = descriptor
        self._on_exit = ended
        self._buffer = bytearray()
        self._loop = asyncio.get_running_loop()
        os.set_blocking(descriptor, False)
        self._loop.add_reader(descriptor, self._read)

    @property
    def text(self) -> str:
        """The output so far, without control characters, since the guest is untrusted."""
        text = self._buffer.decode(errors="replace").replace("\r\n", "\n")
        return "".join(char for char in text if char == "\n" or char.isprintable())

    @property
    def closed(self) -> bool:
        return self._descriptor < 0

    def _read(self) -> None:
        try:
            part = os.read(self._descriptor, _READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            part = b""
        if not part:
            self._close()
            return
        self._buffer += part
        del self._buffer[:-MAX_TAIL_BYTES]

    def _close(self) -> None:
        self._loop.remove_reader(self._descriptor)
        os.close(self._descriptor)
        self._descriptor = -1
        self._on_exit()


def count_oom_kills() -> int:
    """Return the number of OOM kills since the host booted, or 0 if it is unavailable."""
    try:
        for line in Path("/proc/vmstat").read_text().splitlines():
            name, _, value = line.partition(" ")
            if name == "oom_kill":
                return int(value)
    except OSError:
        pass
    return 0


def describe_exit_status(status: int, *, title: str, console: str, stderr: str, oom_kills: int) -> str:
    """Describe the cause of an unexpected exit.

    ``status`` is bubblewrap's exit status, in which signal N appears as -N or 128+N. ``oom_kills`` is the number of OOM
    kills on the host during the VM's lifetime.
    """
    number = -status if status < 0 else status - _SIGNAL_STATUS_BASE
    if number in {member.value for member in signal.Signals}:
        return _explain_signal(number, title, oom_kills)
    panics: list[str] = _PANIC.findall(console)
    if panics:
        return f"kernel panic: {panics[-1].strip()}"
    if status == 0:
        return "guest shut down"
    return f"{title} failed: {_stderr_tail(stderr) or f'exit code {status}'}"


def _explain_signal(number: int, title: str, oom_kills: int) -> str:
    if number == signal.SIGKILL and oom_kills:
        return f"killed by signal {number}: the host ran out of memory"
    if number == signal.SIGSYS:
        return f"killed by signal {number}: {title} made a forbidden system call"
    return f"killed by signal {number}"


def _stderr_tail(stderr: str) -> str:
    lines = [line for line in stderr.splitlines() if line.strip() and "warning:" not in line]
    return " ".join(lines)[-_MAX_STDERR_CHARS:]


def runnable_seconds(pid: int) -> float:
    """Return the total time that a process's threads have spent running or runnable, or 0 if it has exited."""
    total = 0
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # the thread has exited
                running, waiting, _ = (task / "schedstat").read_text().split()
                total += int(running) + int(waiting)
    return total / 1e9


async def wait_until_idle(pid: int, max_seconds: float = IDLE_TIMEOUT) -> None:
    """Wait until the process is idle, for at most ``max_seconds`` seconds. A busy template is only slower.

    The agent responds before all post-boot work is done: its GC runs, its runner starts, and the kernel frees boot
    memory. Every clone would repeat the work left unfinished in a template, under emulation and in private memory.
    """
    started_at, quiet = time.monotonic(), 0
    while quiet < QUIET_WINDOWS and time.monotonic() - started_at < max_seconds:
        before, at = runnable_seconds(pid), time.monotonic()
        await asyncio.sleep(WINDOW_SECONDS)
        share = (runnable_seconds(pid) - before) / (time.monotonic() - at)
        quiet = quiet + 1 if share < IDLE_SHARE else 0
