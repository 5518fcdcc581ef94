"""Lists, measures and watches processes."""

from __future__ import annotations

import contextlib
import functools
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from blixard.errors import NotSupportedHere

if sys.platform == "linux":
    SPARE_SIGNAL = signal.SIGRTMIN + 7
else:
    SPARE_SIGNAL = signal.SIGURG  # macOS has no real-time signals, and sends this one only on request.

IS_FORK_SAFE = sys.platform == "linux"
"""Whether a fork may run any code without exec. Apple's frameworks abort or crash in such a process."""
POLL_SECONDS = 0.005
PARENT_POLL_SECONDS = 0.1
_PROC_ALL_PIDS = 1  # sys/proc_info.h
_PROC_PPID_ONLY = 6


def count_cpus() -> int:
    """Return the number of CPUs that this process may use."""
    if sys.platform == "darwin":
        return os.cpu_count() or 1
    return len(os.sched_getaffinity(0))


def measure_peak_kib() -> int:
    """Return the most memory that this process has had resident."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak // 1024 if sys.platform == "darwin" else peak


def list_children(pid: int) -> list[int]:
    """Return the PIDs of a process's children, or an empty list if it has exited."""
    if sys.platform == "darwin":
        return list_processes(_PROC_PPID_ONLY, pid)
    found: list[int] = []
    try:
        for task in os.listdir(f"/proc/{pid}/task"):
            # Binary mode avoids loading a codec in every job.
            with open(f"/proc/{pid}/task/{task}/children", "rb") as file:
                found.extend(map(int, file.read().split()))
    except FileNotFoundError:
        if not Path("/proc/self/task", str(os.getpid()), "children").exists():
            return _scan_children(pid)  # a kernel without CONFIG_PROC_CHILDREN
    except ProcessLookupError:
        pass
    return found


def _scan_children(pid: int) -> list[int]:
    found = []
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError), open(f"/proc/{name}/stat", encoding="latin-1") as file:
                if int(file.read().rpartition(")")[2].split()[1]) == pid:
                    found.append(int(name))
    return found


def list_descendants(pid: int) -> list[int]:
    """Return every descendant, parents before children."""
    found: list[int] = []
    waiting = list_children(pid)
    while waiting:
        found.extend(waiting)
        waiting = [child for parent in waiting for child in list_children(parent)]
    return found


def list_processes(kind: int = _PROC_ALL_PIDS, value: int = 0) -> list[int]:
    """On macOS, return the PIDs that ``proc_listpids`` selects, including zombies but not the kernel's PID 0."""
    import ctypes  # Imported lazily: it would slow down short commands.

    list_pids = _load_list_pids()
    pid_bytes = ctypes.sizeof(ctypes.c_int)
    pids = (ctypes.c_int * (list_pids(kind, value, None, 0) // pid_bytes))()
    count = list_pids(kind, value, pids, ctypes.sizeof(pids)) // pid_bytes
    return [pid for pid in pids[:count] if pid]


def check_process_list() -> None:
    """Raise ``NotSupportedHere`` on a Mac that does not list processes, because no job could be killed there."""
    if sys.platform == "darwin":
        with contextlib.suppress(AttributeError):  # The function is missing.
            if _load_list_pids()(_PROC_ALL_PIDS, 0, None, 0) > 0:
                return
        raise NotSupportedHere(
            "jobs cannot be supervised, because macOS's proc_listpids is missing or denied; run Blixard outside of any "
            "sandbox or compatibility layer, or use a Linux worker"
        )


@functools.cache
def _load_list_pids() -> Callable[[int, int, object, int], int]:
    import ctypes

    return ctypes.CDLL(None).proc_listpids


def find_session(pid: int) -> int | None:
    """On macOS, return a process's session, or None if it has exited, even if it has not been reaped."""
    try:
        return os.getsid(pid)
    except ProcessLookupError:
        return None


def poll_for_exit(pid: int, seconds: float) -> bool:
    """On macOS, return whether a process has exited, waiting up to ``seconds``."""
    deadline = time.monotonic() + seconds
    while find_session(pid) is not None:
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def watch_parent(parent: int) -> None:
    """On macOS, start a thread that kills this process once ``parent`` has exited."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_SECONDS)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, name="watch the parent", daemon=True).start()
