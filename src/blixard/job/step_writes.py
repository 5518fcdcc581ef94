"""Finds the steps that return before their database changes are committed.

A wait or a crash would roll those changes back, and the replay would skip the step. The integrations report each write.
A step that only reads, or that calls another service, may run inside a transaction.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Hashable
from contextvars import ContextVar

Writes = dict[Hashable, Callable[[], bool]]
"""For each connection or session that a step has written to, a function that returns whether that is uncommitted."""
STEP_WRITES: ContextVar[Writes | None] = ContextVar("blixard writes of a step", default=None)
_WRITE = r"(?is)\s*(?:/\*.*?\*/\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE)\b"


def record_write(key: Hashable, is_uncommitted: Callable[[], bool]) -> None:
    """Record a change of the running step, if any. ``is_uncommitted`` is called in the thread that called the step."""
    if (writes := STEP_WRITES.get()) is not None:
        writes[key] = is_uncommitted


def is_write_of_step(statement: object) -> bool:
    """Return whether a step is running, and an SQL statement certainly changes rows."""
    return STEP_WRITES.get() is not None and isinstance(statement, str) and re.match(_WRITE, statement) is not None


def has_uncommitted(writes: Writes) -> bool:
    with contextlib.suppress(Exception):  # A library's error in this check must not fail the job.
        return any(is_uncommitted() for is_uncommitted in list(writes.values()))
    return False
