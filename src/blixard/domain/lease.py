"""Messages between a worker and the control plane. A single call, ``sync``, handles all lease operations.

Some structs set ``gc=False`` because thousands are created per second and none can be part of a reference cycle.
"""

from __future__ import annotations

import re

import msgspec

from blixard.domain.artifact import Artifact
from blixard.domain.grants import InputFile
from blixard.domain.outcome import MaybeJson, Outcome
from blixard.domain.payload import Encoding
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import POLL_SECONDS, WireInt
from blixard.domain.rules.run_age import RunAge
from blixard.domain.secret import KeyTarget
from blixard.domain.spec import JobSpec

MAX_WANTED_LEASE_SECONDS = 3600
_TICK_JOB = re.compile(r"sch_[0-9a-z]{26}\.([0-9-]{10}T[0-9:]{8}Z)")


def get_poll_seconds(lease_seconds: float) -> float:
    """Return the length of a worker's full long poll, which is also the extension of its lease."""
    return min(lease_seconds / 3, POLL_SECONDS)


class AttemptRef(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a lease by namespace, job and attempt. The attempt number is the fencing token."""

    namespace: str
    job_id: str
    attempt: WireInt


class FinishedAttempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    ref: AttemptRef
    outcome: Outcome


class StartedAttempt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    ref: AttemptRef
    started_at: WireInt


class AttemptProgress(msgspec.Struct, frozen=True, array_like=True):
    """Latest progress that a running job has reported."""

    ref: AttemptRef
    done: float
    total: float | None = None
    note: str = ""


def _empty_arguments() -> msgspec.Raw:
    """Return empty arguments. This is a factory because a ``Raw`` default cannot appear in a JSON schema."""
    return msgspec.Raw(b"[]")


class BoundResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of ``job``, to insert at ``path`` in the arguments. It is inline in ``value`` or in ``blob``."""

    job: str
    path: tuple[str | int, ...]
    encoding: Encoding = Encoding.JSON
    value: MaybeJson = None
    blob: str | None = None
    types: str | None = None


class ClaimedJob(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A lease with everything needed to run the job. ``spec`` is a key into ``SyncReply.specs``."""

    ref: AttemptRef
    spec: WireInt
    arguments: msgspec.Raw = msgspec.field(default_factory=_empty_arguments)
    arguments_blob: str | None = None
    inputs: tuple[InputFile, ...] = ()
    time_left: float | None = None
    """Seconds until the job's total timeout, or None if it has none."""
    results: tuple[BoundResult, ...] = ()
    problem: str = ""
    """Why the job cannot run, if it cannot. The worker then reports it as failed."""
    unstarted_claims: WireInt = 0
    """Earlier claims that were released before the job started. The job does not see them as attempts."""
    lost: WireInt = 0
    """The number of earlier attempts that were lost."""
    scheduled_root: str | None = None
    """The id of the schedule's job from which this job descends."""
    headers: dict[str, str] | None = None
    checkpoint: tuple[Artifact, ...] = ()
    """The files that an earlier attempt stored, with which the output directory starts."""
    checkpoint_metadata: str | None = None
    """The checkpoint's ``CheckpointMetadata`` as JSON."""
    age: RunAge = RunAge.STORED_EARLIER
    types: str | None = None
    """The types that are stored beside the arguments."""
    has_emitted: bool = False
    """Whether earlier attempts have left emitted values, which a replay must keep or withdraw."""

    @property
    def scheduled_for(self) -> str:
        """The tick of the job's schedule in RFC 3339, or an empty string if it has none."""
        found = _TICK_JOB.fullmatch(self.scheduled_root or self.ref.job_id)
        return "" if found is None else found[1]


class SyncRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A worker's request to report attempts, renew leases and claim jobs.

    ``number`` increases by one with each new request in the session. Repeating a number is idempotent and returns the
    same response. ``again`` marks a retry, possibly of a request that another node already served.

    ``holding`` lists every lease that the worker knows about. None means that only the changes in this request
    occurred, and is allowed for at most a third of the lease duration. A lease that the store holds for the session but
    the worker does not list is lost, unless it was claimed by a sync numbered above ``seen``. ``seen`` is the highest
    number up to which the worker has read every response: while a long-polling sync and its successor are both in
    flight, the list cannot include the former's claims.

    At most ``want`` jobs are claimed, within ``free_cpus`` and ``free_memory_mb``. If there is nothing to return, the
    call long-polls for up to ``wait`` seconds, capped at a third of the lease duration. ``heeds_recalls`` means that
    the worker holds jobs and honors ``SyncReply.recalled``. ``stopping`` means that it exits after its current work.
    ``problem`` is a fault of its host, because of which it claims no jobs.

    ``wants_extension`` asks for ``SyncReply.extension``, and ``has_offline_grace`` for ``SyncReply.strict``. With
    ``only_renews``, a sync cannot report or claim, its number is ignored, and it is independent of all other syncs.
    """

    session: str
    number: WireInt
    seen: WireInt = 0
    finished: list[FinishedAttempt] = []
    started: list[StartedAttempt] = []
    progress: list[AttemptProgress] = []
    holding: list[AttemptRef] | None = None
    want: WireInt = 0
    free_cpus: float = 0.0
    free_memory_mb: WireInt = 0
    free_resources: dict[str, WireInt] = {}
    wait: float = 0.0
    again: bool = False
    heeds_recalls: bool = False
    stopping: bool = False
    problem: str = ""
    wants_extension: bool = False
    has_offline_grace: bool = False
    only_renews: bool = False
    wanted_lease: float = 0.0
    """Asks for an extension that makes the lease last this long, up to ``MAX_WANTED_LEASE_SECONDS``."""
    prefetch: WireInt = 0
    """The part of ``want`` that applies only to jobs that are already due. The long poll claims at most the rest."""


class GrantedKey(msgspec.Struct, frozen=True, kw_only=True):
    """A proxied credential, which the worker adds to a job's requests to the target host."""

    use: KeyTarget
    secret: str

    def __repr__(self) -> str:
        return f"GrantedKey({self.use.host})"


class GrantedSecrets(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Secrets for newly claimed jobs, by name. ``problems`` explains why existing secrets could not be decrypted."""

    values: dict[str, str] = {}
    problems: dict[str, str] = {}
    keys: dict[str, GrantedKey] = {}
    """Proxied credentials, which are never exposed to the job."""

    def __repr__(self) -> str:
        return f"GrantedSecrets({', '.join(sorted(self.values))})"


class UnsizedBounds(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Resource limits that a quota imposes on jobs that declare no size. None imposes no extra limit."""

    cpus: float | None = None
    memory_mb: WireInt | None = None

    def bind(self, spec: JobSpec) -> JobSpec:
        """Return the spec with these limits filled in where it declares no size.

        Memory is filled in only at isolation minimal. The other levels have a default limit, which may be lower (see
        ``BackendSettings.get_memory_limit``). The result is a new object because backends cache their plans per spec
        object.
        """
        if self == NO_BOUNDS:
            return spec
        requirements = spec.requirements
        has_limit = requirements.isolation is not Isolation.MINIMAL
        cpus, memory_mb = (
            requirements.cpus or self.cpus,
            requirements.memory_mb or (None if has_limit else self.memory_mb),
        )
        return msgspec.structs.replace(
            spec, requirements=msgspec.structs.replace(requirements, cpus=cpus, memory_mb=memory_mb)
        )


NO_BOUNDS = UnsizedBounds()


def leaves_state(spec: JobSpec) -> bool:
    """Return whether a worker keeps something of these jobs for later ones: an image or a warm sandbox."""
    return spec.image is not None or bool(spec.warm)


class SyncReply(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The response to a sync.

    - ``cancelled``: attempts to stop and then report.
    - ``lost``: attempts that the session no longer holds. Stop them without reporting.
    - ``recalled``: jobs whose queue or function was paused. Release those that have not started.
    - ``drain``: finish the running jobs and claim no more.
    - ``secrets``: secrets granted to the claimed jobs. A secret that is missing here has been deleted.
    - ``unsized``: limits for claimed jobs that declare no size. They do not reserve worker capacity.
    - ``namespace_created_at``: distinguishes the claimed jobs' namespace from a deleted one of the same name. It is 0
      for ``default``, and unless a claimed job ``leaves_state``.
    - ``extension``: the seconds by which this renewal outlasts the lease duration.
    - ``strict``: claimed or held attempts that must stop when the lease lapses, despite ``worker.offline_grace``. If it
      is None, that applies to all attempts claimed by this sync.
    """

    claimed: list[ClaimedJob] = []
    specs: dict[int, JobSpec] = {}
    cancelled: list[AttemptRef] = []
    lost: list[AttemptRef] = []
    recalled: list[AttemptRef] = []
    drain: bool = False
    secrets: GrantedSecrets = GrantedSecrets()
    unsized: UnsizedBounds = NO_BOUNDS
    namespace_created_at: WireInt = 0
    extension: float = 0.0
    strict: list[AttemptRef] | None = None
