"""What waiting jobs wait for, and how many each placement class has."""

from __future__ import annotations

import enum

import msgspec


class Cause(enum.StrEnum):
    """What a job waits for, as far as its row shows."""

    READY = "ready"
    """It is due and in the claim index."""
    HELD = "held"
    """It is due, but its function is paused."""
    SCHEDULED = "scheduled"
    RETRY = "retry"
    SUSPENDED = "suspended"
    LATER = "later"
    """One of the previous three."""
    UNKNOWN = "unknown"
    """``HELD`` or ``LATER``."""
    BLOCKED = "blocked"


class WaitingClass(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A placement class with waiting jobs. ``key`` is its fair-share key, or else its first limit's key."""

    id: int
    lane: int
    queue: str
    key: str
    pending: int
    blocked: int
    ready: int
