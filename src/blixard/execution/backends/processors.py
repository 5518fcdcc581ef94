"""CPU limits and priorities for jobs, at every isolation level."""

from __future__ import annotations

import contextlib
import math
import os
import sys
import time
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from blixard.domain.spec import JobSpec

PERIOD_MICROSECONDS = 100_000
"""The period over which a cgroup's CPU quota is measured."""
PRIORITY_RETRY_SECONDS = 5.0
"""How long to retry lowering the priority of a job's session."""
MAX_VM_NICE = 10
"""The highest nice value for a VM. Its agent needs a tenth of a CPU to respond in time."""


class CpuLimit(msgspec.Struct, frozen=True, array_like=True):
    """A job's CPU limit (None for all CPUs) and its ``nice`` value, where higher means lower priority."""

    cpus: float | None = None
    nice: int = 0

    def apply(self) -> None:
        """Apply the nice value, and pin this process and its children to whole CPUs.

        This is the fallback without cgroups, which are the kernel's only way to enforce a fractional limit.
        """
        if self.nice > os.getpriority(os.PRIO_PROCESS, 0):
            os.setpriority(os.PRIO_PROCESS, 0, self.nice)
        if self.cpus is not None:
            if sys.platform != "linux":
                raise OSError("CPU limits require Linux")
            usable = sorted(os.sched_getaffinity(0))
            first = int.from_bytes(os.urandom(2)) % len(usable)  # spread jobs across the CPUs
            count = min(math.ceil(self.cpus), len(usable))
            os.sched_setaffinity(0, {usable[(first + i) % len(usable)] for i in range(count)})

    def settings(self, version: int) -> dict[str, str]:
        """Return the cgroup files to write and their contents, in order."""
        quota = None if self.cpus is None else max(1000, int(self.cpus * PERIOD_MICROSECONDS))
        nice = max(0, self.nice, os.getpriority(os.PRIO_PROCESS, 0))
        if version == 1:
            weight = {"cpu.shares": str(round(1024 / 1.25**nice))}  # the kernel's weights for nice values
            return weight | {"cpu.cfs_period_us": str(PERIOD_MICROSECONDS), "cpu.cfs_quota_us": str(quota or -1)}
        return {"cpu.weight.nice": str(nice), "cpu.max": f"{quota or 'max'} {PERIOD_MICROSECONDS}"}


ALL = CpuLimit()


def get_cpu_limit(spec: JobSpec) -> CpuLimit:
    return CpuLimit(spec.requirements.cpus, spec.nice)


def start_session(processors: CpuLimit = ALL) -> None:
    """Apply the CPU limit and start a new session with this process's priority."""
    processors.apply()
    os.setsid()
    end = time.monotonic() + (PRIORITY_RETRY_SECONDS if processors.nice else 0)
    while not set_session_priority() and time.monotonic() < end:
        time.sleep(0.01)


def set_session_priority(leader: int = 0, nice: int | None = None) -> bool:
    """Lower a session's priority to ``nice``, or to that of its leader.

    Linux divides CPU time among sessions (autogroups), so a process's nice value counts only within its session. Return
    False if the caller should retry: unprivileged users are limited to ten changes per second.
    """
    if nice is None and (nice := os.getpriority(os.PRIO_PROCESS, leader)) <= 0:
        return True
    try:
        with open(f"/proc/{leader or 'self'}/autogroup", "wb") as file:  # A Wasm sandbox cannot import a codec.
            file.write(str(nice).encode())
    except BlockingIOError:
        return False
    except OSError:  # no autogroups in this kernel, so nice values apply across all processes
        return True
    return True


def set_vm_priority(leader: int, nice: int, *, is_shared: bool) -> bool:
    """Lower the priority of a running VM, or restore it if ``nice`` is 0. Return False if the caller should retry.

    The VM never gets a higher priority than this process. A shared VM's process keeps its own nice value, because only
    root could lower it again.
    """
    nice = max(min(nice, MAX_VM_NICE), os.getpriority(os.PRIO_PROCESS, 0))
    if nice and not is_shared:
        with contextlib.suppress(OSError):  # The VM has exited, which is handled elsewhere.
            os.setpriority(os.PRIO_PGRP, leader, nice)
    return set_session_priority(leader, nice)
