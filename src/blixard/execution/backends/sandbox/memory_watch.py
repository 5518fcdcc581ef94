"""Kill jobs that would wait forever for an OOM-killed process, as ``multiprocessing.Pool`` does."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping

from blixard.domain.lease import AttemptRef
from blixard.errors import NotSupportedHere
from blixard.execution.backends.sandbox.cgroups import Cgroup
from blixard.execution.backends.sandbox.seccomp import host_architecture
from blixard.execution.backends.sandbox.syscalls import Architecture

POLL_INTERVAL = 5.0
DEADLOCK_CHECK_SECONDS = 20.0
"""How long a job must be idle after an OOM kill before it is checked for a deadlock."""
IDLE_SHARE = 0.01
"""CPU fraction below which a job counts as idle. A waiting pool uses a little CPU to poll its processes."""
_NOTICE = "one of the job's processes was killed at the memory limit, and the job has been idle since"
_CALLS = {Architecture.X86_64: ("0", "202", "7"), Architecture.AARCH64: ("63", "98", "73")}
"""System call numbers of ``read``, ``futex`` and ``poll`` (``ppoll`` on AArch64)."""
_WAITS = {Architecture.X86_64: ("61", "247"), Architecture.AARCH64: ("260", "95")}
"""System call numbers of ``wait4`` and ``waitid``. The awaited process also belongs to the job."""
_INFINITE_TIMEOUTS = "0x0", "0xffffffff", "0xffffffffffffffff"
"""Timeout arguments that mean "wait forever"."""


class MemoryMonitor:
    """Periodically checks the jobs that ``groups`` returns, while there are any. Bound to the running event loop."""

    def __init__(
        self,
        groups: Callable[[], Mapping[AttemptRef, Cgroup]],
        warn: Callable[[AttemptRef, str], None],
        end: Callable[[AttemptRef], None],
    ) -> None:
        self._groups = groups
        self._warn = warn
        self._end = end
        self._warned: set[AttemptRef] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._idle_since: dict[AttemptRef, tuple[float, float]] = {}
        """For each job that lost a process: when it became idle, and its CPU time at that point."""

    def resume(self) -> None:
        """Start the periodic checks if they are not running. Call this for every job."""
        if self._timer is None and self._groups():
            self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = None
        suspects = {ref: group for ref, group in self._groups().items() if group.was_oom_killed()}
        known, self._idle_since = self._idle_since, {}
        self._warned &= suspects.keys()
        now = asyncio.get_running_loop().time()
        for ref, group in suspects.items():
            used = group.cpu_seconds()
            since, used_before = known.get(ref, (now, used))
            if used - used_before > IDLE_SHARE * (now - since + POLL_INTERVAL):
                since, used_before = now, used
            self._idle_since[ref] = since, used_before
            if now - since < DEADLOCK_CHECK_SECONDS:
                continue
            if is_deadlocked(group.processes()):
                self._end(ref)
            elif ref not in self._warned:  # The job may have recovered and be sleeping or waiting for a service.
                self._warned.add(ref)
                self._warn(ref, _NOTICE)
        self.resume()


def is_deadlocked(processes: Iterable[str]) -> bool:
    """Return whether every thread of these processes is blocked on a lock, pipe or child, without a timeout."""
    try:
        return all(
            _is_thread_blocked(f"/proc/{process}", thread)
            for process in processes
            if not _awaits_job(f"/proc/{process}")
            for thread in os.listdir(f"/proc/{process}/task")
        )
    except (OSError, NotSupportedHere):  # a process has exited or cannot be inspected
        return False


def _awaits_job(process: str) -> bool:
    """Return whether this is the process of the next sandbox, which shares the cgroup and holds only a socket."""
    return not os.path.lexists(f"{process}/fd/0") and len(os.listdir(f"{process}/fd")) == 1


def _is_thread_blocked(process: str, thread: str) -> bool:
    with open(f"{process}/task/{thread}/syscall", encoding="ascii") as file:
        call, *arguments = file.read().split()
    machine = host_architecture()
    read, futex, poll = _CALLS[machine]
    if call == read:
        descriptor = int(arguments[0], 16)
        # stdin may still receive input.
        return descriptor != 0 and os.readlink(f"{process}/fd/{descriptor}").startswith("pipe:")
    if call in _WAITS[machine]:
        return True
    return (call == futex and arguments[3] == "0x0") or (call == poll and arguments[2] in _INFINITE_TIMEOUTS)
