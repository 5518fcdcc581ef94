"""Limits the memory that a job really uses, where no cgroup does. This runs in the job's supervisor.

RLIMIT_DATA also counts memory that is only reserved, and applies to each process separately.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Mapping

from blixard.domain.rules.limits import KIB, MIB
from blixard.execution.backends import linux
from blixard.execution.backends.limit_reports import PROCESS_NOTICE
from blixard.execution.backends.sandbox.deadlock import DEADLOCK_CHECK_SECONDS, is_deadlocked
from blixard.execution.backends.zygote.messages import MemoryExceeded, MemoryRule

ENFORCING_INTERVAL = 0.1
WARNING_INTERVAL = 1.0
MAX_INTERVAL = 5.0
MAX_CPU_SHARE = 0.02
"""Jobs with many threads or much shared memory are expensive to measure, so they are checked less often."""
SLACK_BYTES = 8 * MIB
"""Allowance for the main thread's stack, which RLIMIT_DATA does not count."""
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
        is_enforcing = rule is not None and (rule.limits_processes or rule.total == "kill")
        self._interval = ENFORCING_INTERVAL if is_enforcing else WARNING_INTERVAL
        self._next_at = time.monotonic() + self._interval
        self._was_above = False
        self._has_warned = False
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
        elif usage and self._rule.total != "ignore" and not self._has_warned:
            self._check_total(self._rule, usage, allowed)
        if not self._rule.outlives_processes:
            self._check_deadlock(list(usage))
        self._check_threads(self._rule, list(usage))
        pause = (time.process_time() - cpu_time) / MAX_CPU_SHARE
        self._next_at = time.monotonic() + min(max(self._interval, pause), MAX_INTERVAL)

    def _check_threads(self, rule: MemoryRule, processes: list[int]) -> None:
        """Warn once at the process limit, since the kernel does not count the calls that RLIMIT_NPROC refuses."""
        if rule.processes and not self._has_reached_processes and sum(map(_count_threads, processes)) >= rule.processes:
            self._has_reached_processes = True
            self._notify(MemoryExceeded(PROCESS_NOTICE))

    def _check_total(self, rule: MemoryRule, usage: Mapping[int, Usage], allowed: int) -> None:
        is_above = self._measure_total(usage, allowed) > allowed
        # One measurement can count pages twice while a process forks or exits.
        is_confirmed = is_above and self._was_above
        self._was_above = is_above and not is_confirmed
        if not is_confirmed:
            return
        text = f"the job's processes and private files together exceed its memory limit of {rule.limit_mb} MiB"
        if rule.total == "warn":
            self._has_warned = True
            self._notify(MemoryExceeded(f"{text}; raise it with --memory (in Python: memory_mb)"))
        elif rule.outlives_processes:
            self._kill([max(usage, key=lambda pid: _count_private(usage[pid]))], text)
        else:
            self._kill(list(usage), text)

    def _measure_total(self, usage: Mapping[int, Usage], allowed: int) -> int:
        """Return the job's memory, counting shared pages once, or an upper bound if that is within ``allowed``."""
        files = 0
        if self._directory is not None:
            disk = os.fstatvfs(self._directory)
            files = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        bound = files + sum(_count_private(each) + each.get(b"RssShmem", 0) for each in usage.values())
        if bound <= allowed:  # Dividing the shared pages requires a walk of the page tables.
            return bound
        private = shared = 0
        for pid in usage:
            # A process that hides its mappings counts in full.
            found = _read_process(pid, "smaps_rollup") or _read_process(pid, "status")
            private += found.get(b"Pss_Anon", 0) + found.get(b"SwapPss", 0) + _count_private(found)
            shared += found.get(b"Pss_Shmem", 0) + found.get(b"RssShmem", 0)
        return private + max(shared, files)  # A mapped file is part of both.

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
