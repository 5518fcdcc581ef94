"""Describes what a step's function sees besides its arguments. The descriptions hold only within one attempt."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Hashable, Iterable
from types import BuiltinMethodType, FunctionType, MethodType

from blixard.job.fingerprints import is_scalar

_MAX_DEPTH = 4
"""How far functions within functions are followed. They may refer to each other."""


def describe_closure(values: Iterable[object], known: object = None) -> int:
    """Return a hash of functions and their bound values, without the object ``known``.

    Scalars count by value, and other objects by identity, which takes no time and runs none of their code.
    """

    def describe(value: object, depth: int) -> Hashable:
        if value is known:
            return None
        if is_scalar(value):
            return value if type(value) is str or type(value) is bytes else (id(type(value)), _to_text(value))
        parts = _list_parts(value) if depth < _MAX_DEPTH else None
        return id(value) if parts is None else tuple(describe(part, depth + 1) for part in parts)

    return hash(tuple(describe(value, 0) for value in values))


def _to_text(value: object) -> str:
    return hex(value) if type(value) is int else str(value)  # Decimal conversion has a length limit.


def _list_parts(value: object) -> list[object] | None:
    if type(value) is functools.partial:
        return [value.func, *value.args, *value.keywords.values()]
    if type(value) is MethodType:
        return [value.__func__, value.__self__]
    if type(value) is BuiltinMethodType:
        return [value.__name__, value.__self__]
    if type(value) is not FunctionType:
        return None
    if value.__globals__.get("__name__", "").startswith("blixard."):  # Its closure only holds Blixard's own state.
        return [getattr(value, "__wrapped__", value.__code__)]
    parts = [value.__code__, *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    for cell in value.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            parts.append(cell.cell_contents)
    return parts


def find_code(function: object) -> Hashable:
    """Return what all closures and bound methods of one definition share, looking through wrappers."""
    for _ in range(_MAX_DEPTH):
        if type(function) is functools.partial:
            function = function.func
        elif type(function) is MethodType:
            function = function.__func__
        elif type(function) is FunctionType:
            function = getattr(function, "__wrapped__", function)
    return id(function.__code__ if type(function) is FunctionType else type(function))
