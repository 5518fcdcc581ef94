"""Select the attempts and steps that the terminal and the dashboard show of a long-running job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from blixard.protocol.jobs import AttemptView, JobDetail, StepView

MAX_UNCOLLAPSED_ROWS = 30
RECENT_ROWS = 10
T = TypeVar("T")


class RecentHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The rows to show. ``more_attempts`` and ``more_steps`` summarize the others, and are empty if there are none."""

    attempts: list[AttemptView]
    steps: list[StepView]
    more_attempts: str = ""
    more_steps: str = ""


def collapse_history(job: JobDetail) -> RecentHistory:
    """Return a job's latest attempts and steps, together with its latest errors and open waits."""
    attempts = select_recent(job.attempts, lambda attempt: attempt.error is not None)
    outcomes = Counter(attempt.outcome for attempt in job.attempts) - Counter(attempt.outcome for attempt in attempts)
    counts = ", ".join(f"{count:,} {outcome}" for outcome, count in outcomes.most_common())
    steps = select_recent(job.steps, lambda step: step.ended_at is None)
    hidden_steps = job.omitted_steps + len(job.steps) - len(steps)
    return RecentHistory(
        attempts=attempts,
        steps=steps,
        more_attempts=f"{outcomes.total():,} more attempts ({counts})" if outcomes else "",
        more_steps=f"{hidden_steps:,} more steps" if hidden_steps else "",
    )


def select_recent(rows: Sequence[T], is_notable: Callable[[T], bool]) -> list[T]:
    """Return all rows of a short list. Of a long one, return the latest rows and the latest notable ones before."""
    if len(rows) <= MAX_UNCOLLAPSED_ROWS:
        return list(rows)
    notable = [row for row in rows[:-RECENT_ROWS] if is_notable(row)]
    return [*notable[-RECENT_ROWS:], *rows[-RECENT_ROWS:]]
