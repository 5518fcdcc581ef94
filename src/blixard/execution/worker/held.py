"""The attempts that a worker holds, from the claim until the server acknowledges the outcome."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Protocol

import msgspec

from blixard.domain.job_io.job_call import JobCall
from blixard.domain.job_io.step_parts import StepParts
from blixard.domain.lease import AttemptRef, ClaimedJob, GrantedKey, GrantedSecrets
from blixard.domain.outcome import Outcome
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BulkBackend, ExecutionBackend, MountedImage, OutputStream, StopReason
from blixard.execution.backends.masking import Masker
from blixard.execution.worker.durations import JobDurations
from blixard.execution.worker.stream_buffer import StreamBuffer

_NO_SECRETS: Mapping[str, str] = MappingProxyType({})


class AttemptPhase(enum.Enum):
    WAITING = enum.auto()
    """Waiting for free CPUs, memory or resources on this worker."""
    PREPARING = enum.auto()
    """Fetching blobs."""
    EXECUTING = enum.auto()
    """Queued or running in the backend."""
    ENDED = enum.auto()
    """Finished, although its output, result or report may still be uploading."""


class AttemptListener(Protocol):
    async def confirm_start(self, held: HeldAttempt) -> None: ...
    def on_attempt_started(self, held: HeldAttempt, at: int) -> None: ...
    def on_attempt_stalled(self, held: HeldAttempt, *, is_stalled: bool) -> None: ...
    def on_attempt_output(self, held: HeldAttempt, at: int, stream: OutputStream, data: bytes) -> None: ...
    def on_attempt_call(self, held: HeldAttempt, call: JobCall) -> None: ...
    def on_attempt_finished(self, held: HeldAttempt, outcome: Outcome) -> None: ...


class ResolvedSpec(msgspec.Struct, frozen=True):
    """A job spec with its backend, shared by all attempts. ``digests`` are its blobs, including the bundle."""

    spec: JobSpec
    backend: ExecutionBackend | None
    bulk: BulkBackend | None
    """The same backend, if it accepts attempts without a coroutine for each, and these need no preparation."""
    digests: tuple[str, ...]
    bundle: str | None
    is_sized: bool
    bound: JobSpec
    """The effective spec, with its default environment and any resource bounds that a quota imposes."""
    unsized_mb: int | None = None
    """Passed on as ``Execution.unsized_mb``."""
    namespace_created_at: int = 0
    secrets: tuple[str, ...] = ()
    """The secrets of the job and of its image's build."""
    keys: tuple[str, ...] = ()
    """Proxied credentials, which jobs use but cannot read."""
    retry_depends_on_error: bool = False
    """Whether its retry policy depends on the error."""
    durations: JobDurations = msgspec.field(default_factory=JobDurations)
    latest_secrets: list[tuple[dict[str, str], JobSpec]] = msgspec.field(default_factory=list)
    """The latest secret values and the spec that includes them, cached so that warm jobs share one spec object."""

    def with_secrets(self, secrets: dict[str, str]) -> JobSpec:
        """Return the spec with these secrets in its environment."""
        if not secrets:
            return self.bound
        if not self.latest_secrets or self.latest_secrets[0][0] != secrets:
            spec = msgspec.structs.replace(self.bound, environment={**self.bound.environment, **secrets})
            self.latest_secrets[:] = [(secrets, spec)]
        return self.latest_secrets[0][1]


