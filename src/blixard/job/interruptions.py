"""Why a job of an installed app was stopped, and which of a job's exceptions are worth reporting."""

from __future__ import annotations

import asyncio
import concurrent.futures
from contextvars import ContextVar
from typing import Protocol

from blixard.errors import JobCancelled
from blixard.job.advice import RetryAfter

FAILURE_LOGGER = "blixard.job"


class JobInterrupted(BaseException):
    """Raised once in a function that an installed app runs in its main thread, when its job must stop.

    ``timed_out`` is false for a cancellation or a worker's shutdown. The function may clean up, but any result is
    discarded. The class derives from ``BaseException``, so ``except Exception`` does not catch it.
    """

    def __init__(self, message: str = "", *, timed_out: bool = False) -> None:
        super().__init__(message)
        self.timed_out = timed_out


class InterruptibleJob(Protocol):
    interruption: JobInterrupted | None
    logged_error: BaseException | None
    thread: int | None

    def is_in_main_task(self) -> bool: ...


RUNNING: ContextVar[InterruptibleJob | None] = ContextVar("blixard job of an installed app", default=None)


def get_interruption() -> JobInterrupted | None:
    """Return why the current job of an installed app must stop, whether or not that was raised in it."""
    job = RUNNING.get()
    return None if job is None else job.interruption


def is_reportable(error: BaseException) -> bool:
    """Return whether the current job's failure is a fault or a timeout, rather than a cancellation or a retry."""
    if not isinstance(
        error, JobInterrupted | JobCancelled | asyncio.CancelledError | concurrent.futures.CancelledError
    ):
        return not isinstance(error, RetryAfter | GeneratorExit)
    job = RUNNING.get()
    if job is None:
        return False
    return not isinstance(error, JobCancelled) if job.interruption is None else job.interruption.timed_out


def claim_for_logging(error: BaseException) -> bool:
    """Return whether the caller should log this failure of the current job. Only the first caller should."""
    job = RUNNING.get()
    if job is None:
        return True
    is_new = job.logged_error is not error
    job.logged_error = error
    return is_new and is_reportable(error)
