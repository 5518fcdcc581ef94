"""Pickles the error of a durable step. It is the job's own data, and only that job loads it."""

from __future__ import annotations

import io
import pickle
import traceback
from types import FunctionType
from typing import Any, cast  # Pickle's hooks take and return arbitrary objects.

MAX_TRACEBACK_LENGTH = 8_000


def dump_error(error: Exception) -> bytes:
    """Return a pickle that ``load_error`` can load. Pickling user-defined objects may raise anything."""
    try:
        return _dump(error, error.__cause__)
    except Exception:  # noqa: BLE001 -- the cause is optional
        return _dump(error, None)


def load_error(data: bytes) -> Exception:
    error, cause, trace = pickle.loads(data)  # noqa: S301 -- written by this job
    BaseException.__setattr__(error, "__cause__", cause)
    vars(error).setdefault("__notes__", []).append(f"\nThe step raised this error in an earlier attempt:\n{trace}")
    return cast("Exception", error)


def _dump(error: Exception, cause: BaseException | None) -> bytes:
    out = io.BytesIO()
    trace = "".join(traceback.format_tb(error.__traceback__)[1:]).rstrip()[-MAX_TRACEBACK_LENGTH:]
    _ErrorPickler(out, protocol=4).dump((error, cause, trace))
    load_error(out.getvalue())
    return out.getvalue()


class _ErrorPickler(pickle.Pickler):
    """Bypasses the constructors of exceptions, which often take other arguments than they pass to their base."""

    def reducer_override(self, value: Any) -> Any:
        if type(value).__name__ == "CIMultiDictProxy":  # aiohttp's headers are a view of a picklable mapping.
            return type(value), (value.copy(),)
        if not isinstance(value, BaseException) or isinstance(type(value).__reduce__, FunctionType):
            return NotImplemented
        _, args, *state = cast("tuple[Any, ...]", value.__reduce__())
        if isinstance(slots := object.__getstate__(value), tuple):
            state = [{**vars(value), **slots[1]}]
        return _create, (type(value), args), {"args": value.args, **dict(*state)}, None, None, _set_state


# Stored pickles name the next two functions, so they must not move.


def _create(cls: type[BaseException], args: tuple[object, ...]) -> BaseException:
    base: Any = cls
    while base.__module__ != "builtins":
        base = base.__base__
    error: BaseException = base.__new__(cls, *args)
    base.__init__(error, *args)
    return error


def _set_state(error: BaseException, state: dict[str, object]) -> None:
    for name, value in state.items():
        BaseException.__setattr__(error, name, value)
