"""Limits the memory that a job really uses, where no cgroup does. This runs in the job's supervisor.

RLIMIT_DATA also counts memory that is only reserved, and applies to each process separately.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Iterable, Mapping

from blixard.domain.rules.limits import KIB, MIB
from blixard.execution.backends import linux
from blixard.execution.backends.limit_reports import PROCESS_NOTICE
from blixard.execution.backends.sandbox.deadlock import DEADLOCK_CHECK_SECONDS, is_deadlocked
from blixard.execution.backends.zygote.messages import MemoryExceeded, MemoryRule

MIN_INTERVAL = 0.1
MAX_INTERVAL = 5.0
MAX_CPU_SHARE = 0.02
"""Jobs with many threads or much shared memory are expensive to measure, so they are checked less often."""
SLACK_BYTES = 8 * MIB
"""Allowance for the main thread's stack, which RLIMIT_DATA does not count."""
_UNNAMED_MAPPING = re.compile(
    rb" [r-][w-][x-]s \w+ \w+:\w+ (\d+) +(?:/dev/zero|/memfd:|/SYSV|\[anon_shmem:).*\n(?:.*\n)*?Pss: +(\d+)"
)
"""The inode and proportional size, in smaps, of a shared mapping that has no path in a file system."""
Usage = Mapping[bytes, int]


