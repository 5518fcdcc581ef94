"""Recognizes the handlers and ``finally`` blocks that a suspension starts, in whichever task or thread they run."""

from __future__ import annotations

import functools
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, TypeVar  # Tasks and pools run arbitrary functions.

from blixard.job.callers import get_task

T = TypeVar("T")
_DELEGATES: weakref.WeakSet[object] = weakref.WeakSet()
"""The tasks and threads that work for an unwinding caller, whose exception they cannot see."""


def is_unwinding() -> bool:
    """Return whether the caller is cancelled, or handles what ``except Exception`` lets pass, or works for one that is.

    A ``CancelledError`` does not count by itself, because it stays the cause of a timeout that has been handled.
    """
    task = get_task()
    if threading.current_thread() in _DELEGATES or (task is not None and (task in _DELEGATES or task.cancelling())):
        return True
    ordinary = Exception, getattr(sys.modules.get("asyncio"), "CancelledError", Exception)
    error, seen = sys.exception(), set()
    while isinstance(error, ordinary) and id(error) not in seen:
        seen.add(id(error))
        error = error.__context__
    return error is not None and not isinstance(error, ordinary)


def is_unread(caller: object) -> bool:
    """Return whether a task has ended with an exception that nobody has retrieved. Nothing public says so."""
    return bool(getattr(caller, "_log_traceback", False))


def call_as_delegate(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Run the work that an unwinding caller has submitted to a thread pool."""
    _DELEGATES.add(threading.current_thread())
    try:
        return function(*args, **kwargs)
    finally:
        _DELEGATES.discard(threading.current_thread())


def watch_tasks() -> None:
    """From now on, count the tasks that an unwinding caller starts as unwinding."""
    if "asyncio" in sys.modules:  # Importing it would slow down synchronous jobs.
        _wrap_create_task()


@functools.cache
def _wrap_create_task() -> None:
    from asyncio import BaseEventLoop

    original: Callable[..., Any] = BaseEventLoop.create_task

    @functools.wraps(original)
    def create_task(*args: Any, **kwargs: Any) -> Any:
        task = original(*args, **kwargs)
        if is_unwinding():
            _DELEGATES.add(task)
        return task

    BaseEventLoop.create_task = create_task  # type: ignore[method-assign]  # a task factory needs the loop
