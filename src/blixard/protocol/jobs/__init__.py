"""Messages for jobs and batches. Times are RFC 3339 in UTC; ``arguments`` and ``result`` are JSON.

The classes are defined here because pickles record their module, and workers of other releases load those pickles.
"""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.artifact import Artifact
from blixard.domain.dependency import On
from blixard.domain.event import EventType
from blixard.domain.grants import InputFile
from blixard.domain.job import NewJob
from blixard.domain.outcome import AttemptError, AttemptTimes, MaybeJson, NotKept, OutcomeKind
from blixard.domain.payload import Runtime
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_LIST_JOBS, WireInt
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState, StateWord, expand_states
from blixard.domain.step import StepKind
from blixard.domain.text.quantities import plural
from blixard.domain.values.json_view import JsonView
from blixard.domain.values.option_values import parse_optional_key
from blixard.protocol.route import Position
from blixard.protocol.tree import AwaitedChildren

if TYPE_CHECKING:
    ChosenState = JobState
else:
    ChosenState = StateWord  # requests may use names like "waiting", which JobFilter expands into states


class SubmitRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Submit up to 1,000 jobs with one spec. Missing ids are generated; resubmitting the same job is idempotent."""

    spec: JobSpec
    jobs: list[NewJob]
    batch: str | None = None
    first_index: WireInt | None = None
    """Index of the first job in ``batch``. The others follow consecutively, and ids are derived from the index."""


class SubmitReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The stored jobs' ``ids`` in request order, of which ``created`` were new. ``warnings`` lists ignored options."""

    ids: list[str]
    created: int
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


class GraphRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Atomically submit up to 5,000 jobs with 4 MiB of arguments. They may differ in spec and depend on each other.

    ``is_direct`` says that the jobs do not come from an outbox, so that a paused store accepts them.
    """

    requests: list[SubmitRequest]
    is_direct: bool = False


class GraphReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """One reply per request, in the same order."""

    replies: list[SubmitReply]


class ParentView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A job's dependency. ``settled`` is the state that it had when the dependency was resolved."""

    job: str
    on: On
    state: JobState
    settled: JobState | None = None


class OpenBatchRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Find or create a batch. ``fresh`` starts a new generation; ``rerun`` retries failed and cancelled jobs.

    ``key`` makes a ``fresh`` request idempotent: a repetition returns the batch that the first request created.
    ``inputs`` replace those with the same paths in the batch's failed, cancelled and waiting jobs, except workflows.
    With ``exact_inputs``, a new generation starts instead if the batch has kept work from other versions of them.
    """

    name: str
    identity: str
    total: WireInt
    fresh: bool = False
    rerun: bool = True
    key: str | None = None
    inputs: tuple[InputFile, ...] = ()
    exact_inputs: bool = False


class BatchView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The status of a batch. ``submitted`` counts the jobs that exist so far, which always form a gapless prefix.

    ``done`` is true once all jobs have finished. ``created`` is false if the batch already existed.
    """

    id: str
    name: str
    identity: str
    generation: int
    total: int
    submitted: int
    counts: dict[JobState, int]
    created_at: dt.datetime
    done: bool = False
    created: bool = False
    replaces: str | None = None
    """An unfinished batch with the same name but different code or inputs."""


class ProgressView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Progress reported by a job's latest attempt: ``done`` out of ``total`` (null if unknown), in any unit."""

    done: float
    total: float | None
    note: str
    at: dt.datetime


class JobView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A job as it appears in listings."""

    id: str
    namespace: str
    name: str
    state: JobState
    queue: str
    runtime: Runtime
    isolation: Isolation
    priority: int
    tags: tuple[str, ...]
    attempt: int
    failures: int
    lost: int
    created_at: dt.datetime
    updated_at: dt.datetime
    run_at: dt.datetime
    started_at: dt.datetime | None
    finished_at: dt.datetime | None
    duration: float | None
    worker: str | None
    batch: str | None
    batch_index: int | None
    exit_code: int | None
    outcome: OutcomeKind | None
    error: AttemptError | None
    cancel_requested: bool
    progress: ProgressView | None = None
    call: str = ""
    """The call or command that the job runs, such as ``charge_card(4717)``, in at most 300 characters."""
    call_with_results: str | None = None
    """If the job takes the results of others, its call with their names, such as ``load(result of extract)``."""
    schedule: str | None = None
    """Name of the schedule that submitted the job."""
    actor: str | None = None
    """Name of the token that submitted the job."""
    waits_for: AwaitedChildren | None = None
    sequence: str | None = None
    """The key of the job's sequence."""

    @property
    def display_call(self) -> str:
        """The call as listings show it."""
        return self.call_with_results or self.call


