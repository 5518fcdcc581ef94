"""Job records and job submissions."""

from __future__ import annotations

import msgspec

from blixard.domain.dependency import Dependency, ResultArgument, ResultSource
from blixard.domain.grants import InputFile
from blixard.domain.outcome import AttemptError, NotKept, OutcomeKind
from blixard.domain.requirements import JobRequirements
from blixard.domain.rules.limits import WireInt
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique
from blixard.domain.values.json_view import JsonView


class JobMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """A job's timestamps and counters.

    Timestamps are in microseconds since the epoch, by the control plane's clock. The worker's clock is used only to
    measure the duration of an attempt.
    """

    created_at: int
    updated_at: int
    run_at: int
    started_at: int | None = None
    finished_at: int | None = None
    attempt: int = 0
    """Number of claims so far. Also the fencing token of the current claim."""
    failures: int = 0
    lost: int = 0
    cancel_requested_at: int | None = None

    @property
    def duration(self) -> float | None:
        """The run time in seconds, or None until the job has both started and finished."""
        if self.started_at is None or self.finished_at is None:
            return None
        return (self.finished_at - self.started_at) / 1e6


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """Progress reported by the current or last attempt. ``at`` is in microseconds since the epoch."""

    done: float
    total: float | None
    note: str
    at: int


class JobAssignment(msgspec.Struct, frozen=True, kw_only=True):
    """The worker session that holds, or last held, the job's lease."""

    session: str
    worker: str
    attempt: int
    claimed_at: int


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A stored job.

    ``arguments`` and ``result`` are JSON. ``result`` is None if there is no result yet or if it is stored in the blob
    ``result_blob``.
    """

    id: str
    namespace: str
    spec: JobSpec
    state: JobState
    priority: int
    metadata: JobMetadata
    arguments: msgspec.Raw = msgspec.Raw(b"[]")
    arguments_blob: str | None = None
    inputs: tuple[InputFile, ...] = ()
    batch: str | None = None
    batch_index: int | None = None
    assignment: JobAssignment | None = None
    result: msgspec.Raw | None = None
    result_blob: str | None = None
    exit_code: int | None = None
    error: AttemptError | None = None
    not_kept: NotKept | None = None
    outcome: OutcomeKind | None = None
    progress: Progress | None = None
    actor: str | None = None
    """The submitter, or None for the server's own user or a schedule."""
    parent: str | None = None
    """The id of the job that submitted this one."""
    result_sources: tuple[ResultSource, ...] = ()
    """The first few arguments that are results of other jobs, for display."""
    headers: dict[str, str] = {}
    sequence: str | None = None

    @property
    def requirements(self) -> JobRequirements:
        return self.spec.requirements


class EndedAttempt(msgspec.Struct, frozen=True, kw_only=True):
    """A finished attempt. ``outcome`` distinguishes timeouts and lost workers from other failures."""

    job_id: str
    attempt: int
    session: str
    worker: str
    claimed_at: int
    started_at: int | None
    finished_at: int
    outcome: OutcomeKind
    exit_code: int | None = None
    error: AttemptError | None = None


def _empty_arguments() -> msgspec.Raw:
    """Return empty arguments. This is a factory because a ``Raw`` default cannot appear in a JSON schema."""
    return msgspec.Raw(b"[]")


class NewJob(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, gc=False
):
    """The per-job fields of a submission. Everything else is in the shared spec.

    ``run_at`` is in microseconds since the epoch. ``delay`` is in seconds after submission, by the control plane's
    clock. With neither, the job is due immediately. Instances are created by the thousand, so the garbage collector
    does not track them.
    """

    id: str | None = None
    arguments: msgspec.Raw = msgspec.field(default_factory=_empty_arguments)
    arguments_blob: str | None = None
    inputs: tuple[InputFile, ...] = ()
    priority: WireInt = 0
    run_at: WireInt | None = None
    delay: float | None = None
    after: tuple[Dependency, ...] = ()
    """Dependencies, which must already exist or be in the same request. The job is ``blocked`` until they finish."""
    results: tuple[ResultArgument, ...] = ()
    """Results of dependencies to substitute into the function's arguments."""
    unique: Unique | None = None
    headers: dict[str, str] = {}
    """Context for the job and its children, such as a trace id. A repeated submission keeps the first headers."""
    sequence: str | None = None
    """A key. The job is ``blocked`` until the namespace's earlier jobs with this key have finished."""
    types: str | None = None
    """The Python types of the arguments, which only the SDK writes. They are no part of the job's identity."""
