"""Units of work that a later attempt skips although they are not steps, such as the nodes of a graph.

The records of a skipped unit's calls stay unused, so no other call may be matched with them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Protocol

from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.domain.step import check_step_name
from blixard.errors import UnsafeRun
from blixard.job.callers import OWN_CALLER


class Unit(Protocol):
    path: str
    """Identifies the unit in every attempt. It is also the name of its stream owner."""

    def emit(self, value: object) -> None: ...


_FINDER: ContextVar[Callable[[], Unit | None] | None] = ContextVar("blixard finder of the running unit", default=None)


@contextlib.contextmanager
def enter_units(find: Callable[[], Unit | None] | None) -> Iterator[None]:
    """Let ``find`` say which unit makes each call in this block. None of them counts as the job's own call."""
    finder_token, caller_token = _FINDER.set(find), OWN_CALLER.set(None)
    try:
        yield
    finally:
        OWN_CALLER.reset(caller_token)
        _FINDER.reset(finder_token)


def find_unit() -> Unit | None:
    find = _FINDER.get()
    return None if find is None else find()


def name_step(unit: Unit, name: str) -> str:
    from blixard.job.fingerprints import Fingerprint  # Imported lazily: every job loads this module.

    check_step_name(name)
    suffix = f" [{Fingerprint((unit.path, name)).digest[:12]}]"
    return name[: MAX_NAME_LENGTH - len(suffix)] + suffix


def make_refusal(call: str, hint: str) -> UnsafeRun:
    return UnsafeRun(f"a graph's node cannot {call}, because a replay skips finished nodes", hint=hint)
