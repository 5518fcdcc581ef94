"""Keeps an outage of the server from using up a task's time limits in the prefork pool.

A task that has succeeded would otherwise be killed while it sends its successor. Each process of the pool records its
waits in shared memory, and the main process postpones the task's timers by as much.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any  # Celery has no type annotations.

from billiard.process import current_process

MAX_PROCESSES = 4096
MIN_WAIT_SECONDS = 1.0
"""Shorter calls count toward the limits, so that a task which sends in an endless loop is still stopped."""
MIN_DELAY_SECONDS = 0.1

# Both arrays have an entry for each index of a process.
_waited = memoryview(mmap.mmap(-1, 8 * MAX_PROCESSES)).cast("d")
_waiting_since = memoryview(mmap.mmap(-1, 8 * MAX_PROCESSES)).cast("d")
_task_thread = threading.local()


def start_task() -> None:
    """Record the waits of this thread of a pool's process, starting from zero."""
    index = getattr(current_process(), "index", MAX_PROCESSES)
    if index < MAX_PROCESSES:
        _task_thread.index = index
        _waited[index] = 0.0
        _waiting_since[index] = 0.0


@contextlib.contextmanager
def record_wait() -> Iterator[None]:
    """Record a call to the server, if this thread runs a task and is not already in a call."""
    index = getattr(_task_thread, "index", None)
    if index is None or _waiting_since[index]:
        yield
        return
    began = time.monotonic()
    try:
        _waiting_since[index] = began
        yield
    finally:
        if (seconds := time.monotonic() - began) >= MIN_WAIT_SECONDS:
            _waited[index] += seconds
        _waiting_since[index] = 0.0


def extend_time_limits(controller: Any) -> None:
    """Make the timers of a worker's started prefork pool allow for the recorded waits."""
    pool = controller.pool._pool  # noqa: SLF001 -- Celery has no interface for its timers
    for name, limit in (("_on_soft_timeout", "_soft_timeout"), ("_on_hard_timeout", "_timeout")):
        if expire := getattr(pool, name, None):  # A pool without an event loop has no timers.
            setattr(pool, name, functools.partial(_on_timer, controller.hub, pool, limit, expire))


def _on_timer(hub: Any, pool: Any, limit: str, expire: Callable[..., None], job: int, *args: object) -> None:
    remaining = _get_remaining_seconds(pool, job, limit)
    if remaining <= 0:
        expire(job, *args)
        return
    timer = hub.call_later(max(remaining, MIN_DELAY_SECONDS), _on_timer, hub, pool, limit, expire, job, *args)
    pool._tref_for_id[job] = timer  # noqa: SLF001 -- Celery cancels it when the task ends


def _get_remaining_seconds(pool: Any, job: int, limit: str) -> float:
    result = pool._cache.get(job)  # noqa: SLF001 -- Billiard has no interface for its running jobs
    if result is None:
        return 0.0
    process, _ = pool._process_by_pid(result._worker_pid)  # noqa: SLF001 -- as above
    if process is None or process.index >= MAX_PROCESSES:
        return 0.0
    counted_until = _waiting_since[process.index] or time.monotonic()
    used = counted_until - result._time_accepted - _waited[process.index]  # noqa: SLF001 -- as above
    return float(getattr(result, limit) - used)
