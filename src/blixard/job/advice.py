"""Exceptions that let a job control whether and when it is retried. In all other respects they are normal failures."""

from __future__ import annotations

import datetime as dt
import math

from blixard.domain.step import is_history_limit
from blixard.errors import InvalidRequest

STORED_ERROR_NOTE = "\nThe step raised this error in an earlier attempt:\n"
_STORED_ERROR_HINT = (
    "a step raises its stored error again until the job is retried; to retry the step itself, use "
    "current_job().step_options(retries=3).step(...)"
)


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
    return getattr(type(error), "__blixard_retryable__", True) is not False and not is_history_limit(error)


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