class CheckpointView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A job's checkpoint. ``size`` is in bytes, and ``saved_at`` is None if a server of release 0.6 stored it."""

    saved_at: dt.datetime | None
    size: int
    files: int


class JobDetail(JobView, frozen=True, kw_only=True, omit_defaults=True):
    """Everything about a job except its events. Environment values in the spec are masked."""

    spec: JobSpec
    arguments: msgspec.Raw
    arguments_blob: str | None
    result: MaybeJson = None
    """Absent if there is no result or it is stored as a blob."""
    result_blob: str | None
    not_kept: NotKept | None = None
    attempts: list[AttemptView]
    steps: list[StepView] = []
    """The job's open and latest steps, at most 1,000. ``omitted_steps`` counts the others."""
    omitted_steps: int = 0
    after: list[ParentView] = []
    """The job's dependencies, at most 1,000."""
    headers: dict[str, str] = {}
    warnings: list[str] = []
    """Warnings about the job's steps and children, from any of its attempts."""
    checkpoint: CheckpointView | None = None
    """The checkpoint with which the job's next attempt would start."""


class AttemptView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    attempt: int
    worker: str
    session: str
    claimed_at: dt.datetime
    started_at: dt.datetime | None
    finished_at: dt.datetime | None
    outcome: OutcomeKind | None
    exit_code: int | None = None
    error: AttemptError | None = None


class SearchReport(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """How many jobs a search has ``checked``, and how many of those had arguments that it could not search.

    ``too_large`` counts arguments that are stored as a blob. ``encoded`` counts those that are not stored as text.
    """

    checked: int = 0
    too_large: int = 0
    encoded: int = 0

    def add(self, other: SearchReport | msgspec.UnsetType) -> SearchReport:
        """Return the totals of two pages."""
        if other is msgspec.UNSET:
            return self
        return SearchReport(
            checked=self.checked + other.checked,
            too_large=self.too_large + other.too_large,
            encoded=self.encoded + other.encoded,
        )

    def describe_skipped(self) -> str:
        """Return a sentence about the jobs that could not be searched, or an empty string if there are none."""
        counts = {"larger than 64 KiB": self.too_large, "binary or abbreviated": self.encoded}
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in counts.items() if count)
        return reasons and f"could not search the arguments of {plural(sum(counts.values()), 'job')}: {reasons}"


class JobPage(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A page of jobs, newest first. ``cursor`` fetches the next page, or is null on the last one."""

    jobs: list[JobView]
    cursor: str | None
    search: SearchReport | msgspec.UnsetType = msgspec.UNSET
    """Present if the filter has ``contains`` or ``actor``."""


class JobFilter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job filter. Unset fields match everything. ``since`` and ``until`` bound the creation time.

    ``states`` also accepts display names, such as ``"waiting"`` for pending and blocked jobs. ``schedule`` is a
    schedule name. ``ended_since`` selects jobs that finished since then. ``error`` selects failed jobs by error type,
    such as ``ValueError``, and ``problem`` by error group id. With these three, the latest to finish comes first.
    ``parent`` selects the children of a job, ``workflows`` only workflows, and ``sequence`` the jobs of a sequence.

    ``ended_until`` selects jobs that finished before then, in the order of ``ended_since``. ``key`` is a fair-share key
    or a limit's key. ``actor`` is the name or id of the submitting token. ``contains`` is case-sensitive text in the
    arguments. These last two start a search, whose pages can be short or empty before the last one.
    """

    states: tuple[ChosenState, ...] = ()
    name: str | None = None
    tag: str | None = None
    queue: str | None = None
    batch: str | None = None
    since: dt.datetime | None = None
    until: dt.datetime | None = None
    schedule: str | None = None
    ended_since: dt.datetime | None = None
    error: str | None = None
    problem: Position | None = None
    workflows: bool = False
    parent: str | None = None
    ended_until: dt.datetime | None = None
    key: str | None = None
    actor: str | None = None
    contains: str | None = None
    sequence: str | None = None

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "states", expand_states(self.states))
        for name in ("key", "sequence"):
            msgspec.structs.force_setattr(self, name, parse_optional_key(name, getattr(self, name)))

    @property
    def is_search(self) -> bool:
        """Whether no index covers the filter, so that jobs are checked one by one."""
        return self.contains is not None or self.actor is not None


