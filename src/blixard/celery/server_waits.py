"""Keeps an outage of the server from using up a task's time limits in the prefork and gevent pools.

A task that has succeeded would otherwise be killed while it sends its successor. Each task records its waits, and
its timers are postponed by as much. The prefork pool has its timers in the main process, so it uses shared memory.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib
import mmap
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any  # Celery has no type annotations.

from billiard.process import current_process

MAX_PROCESSES = 4096
MIN_WAIT_SECONDS = 1.0
"""Shorter calls count toward the limits, so that a task which sends in an endless loop is still stopped."""
MIN_DELAY_SECONDS = 0.1


class _Waits(ctypes.Structure):
    """The seconds that a task has waited for the server, and the start of its current call, or zero."""

    _fields_ = (("seconds", ctypes.c_double), ("since", ctypes.c_double))

    def get_used_seconds(self, started_at: float) -> float:
        counted_until = self.since or time.monotonic()
        return float(counted_until - started_at - self.seconds)


_waits_by_process = (_Waits * MAX_PROCESSES).from_buffer(mmap.mmap(-1, ctypes.sizeof(_Waits) * MAX_PROCESSES))
_task_waits: ContextVar[_Waits | None] = ContextVar("blixard.celery waits", default=None)


def start_task() -> None:
    """Record the waits of this thread of a pool's process, starting from zero."""
    index = getattr(current_process(), "index", MAX_PROCESSES)
    if index < MAX_PROCESSES:
        _waits_by_process[index] = _Waits()
        _task_waits.set(_waits_by_process[index])


@contextlib.contextmanager
def record_wait() -> Iterator[None]:
    """Record a call to the server, if the caller is a task and is not already in a call."""
    waits = _task_waits.get()
    if waits is None or waits.since:
        yield
        return
    began = time.monotonic()
    try:
        waits.since = began
        yield
    finally:
        if (seconds := time.monotonic() - began) >= MIN_WAIT_SECONDS:
            waits.seconds += seconds
        waits.since = 0.0


def extend_gevent_time_limits(pool: Any) -> None:
    """Replace the timers of a started gevent pool with ones that allow for the recorded waits."""
    original = pool._quick_put  # noqa: SLF001 -- Celery has no interface for its timers

    def spawn(apply: Callable[..., object], target: Callable[..., object], *args: object, **options: Any) -> object:
        if limit := options.get("timeout"):
            on_timeout = options["timeout_callback"]
            options["timeout"] = None  # Celery still catches the exception.
            options["timeout_callback"] = lambda soft, _: on_timeout(soft, limit)
            target = _limit_greenlet(limit)(target)
        return original(apply, target, *args, **options)

    pool._quick_put = spawn  # noqa: SLF001 -- as above


@contextlib.contextmanager
def _limit_greenlet(limit: float) -> Iterator[None]:
    gevent = importlib.import_module("gevent")
    task = gevent.getcurrent()
    started_at = time.monotonic()
    waits = _Waits()
    _task_waits.set(waits)

    def watch() -> None:
        while (remaining := limit - waits.get_used_seconds(started_at)) > 0:
            gevent.sleep(max(remaining, MIN_DELAY_SECONDS))
        gevent.get_hub().loop.run_callback(expire)  # Only the hub may switch to another greenlet.

    def expire() -> None:
        if is_running:
            task.throw(gevent.Timeout(limit))

    is_running = True
    watcher = gevent.spawn(watch)
    try:
        yield
    finally:
        is_running = False
        watcher.kill(block=False)


def extend_time_limits(controller: Any) -> None:
    """Make the timers of a worker's started prefork pool allow for the recorded waits."""
    pool = controller.pool._pool  # noqa: SLF001 -- Celery has no interface for its timers
    for name, limit in (("_on_soft_timeout", "_soft_timeout"), ("_on_hard_timeout", "_timeout")):
        if expire := getattr(pool, name, None):  # A pool without an event loop has no timers.
            setattr(pool, name, functools.partial(_on_timer, controller.hub, pool, limit, expire))
    results = pool._result_handler  # noqa: SLF001 -- as above
    if results.check_timeouts:
        results.check_timeouts = functools.partial(_check_while_stopping, pool, results.check_timeouts)


def _check_while_stopping(pool: Any, check: Callable[[], object]) -> None:
    """Move each task's start forward by its waits. A stopping pool compares that with the clock, without timers."""
    for result in list(pool._cache.values()):  # noqa: SLF001 -- Billiard has no interface for its running jobs
        if (used := _get_used_seconds(pool, result)) is not None:
            result._time_accepted = time.monotonic() - used  # noqa: SLF001 -- as above
    check()


def _on_timer(hub: Any, pool: Any, limit: str, expire: Callable[..., None], job: int, *args: object) -> None:
    remaining = _get_remaining_seconds(pool, job, limit)
    if remaining <= 0:
        expire(job, *args)
        return
    timer = hub.call_later(max(remaining, MIN_DELAY_SECONDS), _on_timer, hub, pool, limit, expire, job, *args)
    pool._tref_for_id[job] = timer  # noqa: SLF001 -- Celery cancels it when the task ends


def _get_remaining_seconds(pool: Any, job: int, limit: str) -> float:
    result = pool._cache.get(job)  # noqa: SLF001 -- Billiard has no interface for its running jobs
    used = None if result is None else _get_used_seconds(pool, result)
    return 0.0 if used is None else float(getattr(result, limit) - used)


def _get_used_seconds(pool: Any, result: Any) -> float | None:
    """Return how much of its limits a task has used, or None if no process records its waits."""
    process, _ = pool._process_by_pid(result._worker_pid)  # noqa: SLF001 -- Billiard has no interface for its jobs
    if process is None or process.index >= MAX_PROCESSES:
        return None
    started_at = vars(result).setdefault("blixard_started_at", result._time_accepted)  # noqa: SLF001 -- as above
    waits: _Waits = _waits_by_process[process.index]
    return waits.get_used_seconds(started_at)
