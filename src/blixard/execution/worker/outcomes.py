"""Attempt outcomes that are determined by the worker rather than the backend."""

from __future__ import annotations

import msgspec

from blixard.domain.outcome import FILES_NOT_WRITTEN, AttemptError, Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_CALL_BYTES, MAX_INLINE_RESULT_BYTES, MAX_RESULT_BYTES
from blixard.domain.text.quantities import format_duration
from blixard.domain.values.json_depth import is_too_deep
from blixard.errors import BlixardError, CallerError, InvalidRequest
from blixard.execution.backends.outcomes import TIMED_OUT_EXIT_CODE, TOO_DEEP
from blixard.execution.worker.held import HeldAttempt
from blixard.execution.worker.stream_buffer import StreamBuffer
from blixard.system.upgrade_guard import OUTDATED

REPORT_REFUSED = "ReportRefused"


def fetch_failure_outcome(error: Exception) -> Outcome:
    """Return the outcome for a job whose files could not be fetched.

    A caller error, such as a missing blob, fails the job. Any other error marks the attempt as lost, so that it can run
    elsewhere.
    """
    if isinstance(error, CallerError):
        return Outcome(kind=OutcomeKind.FAILED, error=_to_attempt_error(error, retryable=False))
    return Outcome(kind=OutcomeKind.LOST, error=_to_attempt_error(error, retryable=True))


def missing_secret_outcome(name: str, problem: str | None) -> Outcome:
    """Return the failure for a missing secret. It is retryable if the secret exists but could not be decrypted."""
    message = (
        f"the secret {name!r} was removed" if problem is None else f"the secret {name!r} cannot be decrypted: {problem}"
    )
    hint = f"store it with `blixard secret set {name}`, then rerun the job with `blixard retry`"
    error = AttemptError(type="SecretUnavailable", message=message, hint=hint, retryable=problem is not None)
    return Outcome(kind=OutcomeKind.FAILED, error=error)


def internal_error_outcome(error: Exception) -> Outcome:
    """Return the outcome for an internal error in Blixard."""
    return Outcome(kind=OutcomeKind.LOST, error=_to_attempt_error(error, retryable=True))


def binding_failure_outcome(problem: str) -> Outcome:
    """Return the failure for a job whose argument is another job's result that is unavailable."""
    error = AttemptError(
        type="ResultUnavailable", message=problem, hint="resubmit this job and its dependencies", retryable=False
    )
    return Outcome(kind=OutcomeKind.FAILED, error=error)


def oversized_arguments_outcome(size: int) -> Outcome:
    error = AttemptError(
        type="LimitExceeded",
        message=f"the arguments are at least {size} bytes; the limit is {MAX_CALL_BYTES} (MAX_CALL_BYTES)",
        hint="pass large data as a file or a reference",
        retryable=False,
    )
    return Outcome(kind=OutcomeKind.FAILED, error=error)


def oversized_result_outcome(outcome: Outcome, size: int) -> Outcome:
    error = AttemptError(
        type="ResultTooLarge",
        message=f"the result is {size} bytes of JSON; the limit is {MAX_RESULT_BYTES}",
        hint="write the result to a file or external storage and return a reference",
        retryable=False,
    )
    return msgspec.structs.replace(outcome, kind=OutcomeKind.FAILED, result=None, error=error)


def check_result_depth(outcome: Outcome) -> Outcome:
    """Return the outcome, or a failure if its result is nested too deeply for the server to decode."""
    if outcome.result is None or len(outcome.result) > MAX_INLINE_RESULT_BYTES or not is_too_deep(outcome.result):
        return outcome
    return msgspec.structs.replace(outcome, kind=OutcomeKind.FAILED, result=None, error=TOO_DEEP)


def check_stream(outcome: Outcome, stream: StreamBuffer | None) -> Outcome:
    """Return the outcome, or a failure if the attempt has ended normally although a value of its stream was refused."""
    error = None if stream is None else stream.error
    if error is None or outcome.kind not in {OutcomeKind.COMPLETED, OutcomeKind.SUSPENDED}:
        return outcome
    refusal = _to_attempt_error(error, retryable=not isinstance(error, InvalidRequest))
    return msgspec.structs.replace(outcome, kind=OutcomeKind.FAILED, exit_code=1, result=None, error=refusal)


