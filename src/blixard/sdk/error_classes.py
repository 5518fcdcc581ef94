"""Gives a job's error the classes of the exception that caused it, so that ``except`` matches them."""

from __future__ import annotations

import builtins
import contextlib
import functools
from collections.abc import Iterable
from typing import TypeVar, cast

from blixard import errors
from blixard.errors import BlixardError

E = TypeVar("E", bound=BlixardError)
_JOB_ERRORS = ("ChildFailed", "JobFailed", "JobTimedOut", "JobExpired", "JobCancelled", "WorkerLost")
MISLEADING = (StopIteration, StopAsyncIteration, BaseExceptionGroup)
"""Exceptions that Python would interpret, instead of only propagating them."""
BUILTIN_CLASSES: dict[str, type[Exception]] = {
    name: cls
    for name, cls in vars(builtins).items()
    if isinstance(cls, type) and issubclass(cls, Exception) and not issubclass(cls, MISLEADING)
}
CLASSES = {f"{errors.__name__}.{name}": getattr(errors, name) for name in _JOB_ERRORS} | BUILTIN_CLASSES
"""The classes that a job can select, by their names in ``AttemptError.classes``. It must not control imports."""
_NAMES = {cls: name for name, cls in CLASSES.items() if name.endswith(cls.__name__)}


def list_classes(cls: type[BlixardError]) -> list[str]:
    """Return the names of those of ``CLASSES`` that a class is or derives from."""
    return [_NAMES[base] for base in cls.__mro__ if base in _NAMES]


def add_classes(error: E, names: Iterable[str]) -> E:
    """Return the error as an instance of the named classes as well. Names outside ``CLASSES`` are ignored."""
    # If the caller is itself a job, its executor would take a MemoryError for its own.
    wanted = [name for name in names if name in CLASSES and name != "MemoryError"]
    missing = [name for name in wanted if not isinstance(error, CLASSES[name])]
    if not missing:
        return error
    return cast("E", rebuild((*list_classes(type(error)), *missing), vars(error)))


def rebuild(names: tuple[str, ...], state: dict[str, object]) -> BlixardError:
    """Return an error with these classes and attributes. Pickles refer to this function."""
    error = errors.restore(combine(names), (), state)
    with contextlib.suppress(TypeError):  # Some exceptions, such as UnicodeDecodeError, need more than a message.
        super(BlixardError, error).__init__(error.message)
    if isinstance(error, SyntaxError):  # A traceback prints this instead of str(error).
        error.msg = str(error)
    return error


@functools.lru_cache(maxsize=256)
def combine(names: tuple[str, ...]) -> type[BlixardError]:
    """Return a class that has the name of the first class, and derives from as many of the others as possible."""
    members = {"__module__": errors.__name__, "__reduce__": lambda error: (rebuild, (names, vars(error)))}
    combined = CLASSES[names[0]]
    for cls in map(CLASSES.__getitem__, names):
        if not issubclass(combined, cls):
            with contextlib.suppress(TypeError):  # The layouts of some built-in exceptions conflict.
                combined = type(combined.__name__, (combined, cls), members)
    return cast("type[BlixardError]", combined)