class HeldAttempt:
    """An attempt held by this worker. It doubles as its own execution observer, which saves an object per job."""

    __slots__ = (
        "blobs",
        "build_secrets",
        "calls",
        "claim",
        "deadline_expired",
        "digests",
        "expected",
        "has_output",
        "image",
        "is_cancelled",
        "is_strict",
        "keys",
        "listener",
        "lost",
        "masker",
        "output_path",
        "phase",
        "ref",
        "resolved",
        "secrets",
        "started_at",
        "step_parts",
        "stop_reason",
        "stream",
        "transfer",
        "waits_for_space",
        "warnings",
    )

    def __init__(self, claim: ClaimedJob, resolved: ResolvedSpec, listener: AttemptListener) -> None:
        self.ref: AttemptRef = claim.ref
        self.claim = claim
        self.resolved = resolved
        self.listener = listener
        self.phase = AttemptPhase.WAITING
        self.lost = False
        """Whether the lease is lost, in which case the attempt is killed and nothing is reported."""
        self.is_strict = True
        """Whether it must stop when its lease lapses, even with ``worker.offline_grace``."""
        self.started_at: float | None = None
        """Event loop time at which the start was reported. Stays None for very short attempts."""
        self.expected = 0.0
        """Estimated duration in seconds."""
        self.has_output = False
        self.is_cancelled = False
        self.waits_for_space = False
        """Whether its log already says that an upload waits for disk space."""
        self.deadline_expired = False
        """Whether the job's total timeout has expired."""
        self.stop_reason: StopReason | None = None
        """Why the attempt was stopped before it started."""
        self.transfer: asyncio.Task[object] | None = None
        """The task that fetches its blobs or uploads its output and result."""
        self.calls: dict[asyncio.Task[None], JobCall] | None = None
        """The job's calls that are still in flight."""
        self.step_parts: StepParts | None = None
        self.stream: StreamBuffer | None = None
        self.warnings = 0
        """The number of invalid calls from the job, used to cap the warnings logged."""
        self.secrets: dict[str, str] = {}
        self.build_secrets: Mapping[str, str] = _NO_SECRETS
        """The secrets of its image's build, which the job never sees."""
        self.image: MountedImage | None = None
        self.keys: dict[str, GrantedKey] = {}
        self.masker: Masker | None = None
        """Redacts the attempt's secrets, if it has any."""
        self.output_path = ""
        """Path of the attempt's output directory."""
        self.blobs: dict[str, Path] = {}
        """Local paths of the attempt's blobs, by digest."""
        self.digests: tuple[str, ...] = resolved.digests
        if claim.inputs or claim.arguments_blob:
            self.digests += (*(i.key for i in claim.inputs), *filter(None, [claim.arguments_blob]))
        if claim.checkpoint:
            self.digests += tuple({file.digest for file in claim.checkpoint} - set(self.digests))
        if claim.results:
            self.digests += tuple({item.blob for item in claim.results if item.blob is not None} - set(self.digests))

    def started(self, at: int) -> None:
        self.listener.on_attempt_started(self, at)

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        self.has_output = True
        if self.masker is not None:
            data = self.masker.feed(stream, data)
        if data:
            self.listener.on_attempt_output(self, at, stream, data)

    def assign_secrets(self, granted: GrantedSecrets) -> None:
        """Select this attempt's secrets and credentials from a sync reply, and mask them in its output and errors."""
        self.secrets = {name: granted.values[name] for name in self.resolved.spec.secrets if name in granted.values}
        self.keys = {name: granted.keys[name] for name in self.resolved.keys if name in granted.keys}
        if (image := self.resolved.spec.image) is not None:
            self.build_secrets = {name: granted.values[name] for name in image.secrets if name in granted.values}
        self.masker = Masker([*self.secrets.values(), *(key.secret for key in self.keys.values())])

    def find_missing_secret(self) -> str | None:
        """Return the name of a required secret or credential that was not granted, if any."""
        granted = {*self.secrets, *self.build_secrets, *self.keys}
        return next((name for name in (*self.resolved.secrets, *self.resolved.keys) if name not in granted), None)

    def called(self, call: JobCall) -> None:
        self.listener.on_attempt_call(self, call)

    def read_blob(self, digest: str) -> bytes:
        return self.blobs[digest].read_bytes()

    def ended(self, outcome: Outcome) -> None:
        self.listener.on_attempt_finished(self, outcome)
