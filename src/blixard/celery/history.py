"""What the earlier attempts of a job mean for its task."""

from __future__ import annotations

import msgspec

from blixard.domain.outcome import OutcomeKind
from blixard.domain.rules.error_reasons import ErrorReason, has_reason
from blixard.protocol.jobs import AttemptView, JobDetail

START_STEP = "start"
"""The step that a task without ``acks_late`` stores before it starts, at the position ``History.conclusions``."""
POSTPONED = "blixard.celery.worker.history.Postponed"
"""The class of the errors that return a job to its queue. Stored specs name it as the only one that is retried."""
REQUEUED = "Requeued"
"""The type of such an error if the task was rejected with ``requeue``."""
WAITING = "Waiting"
"""The type of such an error if the task has not started."""
FIRST_CRASH_DELAY = 1.0
MAX_CRASH_DELAY = 300.0


class History(msgspec.Struct):
    """The defaults describe a first attempt. Times are in seconds since the epoch."""

    created_at: float | None = None
    failures: int = 0
    conclusions: int = 0
    """How often the task has ended, and was then requeued or retried by hand."""
    losses: int = 0
    """How often the task was requeued after its process crashed, or was running when its worker was lost."""
    is_redelivered: bool = False
    crash: str | None = None
    """How the previous attempt's process exited, if a worker of 0.9 or earlier left that for the next to report."""

    @property
    def crash_delay(self) -> float:
        """How long the task waits if it is now requeued after a crash. The first repetition is immediate."""
        return min(FIRST_CRASH_DELAY * 2.0 ** min(self.losses - 1, 20), MAX_CRASH_DELAY) if self.losses else 0.0

    def add(self, attempt: AttemptView) -> None:
        error = attempt.error
        if attempt.finished_at is None or (attempt.outcome is OutcomeKind.RELEASED and error is None):
            self.is_redelivered |= attempt.finished_at is not None  # Its start may not have been reported.
            return
        self.crash = None
        if attempt.outcome in {OutcomeKind.LOST, OutcomeKind.RELEASED}:
            self.is_redelivered = True
            if error and has_reason(error, ErrorReason.PROCESS_EXIT) and attempt.started_at:
                self.crash = error.message
            elif attempt.outcome is OutcomeKind.LOST and attempt.started_at:
                self.losses += 1
        elif error is None or error.type != WAITING:
            self.conclusions += 1
            self.is_redelivered = error is not None and error.type == REQUEUED
            if not self.is_redelivered:
                self.losses = 0  # A retry by hand starts afresh.
            elif error is not None and "WorkerLostError(" in error.message:
                self.losses += 1


def read_history(job: JobDetail) -> History:
    history = History(job.created_at.timestamp(), job.failures)
    for attempt in job.attempts:
        history.add(attempt)
    return history
