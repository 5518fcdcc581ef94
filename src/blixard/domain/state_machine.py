"""Job states, their display names and the allowed transitions.

docs/concepts/states.md has a diagram. The database enforces the same transitions.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping


class JobState(enum.StrEnum):
    BLOCKED = "blocked"
    """Waiting for dependencies."""
    PENDING = "pending"
    """Waiting for a worker or for its due time."""
    CLAIMED = "claimed"
    """Leased to a worker that has not yet reported starting it."""
    IN_PROGRESS = "in_progress"
    """Running on a worker."""
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def is_terminal(self) -> bool:
        return self in TERMINAL

    @property
    def is_leased(self) -> bool:
        return self in LEASED

    @property
    def word(self) -> str:
        """The state's display name. It is always a ``StateWord``, so it also works as a filter."""
        return _DISPLAY_NAMES.get(self, self.value)


WAITING = (JobState.BLOCKED, JobState.PENDING)
LEASED = (JobState.CLAIMED, JobState.IN_PROGRESS)
UNFINISHED = (*WAITING, *LEASED)
TERMINAL = frozenset({JobState.COMPLETED, JobState.FAILED, JobState.CANCELLED})
REOPENABLE = (JobState.FAILED, JobState.CANCELLED)
"""States from which a user may retry a job."""

ALLOWED: dict[JobState, frozenset[JobState]] = {
    JobState.BLOCKED: frozenset({JobState.PENDING, JobState.CANCELLED, JobState.FAILED}),
    JobState.PENDING: frozenset({JobState.CLAIMED, JobState.CANCELLED, JobState.FAILED}),
    JobState.CLAIMED: frozenset({JobState.IN_PROGRESS, JobState.PENDING, *TERMINAL}),
    JobState.IN_PROGRESS: frozenset({JobState.PENDING, *TERMINAL}),
    JobState.COMPLETED: frozenset(),
    JobState.FAILED: frozenset({JobState.PENDING, JobState.BLOCKED}),
    JobState.CANCELLED: frozenset({JobState.PENDING, JobState.BLOCKED}),
}


class StateWord(enum.StrEnum):
    """A user-facing name for one or more states, used consistently in filters, headings and counts."""

    BLOCKED = "blocked"
    PENDING = "pending"
    CLAIMED = "claimed"
    IN_PROGRESS = "in_progress"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"
    WAITING = "waiting"
    """Pending or blocked."""
    STARTING = "starting"
    """Claimed."""
    RUNNING = "running"
    """Claimed or in progress."""

    @property
    def states(self) -> tuple[JobState, ...]:
        return _STATE_ALIASES.get(self) or (JobState(self.value),)


_STATE_ALIASES = {StateWord.WAITING: WAITING, StateWord.STARTING: (JobState.CLAIMED,), StateWord.RUNNING: LEASED}
_DISPLAY_NAMES = {JobState.CLAIMED: StateWord.STARTING.value, JobState.IN_PROGRESS: StateWord.RUNNING.value}
STAGES = (StateWord.WAITING, StateWord.RUNNING, StateWord.COMPLETED, StateWord.FAILED, StateWord.CANCELLED)
"""State names that partition all jobs: every job matches exactly one."""


def expand_states(names: Iterable[str]) -> tuple[JobState, ...]:
    """Expand state names into job states. Raise ``ValueError`` for an unknown name."""
    return tuple(dict.fromkeys(state for word in names for state in StateWord(word).states))


def count_jobs(counts: Mapping[JobState, int], states: Iterable[JobState]) -> int:
    """Return how many jobs are in one of these states."""
    return sum(counts.get(state, 0) for state in states)