class MemoryGuard:
    """Checks the processes from ``list_processes``, whose PIDs are those of /proc, and reports to ``notify``.

    ``directory`` is a file descriptor of the job's private tmpfs. Without a rule, the guard does nothing.
    """

    def __init__(
        self,
        rule: MemoryRule | None,
        list_processes: Callable[[], list[int]],
        notify: Callable[[MemoryExceeded], None],
        directory: int | None = None,
    ) -> None:
        self._rule = rule
        self._list_processes = list_processes
        self._notify = notify
        self._directory = directory
        self._next_at = time.monotonic() + MIN_INTERVAL
        self._was_above = False
        self._has_reached_processes = False
        self._active_at: float | None = None
        """When a job that has lost a process was last seen not to be deadlocked."""

    @property
    def timeout(self) -> float | None:
        """The milliseconds until the next check, for ``poll``."""
        return None if self._rule is None else max(0.0, self._next_at - time.monotonic()) * 1000

    def check(self) -> None:
        """Measure the job if that is due, and kill what exceeds the limit."""
        if self._rule is None or time.monotonic() < self._next_at:
            return
        cpu_time = time.process_time()
        usage = {pid: found for pid in self._list_processes() if (found := _read_process(pid, "status"))}
        # A Python job starts with the zygote's memory, as this process did.
        allowed = self._rule.limit_mb * MIB + _count_private(_read_usage("/proc/self/status")) + SLACK_BYTES
        above = [pid for pid in usage if _count_private(usage[pid]) > allowed]
        if above and self._rule.limits_processes:
            self._kill(above, f"a process was killed because it exceeded the memory limit of {self._rule.limit_mb} MiB")
        elif usage and self._rule.limits_total:
            self._check_total(self._rule, usage, allowed)
        if not self._rule.outlives_processes:
            self._check_deadlock(list(usage))
        self._check_threads(self._rule, list(usage))
        pause = 0 if self._was_above else (time.process_time() - cpu_time) / MAX_CPU_SHARE
        self._next_at = time.monotonic() + min(max(MIN_INTERVAL, pause), MAX_INTERVAL)

    def _check_threads(self, rule: MemoryRule, processes: list[int]) -> None:
        """Warn once at the process limit, since the kernel does not count the calls that RLIMIT_NPROC refuses."""
        if rule.processes and not self._has_reached_processes and sum(map(_count_threads, processes)) >= rule.processes:
            self._has_reached_processes = True
            self._notify(MemoryExceeded(PROCESS_NOTICE))

    def _check_total(self, rule: MemoryRule, usage: Mapping[int, Usage], allowed: int) -> None:
        is_above = self._exceeds(usage, allowed)
        is_confirmed = is_above and self._was_above
        self._was_above = is_above and not is_confirmed
        if not is_confirmed:
            return
        counted = "processes" if self._directory is None else "processes and private files"
        text = f"the job's {counted} together exceed its memory limit of {rule.limit_mb} MiB"
        if not rule.outlives_processes:
            self._kill(list(usage), text)
        elif programs := list(usage)[1:]:  # The first is the sandbox's agent, without which its files would be lost.
            self._kill([max(programs, key=_measure_alone)], text)

    def _exceeds(self, usage: Mapping[int, Usage], allowed: int) -> bool:
        """Return whether the job's processes and files take more than ``allowed``, counting shared pages once."""
        memfds = _measure_memfds(usage)
        files = sum(memfds.values())
        if self._directory is not None:
            disk = os.fstatvfs(self._directory)
            files += (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        if files + sum(_count_private(each) + each.get(b"RssShmem", 0) for each in usage.values()) <= allowed:
            return False  # Dividing the shared pages requires a walk of the page tables.
        shares = {pid: _measure_share(pid, memfds) for pid in usage}
        if files + sum(shares.values()) <= allowed:
            return False
        # A process that exits during the walk passes its share to those that are read after it.
        return files + sum(min(share, _measure_share(pid, memfds)) for pid, share in shares.items()) > allowed

    def _check_deadlock(self, processes: list[int]) -> None:
        """Kill a job that waits forever for a killed process, as ``multiprocessing.Pool`` does."""
        if self._active_at is None:
            return
        if not is_deadlocked(map(str, processes)):
            self._active_at = time.monotonic()
        elif time.monotonic() - self._active_at >= DEADLOCK_CHECK_SECONDS:
            self._kill(processes, "the job was killed because it was still waiting for that process")

    def _kill(self, processes: list[int], reason: str) -> None:
        self._notify(MemoryExceeded(reason, has_killed=True))
        self._active_at = time.monotonic()
        with contextlib.ExitStack() as stack:
            handles = {}
            for pid in processes:
                with contextlib.suppress(OSError):  # The process has exited.
                    # This process may have its own PID namespace, in which the number means something else.
                    handles[pid] = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
                    stack.callback(os.close, handles[pid])
            # List them again, because a PID may have been reused before it was opened.
            for pid in filter(handles.__contains__, self._list_processes()):
                with contextlib.suppress(OSError):
                    if linux.has_pidfds():
                        linux.pidfd_send_signal(handles[pid], signal.SIGKILL)
                    else:  # Such a kernel runs no sandboxes, so the number is valid here.
                        os.kill(pid, signal.SIGKILL)


def _measure_alone(pid: int) -> int:
    memfds = _measure_memfds([pid])
    return _measure_share(pid, memfds) + sum(memfds.values())


def _measure_share(pid: int, memfds: Mapping[int, int]) -> int:
    """Return a process's proportional share of memory, apart from files and ``memfds``."""
    status = _read_process(pid, "status")
    # Between vfork and exec, a child reports its parent's memory. A real fork starts without its mapped files.
    if not status or status == _read_process(_find_parent(pid), "status"):
        return 0
    found = _read_process(pid, "smaps_rollup") or _read_process(pid, "status")  # Hidden mappings count in full.
    private = found.get(b"Pss_Anon", 0) + found.get(b"SwapPss", 0) + _count_private(found)
    return private + found.get(b"RssShmem", 0) + (_measure_unnamed(pid, memfds) if found.get(b"Pss_Shmem") else 0)


def _measure_unnamed(pid: int, memfds: Mapping[int, int]) -> int:
    """Return a process's share of shared memory that is not a file. A file is the host's, or in the private tmpfs."""
    try:
        with open(f"/proc/{pid}/smaps", "rb") as file:
            mappings = _UNNAMED_MAPPING.findall(file.read())
    except OSError:  # The process has exited.
        return 0
    return sum(int(size) * KIB for inode, size in mappings if int(inode) not in memfds)


def _measure_memfds(processes: Iterable[int]) -> dict[int, int]:
    """Return the size of each open memfd by its inode. It takes memory even if no process maps it."""
    sizes = {}
    for pid in processes:
        with contextlib.suppress(OSError):  # The process has exited, or cannot be inspected.
            for name in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(FileNotFoundError):  # The file has been closed.
                    if os.readlink(path := f"/proc/{pid}/fd/{name}").startswith("/memfd:"):
                        status = os.stat(path)
                        sizes[status.st_ino] = status.st_blocks * 512
    return sizes


def _find_parent(pid: int) -> int:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return int(file.read().rpartition(b")")[2].split()[1])
    except (OSError, IndexError):  # The process has exited.
        return 0


def _count_threads(pid: int) -> int:
    try:
        return len(os.listdir(f"/proc/{pid}/task"))
    except OSError:  # The process has exited.
        return 0


def _count_private(usage: Usage) -> int:
    resident = usage.get(b"RssAnon", usage.get(b"VmRSS", 0))  # gVisor reports only the total.
    return resident + usage.get(b"VmSwap", 0)


def _read_process(pid: int, name: str) -> Usage:
    """Return the sizes in a process's file of /proc. Once its main thread has exited, only other threads have them."""
    if usage := _read_usage(f"/proc/{pid}/{name}"):
        return usage
    with contextlib.suppress(OSError):  # The process has exited.
        for task in os.listdir(f"/proc/{pid}/task"):
            if usage := _read_usage(f"/proc/{pid}/task/{task}/{name}"):
                return usage
    return {}


def _read_usage(path: str) -> Usage:
    """Return the sizes in a file of /proc in bytes, or nothing if the process has exited or cannot be inspected."""
    try:
        with open(path, "rb") as file:
            # The first line has no size, but may have a name that the job chose.
            rows = [line.split() for line in file.readlines()[1:] if line.endswith(b" kB\n")]
    except OSError:
        return {}
    return {row[0].rstrip(b":"): int(row[1]) * KIB for row in rows}
