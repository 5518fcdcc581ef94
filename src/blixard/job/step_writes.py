"""Finds the steps that return before their database changes are committed.

A wait or a crash would roll those changes back, and the replay would skip the step. The integrations report each write.
A step that only reads, or that calls another service, may run inside a transaction.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Hashable, Iterator
from contextvars import ContextVar

Writes = dict[Hashable, Callable[[], bool]]
"""For each connection or session that a step has written to, a function that returns whether that is uncommitted."""
STEP_WRITES: ContextVar[Writes | None] = ContextVar("blixard writes of a step", default=None)
STEP_WATCHERS: set[Callable[[], Callable[[], None]]] = set()
"""For changes that cause no event. Each is called before a step, and returns a function that records them after it."""
_WRITE = r"(?is)\s*(?:/\*.*?\*/\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE)\b"


@contextlib.contextmanager
def collect_writes() -> Iterator[Writes]:
    """Collect the changes of the step that runs in this block."""
    writes: Writes = {}
    reporters: list[Callable[[], None]] = []
    with contextlib.suppress(Exception):  # A library's error in these checks must not fail the job.
        reporters = [watch() for watch in STEP_WATCHERS]
    token = STEP_WRITES.set(writes)
    try:
        yield writes
        with contextlib.suppress(Exception):
            for report in reporters:
                report()
    finally:
        STEP_WRITES.reset(token)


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
