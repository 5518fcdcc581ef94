"""Runs several calls in one job, for ``Executor.map`` with a chunk size above 1."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any  # Values are plain JSON.

import msgspec

from blixard.domain.payload import Encoding
from blixard.domain.values.call_values import Arguments, CallCodec
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.typed_json import find_types
from blixard.domain.values.typed_values import write_inline
from blixard.job.context import convert_values
from blixard.job.current import current_job
from blixard.job.hooks import find_hooks
from blixard.job.naming import undecorate

_decode_call = msgspec.json.Decoder(tuple[msgspec.Raw, msgspec.Raw]).decode


def encode_chunk(function: str, calls: Sequence[bytes], encoding: Encoding | None) -> bytes:
    """Combine encoded calls into the arguments of ``call_typed_chunk``, or for the default of ``call_chunk``."""
    arguments: list[object] = [function, list(map(msgspec.Raw, calls))]
    if encoding is None:
        parts = [_decode_call(call) for call in calls]
        arguments = [function, [args for args, _ in parts], parts[0][1]]
    if not any(types := list(map(find_types, calls))):
        return msgspec.json.encode([arguments, {}])
    return msgspec.json.encode([[*arguments, types], {}])


def call_chunk(
    function: str, calls: Sequence[list[Any]], kwargs: dict[str, Any], types: Sequence[str | None] = ()
) -> list[object] | Awaitable[list[object]]:
    """Call ``module:qualname`` once per item, in order, with the keyword arguments ``kwargs``.

    ``types`` are those of each call. An exception in any call fails the job.
    """
    target = _resolve_function(function)
    if find_hooks(target).declares_json(target):
        convert_values(current_job())
    if types:
        calls, kwargs = _read_calls(CallCodec(target), [(call, kwargs) for call in calls], types)
    target = _add_middleware(target)
    values: list[object] = []
    for number, call in enumerate(calls):
        value = target(*call, **kwargs)
        if inspect.iscoroutine(value):
            return _continue_async(values, value, target, calls[number + 1 :], kwargs)
        values.append(value)
    return values


def call_typed_chunk(function: str, calls: list[Any], types: Sequence[str | None] = ()) -> object:
    """Call a function once per ``[args, kwargs]`` item, converting values according to its annotations."""
    codec = CallCodec(_resolve_function(function), is_inline=True)
    values = call_chunk(function, *_read_calls(codec, calls, types or [None] * len(calls)))
    return _write_each(codec, values) if isinstance(values, list) else _write_each_async(codec, values)


def _read_calls(
    codec: CallCodec, calls: Sequence[Arguments], types: Sequence[str | None]
) -> tuple[list[list[Any]], dict[str, Any]]:
    read = [codec.read_call(*call, own) for call, own in zip(calls, types, strict=True)]
    return [args for args, _ in read], read[0][1]


def _write_each(codec: CallCodec, values: list[object]) -> list[object]:
    try:
        return [write_inline(codec.result.get_annotation(), value) for value in values]
    except NotCarried:  # The executor then stores the list with its types.
        return values


async def _write_each_async(codec: CallCodec, values: Awaitable[list[object]]) -> list[object]:
    return _write_each(codec, await values)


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
