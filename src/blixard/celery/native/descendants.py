"""Kills the subprocesses of a task that the prefork pool kills, so that they cannot overlap with its repetition.

They are stopped first. A stopped process cannot fork, and the task cannot mistake its end for a failure of its own.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from celery.concurrency.base import BasePool
from celery.worker import state

from blixard.celery.native.registry import is_cold_shutdown
from blixard.system.platforms import IS_LINUX, IS_WINDOWS
lazy from blixard.system.processes import list_descendants

MARKER_VARIABLE = "_BLIXARD_POOL_PROCESS"
"""Identifies the descendants whose parents have exited. A subreaper would collect their zombies instead."""
KILL_DELAY_SECONDS = 0.2
"""Billiard gives a process half as long between SIGTERM and SIGKILL."""
HANDLER_SECONDS = 10.0
"""How long a terminated task's own signal handler has to stop its subprocesses."""
POLL_SECONDS = 0.05
MAX_SEARCHES = 10
"""Another user's process cannot be stopped, and may keep forking."""
_START_TIME_FIELD = 19
"""Counted after the command's name in ``/proc/PID/stat``."""
_WORKER_ID = uuid.uuid4().hex


def mark_process() -> None:
    """Mark the programs that this process of the pool starts from now on."""
    os.environ[MARKER_VARIABLE] = _make_marker(os.getpid())


def extend_pool(pool: BasePool) -> None:
    """Make a started prefork pool kill the descendants of the tasks that it terminates."""
    if not IS_WINDOWS:
        pool.terminate_job = functools.partial(_terminate_job, pool.terminate_job)
        pool.on_terminate = functools.partial(_terminate_pool, pool.on_terminate)


def kill_soon(pid: int, started_at: float | None) -> None:
    """Stop the descendants of a process that Billiard is about to kill, and kill them afterwards."""
    if not IS_WINDOWS and (stopped := _stop_descendants(pid, started_at)):
        timer = threading.Timer(KILL_DELAY_SECONDS, _send, (stopped, signal.SIGKILL))
        timer.daemon = False  # The worker may be exiting.
        timer.start()


def _terminate_job(original: Callable[..., object], pid: int, sig: int | None = None) -> None:
    if (sig or signal.SIGTERM) not in {signal.SIGTERM, signal.SIGKILL, signal.SIGQUIT}:  # The task may handle it.
        original(pid, sig)
        return
    started_at = _list_running().get(pid)
    is_graceful = sig != signal.SIGKILL and not is_cold_shutdown()
    stopped: set[int] = set()
    _send([pid], signal.SIGSTOP)
    try:
        stopped = _stop_descendants(pid, started_at)
        original(pid, sig)
    finally:
        _send(stopped, signal.SIGCONT if is_graceful else signal.SIGKILL)
        _send([pid], signal.SIGCONT)
    if is_graceful and stopped:
        threading.Thread(target=_kill_after_handler, args=(pid, started_at, stopped), daemon=False).start()


def _kill_after_handler(pid: int, started_at: float | None, descendants: set[int]) -> None:
    """Kill a terminated task's subprocesses once its process has exited, or its handler has had enough time."""
    deadline = time.monotonic() + HANDLER_SECONDS
    while _exists(pid) and time.monotonic() < deadline and not is_cold_shutdown():
        time.sleep(POLL_SECONDS)
        descendants = set(filter(_exists, descendants))  # The others' PIDs may be reused.
    _send(descendants, signal.SIGSTOP)
    for each in list(descendants):
        descendants |= _stop_descendants(each, None)
    if not _exists(pid):  # Otherwise, newer processes may belong to its next task.
        descendants |= _stop_descendants(pid, started_at)
    _send(descendants, signal.SIGKILL)


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _terminate_pool(original: Callable[[], object]) -> None:
    for pid, started_at in _list_running().items():
        kill_soon(pid, started_at)
    original()


def _list_running() -> dict[int, float]:
    """Return when each busy process of the pool started its task."""
    return {each.worker_pid: each.time_start for each in list(state.requests.values()) if each.time_start}


def _stop_descendants(pid: int, started_at: float | None) -> set[int]:
    stopped: set[int] = set()
    for _ in range(MAX_SEARCHES):
        found = set(_iter_marked(pid, started_at) if started_at and IS_LINUX else ())
        for parent in (pid, *found):
            with contextlib.suppress(PermissionError):
                found.update(list_descendants(parent))
        if found <= stopped:
            break
        _send(found - stopped, signal.SIGSTOP)
        stopped |= found
    return stopped


def _iter_marked(pid: int, started_at: float) -> Iterator[int]:
    """Yield the processes with the marker of ``pid``, except for the daemons of its earlier tasks."""
    if sys.platform != "linux":
        return
    entry = f"{MARKER_VARIABLE}={_make_marker(pid)}\0".encode()
    since_boot = time.clock_gettime(time.CLOCK_BOOTTIME) - (time.time() - started_at)
    first_tick = int(since_boot * os.sysconf("SC_CLK_TCK"))
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 -- only the names are needed
        with contextlib.suppress(OSError):
            fields = Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()
            if int(fields[_START_TIME_FIELD]) >= first_tick and entry in Path("/proc", name, "environ").read_bytes():
                yield int(name)


def _make_marker(pid: int) -> str:
    return f"{_WORKER_ID}.{pid}"


def _send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
