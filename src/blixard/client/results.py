"""Reads the results of finished jobs and describes their outcomes."""

from __future__ import annotations

import re
import signal
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.outcome import AttemptError, NotKept, OutcomeKind, describe_cancellation
from blixard.domain.state_machine import JobState
from blixard.errors import BlixardError, BlobNotFound
from blixard.protocol.jobs import JobResult
from blixard.system.platforms import IS_LINUX

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient


EXPLAIN_AFTER_SECONDS = 8.0
"""How long a job or map may wait to start before the user is told why."""
TIMEOUTS = ("TimedOut", "HeartbeatTimedOut", "TotalTimedOut")
"""Error types whose message identifies the timeout that expired."""
MAX_LOSSES = 100
"""Maximum number of distinct warnings about discarded files."""


class LostFilesFilter:
    """Deduplicates warnings about discarded files, so that each function and file is reported once.

    Names that differ only in their digits count as the same.
    """

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def get_new_warning(self, lost: NotKept) -> str | None:
        """Return the warning for these files, or None if an equivalent one was already reported."""
        kind = re.sub(r"\d+", "0", "/".join((lost.job, *lost.files)))
        if kind in self._reported or len(self._reported) >= MAX_LOSSES:
            return None
        self._reported.add(kind)
        return lost.describe()


async def fetch_result_bytes(client: AsyncClient, result: JobResult) -> bytes | None:
    """Return the result as JSON, downloading it if it is a blob, or None if there is no result."""
    if result.result_blob is not None:
        return await client.get_blob(result.result_blob)
    return None if result.result is None else bytes(result.result)


def to_missing_result_failure(result: JobResult, error: BlixardError) -> JobResult:
    """Return a completed job's outcome as a failure, because its result can no longer be read."""
    message = f"the job completed, but its result cannot be read: {error.message}"
    hint = error.hint
    if isinstance(error, BlobNotFound):  # The default hint only applies to submissions.
        hint = f"run the job again (`blixard rerun {result.id}`), or the whole map with --fresh"
    reason = AttemptError(type=type(error).__name__, message=message, hint=hint)
    return msgspec.structs.replace(result, state=JobState.FAILED, result_blob=None, error=reason)


def index_in_batch(result: JobResult) -> int:
    """Return the index of a job in its batch."""
    return result.index if result.index is not None else int(result.id.rpartition(".")[2])


def describe_outcome(result: JobResult) -> str:
    """Describe in one sentence why a job did not complete."""
    reason = f": {describe_error(result.error)}" if result.error is not None else ""
    if is_cancelled(result):
        return f"job {result.id} {describe_cancellation(result.error)}"
    if result.outcome is OutcomeKind.EXPIRED:
        return f"job {result.id} expired before it started{reason}"
    if result.outcome is OutcomeKind.TIMED_OUT:
        if result.error is not None and result.error.type in TIMEOUTS and result.error.message.startswith("the job "):
            return f"job {result.id} {result.error.message.removeprefix('the job ')}"
        return f"job {result.id} ran longer than its timeout{reason}"
    if result.outcome is OutcomeKind.LOST:
        if result.lost == 1:
            return f"job {result.id} lost its worker and was not restarted{reason}"
        return f"job {result.id} lost its worker too many times{reason}"
    return f"job {result.id} failed{reason or _exit_reason(result.exit_code)}"


def is_cancelled(result: JobResult) -> bool:
    return result.state is JobState.CANCELLED or result.outcome is OutcomeKind.CANCELLED


def describe_error(error: AttemptError) -> str:
    return f"{error.type}: {error.message}" if error.message else error.type


_PORTABLE_SIGNALS = frozenset({1, 2, 3, 4, 6, 8, 9, 11, 13, 14, 15})
"""The other numbers may mean something else on this system than on the worker."""


def _exit_reason(code: int | None) -> str:
    if code is None:
        return ""
    if code > 128 and (IS_LINUX or code - 128 in _PORTABLE_SIGNALS):
        try:
            return f": killed by {signal.Signals(code - 128).name}"
        except ValueError:
            pass
    return f": exit code {code}"
