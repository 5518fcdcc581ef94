"""Gives the errors that a workflow receives the classes of their first cause, so that ``except`` matches them."""

from __future__ import annotations

import builtins
import contextlib
import functools
from typing import TypeVar, cast

from blixard import errors
from blixard.errors import BlixardError
from blixard.protocol.jobs import JobResult
from blixard.sdk.results import make_error

E = TypeVar("E", bound=BlixardError)
_JOB_ERRORS = ("ChildFailed", "JobFailed", "JobTimedOut", "JobExpired", "JobCancelled", "WorkerLost")
_MISLEADING = (StopIteration, StopAsyncIteration, MemoryError, BaseExceptionGroup)
"""Exceptions that Python or the executor would interpret, instead of only propagating them."""
_CLASSES: dict[str, type[Exception]] = {
    **{f"{errors.__name__}.{name}": getattr(errors, name) for name in _JOB_ERRORS},
    **{
        cls.__name__: cls
        for cls in vars(builtins).values()
        if isinstance(cls, type) and issubclass(cls, Exception) and not issubclass(cls, _MISLEADING)
    },
}
"""The classes that a child can select, by their names in ``AttemptError.classes``. It must not control imports."""
_NAMES = {cls: name for name, cls in _CLASSES.items()}


def add_cause(error: E, cause: JobResult) -> E:
    """Return the error as an instance of the built-in and Blixard classes of the job ``cause``'s error as well."""
    known = [_NAMES[cls] for each in (error, make_error(cause)) for cls in type(each).__mro__ if cls in _NAMES]
    recorded = [name for name in (cause.error.classes if cause.error else ()) if name in _CLASSES]
    names = tuple(dict.fromkeys(known + recorded))
    if all(isinstance(error, _CLASSES[name]) for name in names):
        return error
    return cast("E", _rebuild(names, vars(error)))


def _rebuild(names: tuple[str, ...], state: dict[str, object]) -> BlixardError:
    error = errors.restore(_combine(names), (), state)
    with contextlib.suppress(TypeError):  # Some exceptions, such as UnicodeDecodeError, need more than a message.
        super(BlixardError, error).__init__(error.message)
    return error


@functools.lru_cache(maxsize=256)
def _combine(names: tuple[str, ...]) -> type[BlixardError]:
    """Return a class that has the name of the first class, and derives from as many of the others as possible."""
    members = {"__module__": errors.__name__, "__reduce__": lambda error: (_rebuild, (names, vars(error)))}
    combined = _CLASSES[names[0]]
    for cls in map(_CLASSES.__getitem__, names):
        if not issubclass(combined, cls):
            with contextlib.suppress(TypeError):  # The layouts of some built-in exceptions conflict.
                combined = type(combined.__name__, (combined, cls), members)
    return cast("type[BlixardError]", combined)


def get_hint(cause: JobResult) -> str | None:
    """Return a failed child's own hint, or else explain why ``except`` did not match its class."""
    error = cause.error
    if error is None:
        return None
    if error.hint or not error.classes or error.classes[0] in _CLASSES:
        return error.hint
    return f"to handle this in the workflow, catch blixard.JobFailed and check that its error_type is {error.type!r}"
