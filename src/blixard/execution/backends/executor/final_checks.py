"""Fails a job whose replay was not exact, after its function has ended."""

from __future__ import annotations

import contextlib

from blixard.domain.step import SUSPENDED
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
        if steps.publisher is not None and outcome.error is None:
            steps.publisher.finish()
        elif steps.publisher is not None and outcome.error is not None and outcome.error.type != SUSPENDED:
            with contextlib.suppress(BlixardError):  # The job's own error matters more.
                steps.publisher.finish(has_failed=True)
    except BlixardError as error:
        return outcome_from_exception(error, None)
    return outcome
