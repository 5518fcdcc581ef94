"""Convert exit codes, signals and executor results into outcomes."""

from __future__ import annotations

import signal
import time

import msgspec

from blixard.domain.outcome import EXIT_CODE, FILES_NOT_WRITTEN, AttemptError, AttemptTimes, Outcome, OutcomeKind
from blixard.domain.rules.limits import (
    MAX_ERROR_BYTES,
    MAX_ERROR_CLASSES,
    MAX_INLINE_RESULT_BYTES,
    MAX_JSON_DEPTH,
    MAX_NAME_LENGTH,
    MAX_RESULT_BYTES,
    MAX_TIMEOUT_SECONDS,
    MAX_TYPES_BYTES,
)
from blixard.domain.step import SUSPENDED
from blixard.execution.backends.contract import StopReason
from blixard.execution.backends.executor.messages import CallResult

TIMED_OUT_EXIT_CODE = 124
MAX_EXIT_CODE = 255
RAISE_MEMORY_LIMIT = "raise the limit with --memory (in Python: memory_mb)"
TOO_DEEP = AttemptError(
    type="ResultTooDeep",
    message=f"the result is nested more than {MAX_JSON_DEPTH} levels deep (MAX_JSON_DEPTH)",
    hint="return the result as text, or write it to a file in BLIXARD_OUTPUT",
    retryable=False,
)
NO_JSON = AttemptError(type="ChannelMisused", message="the job's result is not JSON", retryable=False)
_CLOCK_SLACK = 1_000_000
_decode = msgspec.json.Decoder().decode
_skip = msgspec.json.Decoder(msgspec.Raw).decode


def now() -> int:
    """Return the time in microseconds since the epoch."""
    return time.time_ns() // 1000


def outcome_from_result(result: CallResult) -> Outcome:
    """Convert an executor's result into the outcome of a Python job. The exit code determines success.

    The executor has run the job's code and is untrusted, so nothing in the result may break the code that stores it.
    """
    exit_code = min(max(result.exit_code, 0), MAX_EXIT_CODE)
    if (
        result.result is not None
        and not exit_code
        and (error := _check_result(result.result, result.types)) is not None
    ):
        return Outcome(kind=OutcomeKind.FAILED, finished_at=now(), error=error)
    finished_at = now()
    is_suspended = not exit_code and result.error is not None and result.error.type == SUSPENDED
    times = 0 <= result.started_at <= result.finished_at <= finished_at + _CLOCK_SLACK
    return Outcome(
        kind=OutcomeKind.SUSPENDED if is_suspended else OutcomeKind.FAILED if exit_code else OutcomeKind.COMPLETED,
        started_at=result.started_at if times else finished_at,
        finished_at=result.finished_at if times else finished_at,
        exit_code=exit_code,
        result=None if result.result is None or exit_code else msgspec.Raw(result.result),
        types=None if exit_code else result.types,
        error=None if result.error is None or is_suspended else _truncate_error(result.error),
    )


def extract_timings(result: CallResult, requested_at: float) -> AttemptTimes | None:
    """Return the job's startup and run times, or None if the reported times are implausible.

    ``requested_at`` is when the job's process was requested.
    """
    starting = result.finished_at / 1e6 - result.duration - requested_at
    is_possible = 0 <= result.duration <= MAX_TIMEOUT_SECONDS and 0 <= starting <= MAX_TIMEOUT_SECONDS
    return AttemptTimes(round(starting, 6), round(result.duration, 6)) if is_possible else None


def _check_result(result: bytes, types: str | None) -> AttemptError | None:
    """Return an error if the result cannot be stored, otherwise None."""
    if types is not None and len(types) > MAX_TYPES_BYTES:
        return NO_JSON
    if result == b"null":
        return None
    try:
        # A large result is stored as a separate blob, so it only has to be well-formed.
        _decode(result) if len(result) <= MAX_INLINE_RESULT_BYTES else _skip(result)
    except RecursionError:
        return TOO_DEEP
    except (msgspec.DecodeError, UnicodeDecodeError):
        return NO_JSON
    return None if len(result) <= MAX_RESULT_BYTES else NO_JSON


