"""Outcomes of attempts."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.rules.limits import MAX_STRAY_FILES, WireInt
from blixard.domain.values.json_view import JsonView

if TYPE_CHECKING:
    MaybeJson = msgspec.Raw | None
else:
    # msgspec cannot decode Raw inside a union, so None is never serialized: structs with such a field use
    # omit_defaults.
    MaybeJson = msgspec.Raw


class OutcomeKind(enum.StrEnum):
    COMPLETED = "completed"
    FAILED = "failed"
    """The job failed with an exception, a nonzero exit code, a signal or a resource limit. Consumes a retry."""
    TIMED_OUT = "timed_out"
    """The attempt exceeded its timeout. Consumes a retry."""
    EXPIRED = "expired"
    """The job waited too long for its first start. Applies only to jobs, never to attempts."""
    CANCELLED = "cancelled"
    LOST = "lost"
    """The worker or sandbox failed through no fault of the job. Counts toward ``max_lost``."""
    SUSPENDED = "suspended"
    """The job is waiting for a timer or a signal and will then restart. Does not consume a retry."""
    RELEASED = "released"
    """The attempt was released before it started, or because its worker stopped. Does not consume a retry."""


EXIT_CODE = "ExitCode"
"""Error type for a process that exited with a nonzero code."""
GRANT_REFUSALS = ("GrantRefused", "GrantMissing")
"""Error types for a job whose granted paths a worker cannot provide. Another host may have them."""
DOWNLOAD_FAILED = "DownloadFailed"
"""Error type for a job that a worker requeued, because its files did not arrive or did not fit on the disk."""
KEY_MISSING_ERROR = "KeyMissing"
"""Error type for a job that was postponed, because the server lacks the encryption key of its secrets."""
FILES_NOT_WRITTEN = "FilesNotWritten"
"""Error type for a job that completed, but whose files the worker could not save."""


class AttemptError(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """The error that ended an attempt.

    ``type`` is an exception class name, such as ``ValueError``, or a Blixard error type, such as ``MemoryLimit`` or
    ``WorkerLost``.
    """

    type: str
    message: str
    traceback: str | None = None
    hint: str | None = None
    retryable: bool = True
    retry_after: float | None = None
    """Retry delay requested by the job, in seconds."""
    classes: tuple[str, ...] = ()
    """The exception's class and base classes, as ``module.Class``. Built-in classes have no module prefix."""
    reason: str | None = None
    """A stable identifier of the cause, where readers must distinguish one. See ``ErrorReason``."""


_CANCELLATION_CAUSES = frozenset(
    {"Cancelled", "JobCancelled", "OverLimit", "ParentCancelled", "ParentEnded", "Replaced"}
)


def describe_cancellation(error: AttemptError | None) -> str:
    """Return "was cancelled" with the cause, if known. The error may instead be that of an earlier attempt."""
    if error is None or not error.message:
        return "was cancelled"
    if error.type in _CANCELLATION_CAUSES:
        return f"was cancelled: {error.message}"
    return f"was cancelled; its last error was {error.type}: {error.message}"


NEXT_TO_CODE = " beside the code"
"""Suffix that marks a stray file written next to the job's code."""
KEEP_FILES_HINT = "write files to out/ and download them with `blixard artifacts`"


class NotKept(msgspec.Struct, JsonView, frozen=True):
    """Stray files and directories, at most ``MAX_STRAY_FILES``, that a completed job wrote to a discarded location."""

    job: str
    files: tuple[str, ...]

    def describe(self) -> str:
        """Return a message that lists the discarded files and explains how to keep them."""
        more = " and more" if len(self.files) == MAX_STRAY_FILES else ""
        by_path = ""
        if any(name.endswith(NEXT_TO_CODE) for name in self.files):
            by_path = ", using its absolute path, because each job gets a clean copy of the code"
        return (
            f"not kept: {', '.join(self.files[: MAX_STRAY_FILES - 1])}{more} ({KEEP_FILES_HINT}, "
            f"or write to a directory granted with --allow-write{by_path})"
        )


class AttemptTimes(msgspec.Struct, JsonView, frozen=True):
    """Startup time, including imports, and run time of a function that has its own process, in seconds."""

    starting: float
    running: float


class Outcome(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The outcome of an attempt, as reported by its backend. Timestamps are in microseconds since the epoch.

    ``result`` is JSON of at most 64 KiB; larger results are stored in the blob ``result_blob``. ``exit_code`` is 128+n
    if the process was killed by signal n.
    """

    kind: OutcomeKind
    started_at: WireInt | None = None
    finished_at: WireInt | None = None
    exit_code: WireInt | None = None
    result: MaybeJson = None
    result_blob: str | None = None
    error: AttemptError | None = None
    output_bytes: WireInt = 0
    output_truncated: bool = False
    not_kept: NotKept | None = None
    times: AttemptTimes | None = None
    types: str | None = None
    """The types that are stored beside the result."""
    left_files: bool = False
    """Whether the job left files in ``Execution.output``. Passed only from the backend to the worker."""
