"""What the earlier attempts of a job mean for its task."""

from __future__ import annotations

import time

import msgspec

from blixard.celery.broker import get_client
from blixard.domain.outcome import OutcomeKind
from blixard.domain.step import FindStep, StepDone
from blixard.execution.backends.installed.messages import PROCESS_EXIT
from blixard.job.advice import RetryAfter
from blixard.job.context import JobContext
from blixard.protocol.jobs import AttemptView


class Postponed(RetryAfter):
    """Returns a job to its queue. Stored specs name this class as the only error that is retried."""


class Requeued(Postponed):
    """The task was rejected with ``requeue``."""


class Waiting(Postponed):
    """The task has not started, for example because of its rate limit."""


class Crash(msgspec.Struct, frozen=True):
    """A task process exited after ``seconds`` of an attempt, while its worker survived."""

    message: str
    seconds: float


class History(msgspec.Struct):
    """The defaults describe a first attempt. Times are in seconds since the epoch."""

    created_at: float | None = None
    failures: int = 0
    conclusions: int = 0
    """How often the task has ended, and was then requeued or retried by hand."""
    is_redelivered: bool = False
    crash: Crash | None = None
    """How the previous attempt ended, if it crashed."""
    reserved_at: float | None = None
    """When the job was due again, if the previous attempt made it wait."""

    def add(self, attempt: AttemptView) -> None:
        error = attempt.error
        if attempt.finished_at is None or (attempt.outcome is OutcomeKind.RELEASED and error is None):
            self.is_redelivered |= attempt.finished_at is not None  # Its start may not have been reported.
            return
        self.crash = None
        self.reserved_at = None
        if attempt.outcome in {OutcomeKind.LOST, OutcomeKind.RELEASED}:
            self.is_redelivered = True
            if error and error.message.startswith(PROCESS_EXIT) and attempt.started_at:
                self.crash = Crash(error.message, (attempt.finished_at - attempt.started_at).total_seconds())
        elif error and error.type == Waiting.__name__:
            self.reserved_at = attempt.finished_at.timestamp() + (error.retry_after or 0)
        else:
            self.conclusions += 1
            self.is_redelivered = error is not None and error.type == Requeued.__name__


def load_history(job: JobContext) -> History:
    if job.attempt == 1:
        return History()
    detail = get_client().job(job.id)
    history = History(detail.created_at.timestamp(), detail.failures)
    for attempt in detail.attempts:
        history.add(attempt)
    return history


def record_start(job: JobContext, history: History) -> bool:
    """Durably record that the task starts now. Return False if an interrupted attempt has already done so."""
    # ``job.step`` would first list the stored steps, which doubles the round trips of a first attempt.
    position = history.conclusions
    job.ask("step_done", StepDone(position, "start", time.time_ns() // 1000, msgspec.Raw(b"%d" % job.attempt)))
    return job.attempt == 1 or job.ask("step", FindStep(position, "start"))["value"] == job.attempt