def _truncate_error(error: AttemptError) -> AttemptError:
    size = len(error.type) + len(error.message) + len(error.traceback or "") + len(error.hint or "")
    wait = error.retry_after
    is_wait = wait is None or 0 <= wait < float("inf")
    if size <= MAX_ERROR_BYTES and is_wait and _are_valid_names(error.classes):
        return error
    return AttemptError(
        type=error.type[:MAX_NAME_LENGTH],
        message=error.message[: MAX_ERROR_BYTES // 4],
        traceback=(error.traceback or "")[-MAX_ERROR_BYTES // 2 :] or None,
        retryable=error.retryable,
        retry_after=wait if is_wait else None,
        classes=error.classes if _are_valid_names(error.classes) else (),
    )


def _are_valid_names(classes: tuple[str, ...]) -> bool:
    return len(classes) <= MAX_ERROR_CLASSES and all(len(name) <= MAX_NAME_LENGTH for name in classes)


def outcome_from_exit(
    code: int, started_at: int | None, *, is_function: bool = False, memory_mb: int | None = None
) -> Outcome:
    """Convert the exit code of a job's process (``-n`` for signal ``n``) into an outcome.

    A function that exits without returning a result fails, even with exit code 0.
    """
    if code == 0 and not is_function:
        return Outcome(kind=OutcomeKind.COMPLETED, started_at=started_at, finished_at=now(), exit_code=0)
    exit_code = code if code >= 0 else 128 - code
    return Outcome(
        kind=OutcomeKind.FAILED,
        started_at=started_at,
        finished_at=now(),
        exit_code=exit_code,
        error=_error_from_exit(code, is_function=is_function, memory_mb=memory_mb),
    )


def _error_from_exit(code: int, *, is_function: bool, memory_mb: int | None) -> AttemptError:
    if code < 0:
        return _error_from_signal(-code, memory_mb)
    if is_function:
        return AttemptError(
            type="ProcessExited", message=f"the job's process exited with code {code} instead of returning"
        )
    return AttemptError(type=EXIT_CODE, message=f"the job ended with exit code {code}")


def _error_from_signal(number: int, memory_mb: int | None) -> AttemptError:
    try:
        name = signal.Signals(number).name
    except ValueError:
        name = f"signal {number}"
    hint = None
    if number == signal.SIGKILL:
        hint = "Blixard did not send the signal; the host may have run out of memory"
    elif memory_mb is not None and number in {signal.SIGSEGV, signal.SIGABRT}:
        hint = f"it may have exceeded its memory limit of {memory_mb} MiB"
    return AttemptError(type="KilledBySignal", message=f"the job was killed by {name}", hint=hint)


def to_memory_limit_error(error: AttemptError, memory_mb: int, *, counts_files: bool = False) -> AttemptError:
    hint = RAISE_MEMORY_LIMIT
    if counts_files:
        hint += (
            "; files in the job's private directories count toward it, and must also fit into the worker's "
            "sandbox.disk (BLIXARD_SANDBOX__DISK)"
        )
    message = f"the job needs more than its memory limit of {memory_mb} MiB"
    return msgspec.structs.replace(error, type="MemoryLimit", message=message, hint=hint)


def timeout_outcome(timeout: float, started_at: int | None, *, traceback: str | None = None) -> Outcome:
    return _build_timeout_outcome(
        started_at,
        AttemptError(
            type="TimedOut",
            message=f"the job ran longer than its timeout of {timeout:g} s",
            traceback=traceback,
            hint="increase timeout, or split the work into smaller jobs",
        ),
    )


def heartbeat_timeout_outcome(heartbeat_timeout: float, started_at: int | None) -> Outcome:
    return _build_timeout_outcome(
        started_at,
        AttemptError(
            type="HeartbeatTimedOut",
            message=f"the job sent no heartbeat within its heartbeat timeout of {heartbeat_timeout:g} s",
            hint="send heartbeats or report progress more often, or increase heartbeat_timeout",
        ),
    )


def _build_timeout_outcome(started_at: int | None, error: AttemptError) -> Outcome:
    return Outcome(
        kind=OutcomeKind.TIMED_OUT,
        started_at=started_at,
        finished_at=now(),
        exit_code=TIMED_OUT_EXIT_CODE,
        error=error,
    )


def aborted_outcome(
    kind: OutcomeKind, message: str, started_at: int | None = None, reason: str | None = None
) -> Outcome:
    """Return a ``cancelled``, ``lost_outcome`` or ``released`` outcome."""
    error_types = {OutcomeKind.CANCELLED: "Cancelled", OutcomeKind.LOST: "WorkerLost"}
    error = AttemptError(type=error_types[kind], message=message, reason=reason) if kind in error_types else None
    return Outcome(kind=kind, started_at=started_at, finished_at=now(), error=error)


def lost_outcome(message: str, started_at: int | None = None, reason: str | None = None) -> Outcome:
    """Return the outcome of an attempt that failed through no fault of the job, so a retry may succeed."""
    return aborted_outcome(OutcomeKind.LOST, message, started_at, reason)


def interrupted_outcome(kind: OutcomeKind, started_at: int | None) -> Outcome:
    """Return the outcome of a job that was cancelled or lost while running."""
    return aborted_outcome(
        kind, "cancelled while running" if kind is OutcomeKind.CANCELLED else "killed by the worker", started_at
    )


def not_started_outcome(reason: StopReason) -> Outcome:
    """Return the outcome of an attempt stopped before any job code ran. Even a kill does not count as lost."""
    if reason is StopReason.CANCEL:
        return aborted_outcome(OutcomeKind.CANCELLED, "cancelled before it started")
    return aborted_outcome(OutcomeKind.RELEASED, "")


def format_save_error(error: OSError) -> str:
    """Format the ``problem`` message for ``fail_on_save_error``."""
    return f"cannot save the job's files: {error}"


def fail_on_save_error(
    outcome: Outcome, problem: str | None, hint: str = "check the destination's free space and permissions"
) -> Outcome:
    """Return the outcome, or a failure if the job completed but its files could not be saved."""
    if not problem or outcome.kind is not OutcomeKind.COMPLETED:
        return outcome
    error = AttemptError(type=FILES_NOT_WRITTEN, message=problem, hint=hint)
    return msgspec.structs.replace(outcome, kind=OutcomeKind.FAILED, exit_code=None, result=None, error=error)


class AttemptRefused(Exception):
    """Raised for an attempt that cannot run as specified. ``outcome`` holds the reason."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(outcome.error)
        self.outcome = outcome

    @property
    def error(self) -> AttemptError:
        assert self.outcome.error is not None
        return self.outcome.error


def refusal_error(kind: str, message: str, hint: str | None = None) -> AttemptRefused:
    """Return the exception for a job that cannot run as specified."""
    return AttemptRefused(refused_outcome(kind, message, hint=hint))


def refused_outcome(kind: str, message: str, *, exit_code: int | None = None, hint: str | None = None) -> Outcome:
    """Return the non-retryable outcome of a job that cannot run as specified."""
    error = AttemptError(type=kind, message=message, hint=hint, retryable=False)
    return Outcome(kind=OutcomeKind.FAILED, finished_at=now(), exit_code=exit_code, error=error)
