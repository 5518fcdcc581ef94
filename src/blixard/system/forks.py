"""Make forks wait while a background thread uses the application's database.

A child would inherit that thread's locks, such as those of SQLite or of a lazy import, and nobody would release them.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

MAX_DELAY_SECONDS = 5.0
"""How long a silent database may delay a fork."""
_changed = threading.Condition()
_holders: set[object] = set()


@contextmanager
def delay_forks() -> Iterator[None]:
    """Make forks wait until the block has ended. Several threads may be in such blocks."""
    with _changed:
        _holders.add(holder := object())
    try:
        yield
    finally:
        with _changed:
            _holders.discard(holder)
            _changed.notify_all()


def _wait_for_holders() -> None:
    _changed.acquire()
    _changed.wait_for(lambda: not _holders, MAX_DELAY_SECONDS)


def _reset_in_child() -> None:
    global _changed  # noqa: PLW0603 -- the parent's other threads may be queued on the old one
    _changed = threading.Condition()
    _holders.clear()


@functools.cache
def enable_fork_delays() -> None:
    """Make this process honor ``delay_forks``. Call it before starting the threads that use it."""
    os.register_at_fork(
        before=_wait_for_holders,
        after_in_parent=lambda: _changed.release(),  # noqa: PLW0108 -- a child has another condition
        after_in_child=_reset_in_child,
    )
