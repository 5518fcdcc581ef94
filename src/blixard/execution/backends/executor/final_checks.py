"""Fails a job whose replay was not exact, after its function has ended."""

from __future__ import annotations

from blixard.errors import BlixardError
from blixard.execution.backends.executor.calls import CallOutcome, outcome_from_exception
from blixard.job.context import JobContext, get_checkpoints, get_steps


def check_outcome(job: JobContext, outcome: CallOutcome) -> CallOutcome:
    """Return the job's outcome, or the refusal that replaces it. The code may have caught or wrapped that."""
    steps = get_steps(job)
    try:
        if outcome.error is None:
            steps.finish()
            get_checkpoints(job).finish()
        elif outcome.error.type != type(steps.refusal).__name__:
            steps.check_refusal()
    except BlixardError as error:
        return outcome_from_exception(error, None)
    return outcome
