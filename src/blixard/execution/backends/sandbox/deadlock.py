"""Detect jobs whose processes only wait for each other."""

from __future__ import annotations

import os
from collections.abc import Iterable

from blixard.errors import NotSupportedHere
from blixard.execution.backends.sandbox.seccomp import host_architecture
from blixard.execution.backends.sandbox.syscalls import Architecture

DEADLOCK_CHECK_SECONDS = 20.0
"""How long a job must be idle after an OOM kill before it is checked for a deadlock."""
_CALLS = {Architecture.X86_64: ("0", "202"), Architecture.AARCH64: ("63", "98")}
"""System call numbers of ``read`` and ``futex``."""
_POLLS = {Architecture.X86_64: ("7", "271"), Architecture.AARCH64: ("73",)}
"""System call numbers of ``poll``, which AArch64 lacks, and ``ppoll``, which Python uses since 3.15."""
_EPOLLS = {Architecture.X86_64: ("232", "281"), Architecture.AARCH64: ("22",)}
"""System call numbers of ``epoll_wait``, which AArch64 lacks, and ``epoll_pwait``."""
_WAITS = {Architecture.X86_64: ("61", "247"), Architecture.AARCH64: ("260", "95")}
"""System call numbers of ``wait4`` and ``waitid``. The awaited process also belongs to the job."""
_INFINITE_TIMEOUTS = "0x0", "0xffffffff", "0xffffffffffffffff"
"""Timeout arguments that mean "wait forever"."""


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
    read, futex = _CALLS[machine]
    if call == read:
        descriptor = int(arguments[0], 16)
        # stdin may still receive input.
        return descriptor != 0 and os.readlink(f"{process}/fd/{descriptor}").startswith("pipe:")
    if call in _WAITS[machine]:
        return True
    if call in _EPOLLS[machine]:
        # An event loop may be waiting for a peer. The fork server of a pool waits only for the job's processes.
        with open(f"{process}/cmdline", "rb") as command:
            return arguments[3] in _INFINITE_TIMEOUTS[1:] and b"multiprocessing.forkserver" in command.read()
    return (call == futex and arguments[3] == "0x0") or (call in _POLLS[machine] and arguments[2] in _INFINITE_TIMEOUTS)
