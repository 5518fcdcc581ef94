"""Kills VMs whose manager has died.

Each hypervisor process inherits the lock file in its VM's directory and holds it until it exits, so that file
identifies the process.
A pidfd is opened before the check, so a reused PID cannot cause the wrong process to be killed.
"""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

from blixard.execution.backends import linux
from blixard.system.locks import is_free

LOCK = "lock"
EXIT_TIMEOUT = 10.0


def kill_orphans(directory: Path) -> int:
    """Kill every process that holds a VM lock under ``directory``, wait for them, and return their number.

    The lock of ``directory`` itself is skipped, since it is the manager's.
    """
    locks = [path for path in directory.rglob(LOCK) if path.parent != directory]
    wanted = {_get_file_identity(os.stat(path)) for path in locks if not is_free(path)}
    handles = _open_holders(wanted) if wanted else []
    for handle in handles:
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(handle, signal.SIGKILL)
    for handle in handles:
        linux.pidfd_wait(handle, EXIT_TIMEOUT)
        os.close(handle)
    return len(handles)


def _get_file_identity(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino


def _open_holders(wanted: set[tuple[int, int]]) -> list[int]:
    """Return pidfds for all other processes that have one of these files open."""
    handles = []
    for name in os.listdir("/proc"):
        if not name.isdigit() or int(name) == os.getpid():
            continue
        try:
            handle = linux.pidfd_open(int(name))
        except OSError:
            continue
        if _has_open_file(int(name), wanted):
            handles.append(handle)
        else:
            os.close(handle)
    return handles


def _has_open_file(pid: int, wanted: set[tuple[int, int]]) -> bool:
    """Return whether a process has one of the files open. Uninspectable processes are assumed to be unrelated."""
    try:
        names = os.listdir(f"/proc/{pid}/fd")
    except OSError:
        return False
    for name in names:
        with contextlib.suppress(OSError):
            if _get_file_identity(os.stat(f"/proc/{pid}/fd/{name}")) in wanted:
                return True
    return False
