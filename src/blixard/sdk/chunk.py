"""Runs several calls in one job, for ``Executor.map`` with a chunk size above 1."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any  # Values are plain JSON.

from blixard.domain.values.typed_calls import CallTypes, get_call_types, write
from blixard.job.current import current_job
from blixard.job.hooks import find_hooks
from blixard.job.naming import undecorate


def call_chunk(
    function: str, calls: Sequence[Sequence[object]], kwargs: Mapping[str, object]
) -> list[object] | Awaitable[list[object]]:
    """Call ``module:qualname`` once per item, in order, with the keyword arguments ``kwargs``.

    An exception in any call fails the job.
    """
    target = _add_middleware(_resolve_function(function))
    values: list[object] = []
    for number, call in enumerate(calls):
        value = target(*call, **kwargs)
        if inspect.iscoroutine(value):
            return _continue_async(values, value, target, calls[number + 1 :], kwargs)
        values.append(value)
    return values


def call_typed_chunk(function: str, calls: list[Any]) -> object:
    """Call a function once per ``[args, kwargs]`` item, converting values according to its annotations."""
    types = get_call_types(_resolve_function(function))
    read = [types.read_arguments(*call) for call in calls]
    values = call_chunk(function, [args for args, _ in read], read[0][1])
    return _write_each(types, values) if isinstance(values, list) else _write_each_async(types, values)


def _write_each(types: CallTypes, values: Iterable[object]) -> list[object]:
    return [write(types.returned, value) for value in values]


async def _write_each_async(types: CallTypes, values: Awaitable[list[object]]) -> list[object]:
    return _write_each(types, await values)


def _add_middleware(function: Callable[..., Any]) -> Callable[..., object]:
    if not (hooks := find_hooks(function)).middleware:
        return function
    run = hooks.run_async if inspect.iscoroutinefunction(function) else hooks.run
    return lambda *args, **kwargs: run(current_job(), lambda: function(*args, **kwargs))


def _resolve_function(function: str) -> Callable[..., object]:
    module, _, path = function.partition(":")
    target: object = importlib.import_module(module)
    for part in path.split("."):
        target = getattr(target, part)
    target = undecorate(target)
    if not callable(target):
        raise TypeError(f"{function} is not a function")
    return target


async def _continue_async(
    values: list[object],
    first: Awaitable[object],
    function: Callable[..., object],
    calls: Sequence[Sequence[object]],
    kwargs: Mapping[str, object],
) -> list[object]:
    """Run the remaining calls on the job's event loop, since the module's connections may be bound to it."""
    values.append(await first)
    for call in calls:
        value = function(*call, **kwargs)
        values.append(await value if inspect.iscoroutine(value) else value)
    return values