def rejected_report_outcome(error: Exception) -> Outcome:
    """Return the failure that replaces an outcome that the server rejected."""
    message = f"the server rejected the outcome of the job: {ascii(str(error))[1:-1]}"
    hint = "return a simpler value, or write it to a file in BLIXARD_OUTPUT"
    return Outcome(
        kind=OutcomeKind.FAILED, error=AttemptError(type=REPORT_REFUSED, message=message, hint=hint, retryable=False)
    )


def is_rejected_report(outcome: Outcome) -> bool:
    return outcome.error is not None and outcome.error.type == REPORT_REFUSED


def _to_attempt_error(error: Exception, *, retryable: bool) -> AttemptError:
    hint = error.hint if isinstance(error, BlixardError) else None
    text = str(error) or "no message"
    return AttemptError(type=type(error).__name__, message=text, hint=hint, retryable=retryable)


def apply_retry_policy(outcome: Outcome, policy: RetryPolicy) -> Outcome:
    """Mark a failure as final if the job's retry policy excludes its error."""
    error = outcome.error
    if error is None or outcome.kind not in {OutcomeKind.FAILED, OutcomeKind.TIMED_OUT}:
        return outcome
    retryable = error.retryable and policy.allows(error, outcome.exit_code)
    return msgspec.structs.replace(outcome, error=msgspec.structs.replace(error, retryable=retryable))


def total_timeout_outcome(outcome: Outcome, total_timeout: float) -> Outcome:
    """Return the outcome for an attempt killed by the job's total timeout. It is final, since no time is left."""
    error = AttemptError(
        type="TotalTimedOut",
        message=f"the job did not finish within its total timeout of {format_duration(total_timeout)}",
        hint="increase total_timeout, or shorten the attempts",
        retryable=False,
    )
    return msgspec.structs.replace(
        outcome, kind=OutcomeKind.TIMED_OUT, exit_code=TIMED_OUT_EXIT_CODE, result=None, result_blob=None, error=error
    )


def shutdown_outcome(outcome: Outcome, *, may_repeat: bool) -> Outcome:
    """Return the outcome for an attempt interrupted by worker shutdown. Repeating the job does not use a retry."""
    error = AttemptError(
        type="WorkerStopped",
        message="the worker was stopped while the job was running (see server.shutdown_grace)",
        hint="increase server.shutdown_grace, or run `blixard workers drain` before you stop the worker",
    )
    return msgspec.structs.replace(outcome, kind=OutcomeKind.RELEASED if may_repeat else OutcomeKind.LOST, error=error)


def host_fault_outcome(held: HeldAttempt, outcome: Outcome, cause: str, *, may_have_run: bool) -> Outcome:
    """Return the outcome to report for an attempt that failed while the worker was unhealthy, because of ``cause``.

    An attempt that never started is released. One that ran into the fault counts as lost, so that ``max_lost`` stops a
    job that fills every disk itself. ``may_have_run`` means that a backend had received the attempt.
    """
    spec = held.resolved.spec
    is_unstarted = outcome.started_at is None and held.started_at is None
    if is_unstarted and not (spec.at_most_once and may_have_run):
        fault = "needs a restart" if cause == OUTDATED else "cannot write to its disk"
        error = AttemptError(type="WorkerUnhealthy", message=f"the worker {fault}: {cause}")
        return msgspec.structs.replace(outcome, kind=OutcomeKind.RELEASED, exit_code=None, error=error)
    if outcome.error is not None and _is_caused_by(outcome.error, cause) and held.claim.lost < spec.max_lost:
        return msgspec.structs.replace(outcome, kind=OutcomeKind.LOST)
    return outcome


def _is_caused_by(error: AttemptError, cause: str) -> bool:
    """Return whether an error stems from the host's fault, and the job has not decided how to handle it."""
    if not error.retryable or error.retry_after is not None:
        return False
    if cause == OUTDATED:
        return error.type in {"ImportError", "ModuleNotFoundError", "AttributeError"} and "blixard" in error.message
    return error.type == FILES_NOT_WRITTEN or cause in error.message


def released_outcome(outcome: Outcome) -> Outcome:
    """Return the outcome for an attempt that an outdated worker cannot start. It is requeued without using a retry."""
    error = AttemptError(type="WorkerStopped", message="the worker was stopped because Blixard was upgraded")
    return msgspec.structs.replace(outcome, kind=OutcomeKind.RELEASED, error=error)
