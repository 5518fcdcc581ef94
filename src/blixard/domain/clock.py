"""The interface for time and randomness, and its unit of time."""

from __future__ import annotations

import datetime as dt
from typing import Protocol

from blixard.errors import InvalidRequest

EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


def to_microseconds(moment: dt.datetime, field: str | None = None) -> int:
    """Return the microseconds since the epoch. Raises ``InvalidRequest`` for ``field`` if there is no time zone."""
    if moment.tzinfo is None:
        raise InvalidRequest("timestamps must include a time zone, such as 2026-01-31T12:00:00Z", field=field)
    elapsed = dt.datetime.__sub__(moment, EPOCH)  # A subclass may have its own arithmetic.
    return elapsed // dt.timedelta(microseconds=1)


def encode_datetime(value: object) -> str:
    """The ``enc_hook`` for subclasses of ``datetime``, which msgspec rejects."""
    if not isinstance(value, dt.datetime):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return value.isoformat()


def decode_datetime(kind: type, value: object) -> object:
    """The ``dec_hook`` for annotations that msgspec evaluated while a test had replaced the class ``datetime``."""
    return kind.fromisoformat(value) if issubclass(kind, dt.datetime) and isinstance(value, str) else value


class Clock(Protocol):
    def now(self) -> int:
        """Return microseconds since the epoch. Use this for display and due times, never for leases."""

    def monotonic(self) -> float:
        """Return the value of a monotonic clock, in seconds."""

    def boottime(self) -> float:
        """Return monotonic seconds, including time spent in system suspend. Workers use this to time leases."""

    def random(self) -> float:
        """Return a random number in [0, 1), for retry jitter."""