class JobResult(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of a finished job. ``index`` is its position in its batch, and ``lost`` counts its lost attempts."""

    id: str
    state: JobState
    outcome: OutcomeKind | None
    exit_code: int | None
    result: MaybeJson = None
    result_blob: str | None = None
    error: AttemptError | None = None
    not_kept: NotKept | None = None
    times: AttemptTimes | None = None
    attempt: int = 0
    index: int | None = None
    lost: int = 0
    types: str | None = None
    """The Python types of the result, which only the SDK reads."""


class RetryQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """With ``keep_time``, a job that has never started keeps its start time, and a waiting job is refused."""

    keep_time: bool = False


class WaitRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Wait until at least one of ``ids`` (at most 1,000) has finished, for up to ``wait`` seconds."""

    ids: list[str]
    wait: float = 0.0


class WaitReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``ended`` holds the requested jobs that have finished, and ``unknown`` the ids that do not exist."""

    ended: list[JobResult]
    unknown: list[str] = []

    @property
    def has_news(self) -> bool:
        return bool(self.ended or self.unknown)


class BatchResults(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Jobs of a batch that finished after position ``after``, in completion order. Continue at ``position``.

    A retried job appears again when it finishes again. ``position`` may advance even if the list is empty. ``done`` is
    true once every job in the batch has finished and been listed.
    """

    results: list[JobResult]
    position: int
    done: bool

    @property
    def has_news(self) -> bool:
        return bool(self.results) or self.done


class EventView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    seq: int
    job_id: str
    type: EventType
    attempt: int
    at: dt.datetime
    batch: str | None = None
    worker: str | None = None


class Reason(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A reason why a job is not running, and what would unblock it. ``code`` is stable."""

    code: str
    text: str
    unblock: str


class BacklogReason(Reason, frozen=True, kw_only=True):
    """A reason that counts the similar jobs ahead. Only the process that created it can tell it from other reasons."""


class WhyView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Why a job is not running. For a running job, ``reasons`` is empty unless it awaits a job or an upload."""

    id: str
    state: JobState
    summary: str
    reasons: list[Reason]


class StepView(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """A durable step, sleep or wait. ``ended_at`` is absent while the job waits; ``wake_at`` is its deadline."""

    position: int
    kind: StepKind
    name: str
    attempt: int
    started_at: dt.datetime
    ended_at: dt.datetime | None = None
    wake_at: dt.datetime | None = None
    blob: str | None = None
    names: tuple[str, ...] = ()
    """The signals of a ``wait_for_any``, any of which ends it."""


class StepPage(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Up to 1,000 steps, in order. ``next_position`` fetches the next page, or is null on the last one."""

    steps: list[StepView]
    next_position: int | None


def _null() -> msgspec.Raw:
    """Return JSON null. This is a factory because a ``Raw`` default cannot appear in a JSON schema."""
    return msgspec.Raw(b"null")


class SignalRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Send a signal with a JSON ``value`` to a job. ``key`` is an idempotency key of up to 255 characters."""

    name: str
    value: msgspec.Raw = msgspec.field(default_factory=_null)
    key: str | None = None
    types: str | None = None
    """The Python types of the value, which only the SDK writes."""


class SignalReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``is_new`` is false if the signal was a duplicate."""

    id: str
    key: str
    is_new: bool


class InputPart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Send base64-encoded ``data`` as standard input, starting at byte ``offset``. The request is idempotent.

    With ``beat``, ``data`` is a one-byte heartbeat that the job does not receive. ``ended`` marks the last chunk, and
    ``cut`` marks the input as truncated. The server waits up to ``wait`` seconds for the job to need more.
    """

    offset: WireInt
    data: bytes = b""
    beat: bool = False
    ended: bool = False
    cut: bool = False
    wait: float = 0.0


class InputReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``wanted`` is the offset up to which the job wants input. Input beyond it is still stored."""

    wanted: int


class StreamPage(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """Values of a job's stream. Continue at ``position`` and with ``since``; ``ended`` marks the final page."""

    id: str
    attempt: int
    values: list[msgspec.Raw]
    position: int
    ended: bool
    types: dict[int, str] = {}
    """The Python types of the values that have some, by their index in ``values``."""
    since: int = 0
    """The position of a withdrawal that these values already reflect, or 0."""

    @property
    def has_news(self) -> bool:
        return bool(self.values) or self.ended


class ArtifactList(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The output files of the last finished ``attempt`` (0 if there are none). Their contents are blobs."""

    id: str
    attempt: int
    artifacts: list[Artifact]


class LogEntry(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A chunk of job output. In JSON, ``data`` is base64-encoded."""

    at: dt.datetime
    stream: str
    data: bytes


class LogPageView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A page of an attempt's output. Continue at ``offset``.

    ``ended`` is true if the output is complete. ``dropped`` counts the bytes that exceeded the output limit.
    """

    attempt: int
    entries: list[LogEntry]
    offset: int
    ended: bool
    dropped: int = 0

    @property
    def has_news(self) -> bool:
        return bool(self.entries) or self.ended


class StatsView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Job and worker counts. ``due_since`` maps each queue with due jobs to the time its first job became due."""

    jobs: dict[JobState, int]
    queues: dict[str, dict[JobState, int]]
    workers: dict[str, int]
    due_since: dict[str, dt.datetime] = {}


class CancelReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The job's ``state`` after the request: ``cancelled``, or a leased state while its worker is notified."""

    id: str
    state: JobState


class BatchCancelReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``cancelled`` counts the jobs that were cancelled or that their workers are about to cancel."""

    id: str
    cancelled: int


class JobsQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Optional filters for listing jobs. ``since`` and ``until`` bound the creation time.

    ``state`` may be repeated and accepts names for several states, such as ``waiting``. ``schedule`` is a schedule
    name. ``ended_since`` selects jobs that finished since then. ``error`` selects failed jobs by error type, such as
    ``ValueError``, and ``problem`` by error group id. With these three, the latest to finish comes first.
    ``parent`` selects the children of a job, ``workflows`` only workflows, and ``sequence`` the jobs of a sequence.

    ``ended_until`` selects jobs that finished before then, in the order of ``ended_since``. ``key`` is a fair-share key
    or a limit's key. ``actor`` is the name or id of the submitting token. ``contains`` is case-sensitive text in the
    arguments. These last two start a search, whose pages can be short or empty before the last one.
    """

    state: tuple[ChosenState, ...] = ()
    name: str | None = None
    tag: str | None = None
    queue: str | None = None
    batch: str | None = None
    since: dt.datetime | None = None
    until: dt.datetime | None = None
    schedule: str | None = None
    ended_since: dt.datetime | None = None
    error: str | None = None
    problem: Position | None = None
    parent: str | None = None
    workflows: bool = False
    ended_until: dt.datetime | None = None
    key: str | None = None
    actor: str | None = None
    contains: str | None = None
    sequence: str | None = None
    limit: int = 100
    cursor: str | None = None

    @classmethod
    def page(cls, where: JobFilter, limit: int, cursor: str | None) -> JobsQuery:
        """Return the query for one page of the jobs that match a filter."""
        chosen = msgspec.structs.asdict(where)
        return cls(state=chosen.pop("states"), limit=limit, cursor=cursor, **chosen)

    def where(self) -> JobFilter:
        """Return the query's filter."""
        chosen = {name: getattr(self, name) for name in JobFilter.__struct_fields__ if name != "states"}
        return JobFilter(states=self.state, **chosen)


class LogsQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Read output of ``attempt`` (default: latest) from ``offset``, waiting up to ``wait`` seconds (at most 60)."""

    attempt: int | None = None
    offset: Position = 0
    wait: float = 0.0


class StreamQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Pass the previous page's ``position`` and ``since``. Waits up to ``wait`` seconds (at most 60) for a value."""

    after: Position = 0
    since: Position = 0
    wait: float = 0.0


class StepsQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """List steps from ``position`` on."""

    position: Position = 0


class ResultsQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Read results from position ``after``, waiting up to ``wait`` seconds (at most 60) for one."""

    after: Position = 0
    limit: int = MAX_LIST_JOBS
    wait: float = 0.0
