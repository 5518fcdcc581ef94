"""Exceptions that let a job control whether and when it is retried. In all other respects they are normal failures."""

from __future__ import annotations

import datetime as dt
import math
from collections.abc import Iterable

from blixard.domain.step import is_history_limit
from blixard.errors import BlixardError, InvalidRequest, StepChanged, UnsafeRun, ValueRefused

STORED_ERROR_NOTE = "\nThe step raised this error in an earlier attempt:\n"
_STORED_ERROR_HINT = (
    "a step raises its stored error again until the job is retried; to retry the step itself, use "
    "current_job().step_options(retries=3).step(...)"
)
STOP_CLASSES = {cls: f"{cls.__module__}.{cls.__name__}" for cls in (UnsafeRun, ValueRefused, StepChanged)}
"""The errors that only a user retries, with their names in ``AttemptError.classes`` and in ``stopped_children``."""


class NonRetryable(Exception):
    """Raise this exception, or a subclass, to fail the job without further retries."""

    __blixard_retryable__ = False


class RetryAfter(Exception):
    """Raise this exception to override the retry policy's delay before the next attempt.

    The job is retried only if it has retries left, and the delay is capped at seven days. The constructor raises
    ``InvalidRequest`` for an invalid delay.
    """

    def __init__(self, seconds: float | dt.timedelta, message: str = "") -> None:
        wait = seconds.total_seconds() if isinstance(seconds, dt.timedelta) else seconds
        if isinstance(wait, bool) or not isinstance(wait, int | float) or not (math.isfinite(wait) and wait >= 0):
            raise InvalidRequest(f"seconds must be a non-negative number, got {seconds!r}", field="seconds")
        super().__init__(message or f"try again after {wait:g} s")
        self.seconds = float(wait)

    @property
    def __blixard_retry_after__(self) -> float:
        return self.seconds


def is_retryable(error: BaseException) -> bool:
    is_declined = getattr(type(error), "__blixard_retryable__", True) is False
    return not (is_declined or is_history_limit(error) or find_stop_class(error) or _is_permanent(error))


def mark_permanent(error: BaseException) -> bool:
    """Prevent the retries that this error, or one raised from it, would cause. Return whether it was not marked yet."""
    is_new = "__blixard_permanent__" not in vars(error)
    vars(error)["__blixard_permanent__"] = True
    return is_new


def _is_permanent(error: BaseException) -> bool:
    """Follow only explicit causes. The handler of a permanent error may try another model, whose errors may pass."""
    pending, seen = [error], set()
    while pending:
        if id(error := pending.pop()) in seen or isinstance(error, RetryAfter):
            continue
        seen.add(id(error))
        if "__blixard_permanent__" in vars(error):
            return True
        pending += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        pending += [] if error.__cause__ is None else [error.__cause__]
    return False


def find_stop_class(error: BaseException) -> str | None:
    """Return the name of the one of ``STOP_CLASSES`` that an error is, contains or was raised because of, if any."""
    pending, seen = [error], set()
    while pending:
        if id(error := pending.pop()) in seen:
            continue
        seen.add(id(error))
        name: str | None = vars(error).get("__blixard_stop__")
        if name := name or next((text for cls, text in STOP_CLASSES.items() if isinstance(error, cls)), None):
            return name
        pending += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        pending += [each for each in (error.__cause__, error.__context__) if each is not None]
    return None


def select_stop_class(names: Iterable[str]) -> str | None:
    """Return the first of a failed job's classes that is among ``STOP_CLASSES``."""
    return next((name for name in names if name in STOP_CLASSES.values()), None)


def stop_retries(error: BaseException, name: str = STOP_CLASSES[UnsafeRun]) -> None:
    """Make an error count as one of ``STOP_CLASSES`` if it ends the job. It keeps its type."""
    vars(error)["__blixard_stop__"] = name


def add_hint(error: BaseException, hint: str) -> None:
    """Put a hint before the one that the error has."""
    if isinstance(error, BlixardError) and error.hint:
        error.hint = f"{hint}; {error.hint}"
    else:
        attach_hint(error, "; ".join(filter(None, [hint, get_attached_hint(error)])))


def attach_hint(error: BaseException, hint: str) -> None:
    """Set the hint that is shown if the error ends the job and has no other hint."""
    vars(error)["__blixard_hint__"] = hint


def get_attached_hint(error: BaseException) -> str | None:
    # A step's error is recognized by its note, because a replay must see the attributes that the first attempt saw.
    notes = vars(error).get("__notes__")
    texts = [note for note in notes if isinstance(note, str)] if isinstance(notes, list) else []
    default = _STORED_ERROR_HINT if any(text.startswith(STORED_ERROR_NOTE) for text in texts) else None
    hint: str | None = vars(error).get("__blixard_hint__", default)
    return hint
