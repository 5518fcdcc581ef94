"""Converts a job's outcome into a return value or an exception."""

from __future__ import annotations

import contextlib
import logging
from typing import cast

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.client.results import describe_outcome, fetch_result_bytes, is_cancelled
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.state_machine import JobState
from blixard.errors import (
    BlixardError,
    ChildFailed,
    JobCancelled,
    JobExpired,
    JobFailed,
    JobTimedOut,
    WaitTimedOut,
    WorkerLost,
    restore,
)
from blixard.protocol.jobs import JobResult
from blixard.sdk.connection import current_workflow
from blixard.sdk.error_classes import BUILTIN_CLASSES, add_classes, combine, list_classes
from blixard.sdk.values import Function

EXPLAIN_SECONDS = 2.0
PARENT_ENDED = "ParentEnded"
"""Error type that the store sets on a job that was cancelled because of one of its dependencies."""
_CLASSES = {OutcomeKind.TIMED_OUT: JobTimedOut, OutcomeKind.EXPIRED: JobExpired}


async def wait_for_app(client: AsyncClient, job_id: str, seconds: float | None) -> JobResult:
    """Like ``client.result``, but warn if the job's installed app has no worker, since waiting does not run it."""
    first = EXPLAIN_SECONDS if seconds is None else min(seconds, EXPLAIN_SECONDS)
    hint = None
    try:
        return await client.result(job_id, timeout=first)
    except WaitTimedOut as error:
        with contextlib.suppress(BlixardError):  # The token may lack read access.
            reasons = [] if error.__cause__ else (await client.why(job_id)).reasons
            hint = next((f"{each.text}; {each.unblock}" for each in reasons if each.code == "no_app_worker"), None)
        if first == seconds:
            error.hint = error.hint or hint
            raise
    if hint:
        logging.getLogger(__name__).warning("%s is waiting: %s", job_id, hint)
    try:
        return await client.result(job_id, timeout=None if seconds is None else seconds - first)
    except WaitTimedOut as error:
        message = f"job {job_id!r} did not finish within {seconds:g} s; it was not cancelled"
        raise WaitTimedOut(message, hint=error.hint) from error.__cause__


async def fetch_result(client: AsyncClient, result: JobResult, function: Function | None = None) -> bytes | None:
    """Return the result as JSON, or raise the error from ``error_from_result`` if the job did not complete.

    If a dependency caused the failure, the error's hint identifies the job that failed first.
    """
    if result.error is not None and result.error.type == PARENT_ENDED:
        result = msgspec.structs.replace(result, error=await _attach_first_failure(client, result.id, result.error))
    return inline_result(result, function) if result.result_blob is None else await fetch_result_bytes(client, result)


async def _attach_first_failure(client: AsyncClient, job_id: str, error: AttemptError) -> AttemptError:
    with contextlib.suppress(BlixardError):  # The token may lack read access, or the other job may be deleted.
        if reasons := (await client.why(job_id)).reasons:
            return msgspec.structs.replace(error, hint=f"{reasons[0].text}; {reasons[0].unblock}")
    return error


def inline_result(result: JobResult, function: Function | None) -> bytes | None:
    """Return an inline result as JSON, or raise the error from ``error_from_result`` if the job did not complete."""
    if (error := error_from_result(result, function)) is not None:
        raise error
    return None if result.result is None else bytes(result.result)


def _restore(kind: str, args: tuple[object, ...], state: dict[str, object]) -> BlixardError:
    """Restore an error that a release before 0.7 has pickled."""
    return restore(_failure_class(kind), args, state)


def _failure_class(name: str) -> type[JobFailed]:
    """Return the class for an error's type alone, since only Python jobs record the bases of their exceptions."""
    if name == ChildFailed.__name__:
        return ChildFailed
    if name not in BUILTIN_CLASSES or UnicodeError in BUILTIN_CLASSES[name].__bases__:  # These need more arguments.
        return JobFailed
    return cast("type[JobFailed]", combine((*list_classes(JobFailed), name)))


def error_from_result(result: JobResult, function: Function | None = None) -> BlixardError | None:
    """Return the exception that represents a job's failure, or None if the job completed.

    The error is also an instance of the classes of the job's exception, as far as a caller of ``function`` has them.
    """
    if result.state is JobState.COMPLETED:
        return None
    error, workflow = make_error(result), current_workflow()
    if workflow is not None:
        return workflow.receive_error(result, error, function)
    if isinstance(error, JobFailed) and result.error is not None and result.error.classes:
        return _add_raised_classes(error, result.error.classes, function)
    return error


def _add_raised_classes(error: JobFailed, classes: tuple[str, ...], function: Function | None) -> JobFailed:
    """Add an exception's classes. If its own cannot be among them, say so in the traceback."""
    from blixard.sdk.own_errors import add_own_classes  # Imported lazily: only failures need it.

    error = add_own_classes(
        add_classes(error, [name for name in classes if name in BUILTIN_CLASSES]), classes, function
    )
    if not error.hint and not any(cls.__name__ == classes[0].rpartition(".")[2] for cls in type(error).__mro__):
        error.add_note(
            f"note: `except {classes[0]}` does not match this error; catch blixard.JobFailed and check that its "
            f"error_type is {error.error_type!r}"
        )
    return error


def make_error(result: JobResult) -> BlixardError:
    text, error = describe_outcome(result), result.error
    hint = error.hint if error else None
    if is_cancelled(result):
        if error is not None and error.type == PARENT_ENDED:
            hint = hint or f"run `blixard why {result.id}` to find the job that failed first"
        return JobCancelled(text, job_id=result.id, hint=hint)
    if result.outcome is OutcomeKind.LOST:
        return WorkerLost(text, hint=hint)
    traceback = error.traceback if error else None
    kind = error.type if error else None
    cls = _CLASSES.get(result.outcome) if result.outcome else None
    cls = cls or (_failure_class(kind) if kind else JobFailed)
    return cls(text, job_id=result.id, exit_code=result.exit_code, traceback=traceback, error_type=kind, hint=hint)
