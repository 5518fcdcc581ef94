"""Keeps the work that a step submits to a thread pool inside that step.

``ThreadPoolExecutor.submit``, and with it ``loop.run_in_executor``, passes no context on. Neither the thread nor the
timing of a durable call tells later whether it was made for a step or beside it, so the submission must record that.
Only the variables that describe the step are passed, because a pool's threads may set other variables themselves.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any, TypeVar  # Pools run arbitrary functions.

from blixard.job.unwinding import call_as_delegate, is_unwinding

T = TypeVar("T")
_VARIABLES: list[ContextVar[Any]] = []


def share_with_pools(*variables: ContextVar[Any]) -> None:
    """Declare that these variables describe the running step."""
    _VARIABLES.extend(variables)


def watch_pools(running_step: ContextVar[Any]) -> None:
    """Pass the shared variables on to all thread pools, wherever ``running_step`` is not None.

    The work of an unwinding caller counts as unwinding too.
    """
    if "concurrent.futures" in sys.modules:  # Importing it would slow down synchronous jobs.
        _wrap_submit(running_step)


@functools.cache
def _wrap_submit(running_step: ContextVar[Any]) -> None:
    from concurrent.futures import ThreadPoolExecutor

    original: Callable[..., Any] = ThreadPoolExecutor.submit

    @functools.wraps(original)
    def submit(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if _has_interpreters(pool):
            return original(pool, function, *args, **kwargs)
        if is_unwinding():
            function = functools.partial(call_as_delegate, function)
        if running_step.get() is not None:
            values = {variable: value for variable, value in copy_context().items() if variable in _VARIABLES}
            function = functools.partial(_call_with, values, function)
        return original(pool, function, *args, **kwargs)

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign, assignment]  # it has no hook


def _has_interpreters(pool: object) -> bool:
    """Return whether a pool pickles its work for other interpreters, which cannot make durable calls."""
    module = sys.modules.get("concurrent.futures.interpreter")
    return isinstance(pool, getattr(module, "InterpreterPoolExecutor", ()))


def _call_with(values: dict[ContextVar[Any], Any], function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    tokens = [variable.set(value) for variable, value in values.items()]
    try:
        return function(*args, **kwargs)
    finally:
        for token in tokens:
            token.var.reset(token)
