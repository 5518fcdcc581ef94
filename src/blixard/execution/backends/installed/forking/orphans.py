"""Tracks which fork each process that a template has adopted descends from.

A fork cannot adopt its own orphans: reaping them could take an exit status that the app waits for, and otherwise a
stopped daemon would appear to run forever. Instead, a fork stores its PID in a resource limit that Linux does not
enforce. Unlike a session or an environment variable, a daemon keeps it.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
from collections.abc import Set as AbstractSet

from blixard.system.processes import list_children

_RLIMIT_LOCKS = 10  # asm-generic/resource.h


def mark_descendants() -> None:
    """Mark the processes that this fork starts as its own."""
    with contextlib.suppress(OSError, ValueError):  # The hard limit is too low.
        _, hard = resource.getrlimit(_RLIMIT_LOCKS)
        resource.setrlimit(_RLIMIT_LOCKS, (os.getpid(), hard))


def reap_orphans(running: AbstractSet[int], exited: AbstractSet[int]) -> None:
    """Reap the orphans that have ended, and kill those of the ``exited`` forks, or all if no fork is ``running``."""
    while True:
        orphans = set(list_children(os.getpid())) - running
        reaped = [pid for pid in orphans if _reap(pid, kill=not running or _find_fork(pid) in exited)]
        if not reaped:  # Otherwise, their children are orphans now.
            return


def _find_fork(pid: int) -> int | None:
    try:
        return resource.prlimit(pid, _RLIMIT_LOCKS)[0]
    except OSError:  # It has changed its user.
        return None


def _reap(pid: int, *, kill: bool) -> bool:
    if kill:
        with contextlib.suppress(PermissionError):  # It has changed its user.
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            return True
    return bool(os.waitpid(pid, os.WNOHANG)[0])
