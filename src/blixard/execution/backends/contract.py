"""The contract between a worker and the backends that run its jobs.

Every backend must pass the tests in tests/conformance/backends.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Literal, Protocol, runtime_checkable

import msgspec

from blixard.domain.artifact import Artifact
from blixard.domain.grants import InputFile
from blixard.domain.job_io.job_call import JobCall, JobReply
from blixard.domain.lease import AttemptRef, GrantedKey
from blixard.domain.outcome import Outcome
from blixard.domain.payload import Runtime
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
from blixard.domain.rules.run_age import RunAge
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError
from blixard.execution.backends.sandbox.plan import ImagePython
from blixard.execution.backends.slots import Slots
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks


class OutputStream(enum.StrEnum):
    STDOUT = "stdout"
    STDERR = "stderr"


class MountedImage(msgspec.Struct, frozen=True, kw_only=True):
    """The host directories and the variables of a built image."""

    files: str | None = None
    """The directory that is mounted read-only at ``IMAGE``."""
    root: str | None = None
    """The root file system of the base."""
    is_writable: bool = False
    """Whether this is a step of a build, which runs as user 0 and may change ``root``."""
    interpreter: str | None = None
    """The directory of another Python on this host, which is mounted at the same path."""
    environment: dict[str, str] = {}
    python: ImagePython | None = None
    """The Python that runs a function or script. If None, it runs in the worker's Python."""
    unmet_dependencies: tuple[str, ...] = ()
    """The build's warnings about missing or conflicting packages."""
    disks: VmDisks = NO_DISKS
    """What a VM gets instead of the directories."""


class Execution(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt to run, with all of its files available locally.

    ``blobs`` maps every digest in the spec and the inputs to a read-only local file, or to an unpacked directory for a
    bundle. ``stdin`` is a local file, or None for empty input.
    """

    ref: AttemptRef
    spec: JobSpec
    arguments: bytes = b"[]"
    inputs: tuple[InputFile, ...] = ()
    blobs: Mapping[str, Path] = {}
    stdin: Path | None = None
    keys: Mapping[str, GrantedKey] = {}
    """Proxied credentials, by name. The job can use them but cannot read them."""
    single_use: bool = False
    """Run the attempt in its own process, without reusing the plan of another attempt with the same spec."""
    outlives_processes: bool = False
    """Keep running if the kernel OOM-kills one of the job's processes.

    By default the whole job is killed, because it might wait for that process forever.
    """
    output: str | None = None
    """Unused path under ``BackendSettings.scratch`` to which the backend moves the job's output directory.

    If None, the directory is deleted. If the outcome has ``left_files`` set, the directory exists and the caller must
    delete it.
    """
    keeps_work_files: bool = False
    """Whether the new files of the working directory join ``output``. If not, the outcome names them as not kept."""
    must_wait: Callable[[], bool] | None = None
    """Backpressure: returns True while output arrives faster than it can be stored. Backends pause the job if able."""
    unsized_mb: int | None = None
    """Memory cap for a job whose spec sets no limit. It applies even if the settings allow more."""
    image: MountedImage | None = None
    unstarted_claims: int = 0
    lost: int = 0
    scheduled_for: str = ""
    headers: dict[str, str] | None = None
    checkpoint: tuple[Artifact, ...] = ()
    """The files, from ``blobs``, with which the output directory of a Python job starts."""
    checkpoint_metadata: str | None = None
    """The checkpoint's ``CheckpointMetadata`` as JSON."""
    age: RunAge = RunAge.CURRENT
    has_emitted: bool = False

    @property
    def attempt(self) -> int:
        """The attempt number that the job sees. ``ref.attempt`` also counts claims that never started."""
        return self.ref.attempt - self.unstarted_claims


def get_checkpoint_path(output: str) -> str:
    """Return where the files of a ``CallKind.CHECKPOINT`` call are. The observer removes them before it replies."""
    return f"{output}-checkpoint"


class ExecutionObserver(Protocol):
    """Receives the events of a running attempt.

    Methods are called on the event loop, never after ``execute`` has returned, and must not block.
    """

    def started(self, at: int) -> None:
        """Handle the start of the job's own code. ``at`` is in microseconds since the epoch.

        Called at most once, and not at all for jobs that finish within milliseconds.
        """

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        """Handle output from the job.

        Each stream arrives in order, and the two together never exceed the spec's ``max_output_bytes``.
        """

    def called(self, call: JobCall) -> None:
        """Handle a call from the job to its worker.

        Unless ``call.number`` is ``ONE_WAY``, the job waits for ``ExecutionBackend.reply``.
        """


class OutcomeObserver(ExecutionObserver, Protocol):
    """An observer that also receives the attempt's outcome."""

    def ended(self, outcome: Outcome) -> None:
        """Handle the outcome, after all of the attempt's processes have exited.

        Called exactly once, as the last event. Must not raise.
        """


class StopReason(enum.StrEnum):
    CANCEL = "cancel"
    """The job was cancelled: SIGTERM, then SIGKILL after the grace period. The outcome is ``cancelled``."""
    RELEASE = "release"
    """Release the job if it has not started (outcome ``released``). A running job continues."""
    KILL = "kill"
    """The lease was lost or the worker is stopping: SIGKILL. The outcome is ``lost``, or ``released`` if unstarted."""


class BackendInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The capabilities of a backend on this host.

    For each unavailable isolation level, ``missing`` explains what the host lacks and how to fix that.
    """

    name: str
    runtimes: frozenset[Runtime]
    isolations: frozenset[Isolation]
    missing: dict[Isolation, str] = {}
    notes: tuple[str, ...] = ()
    """Limits that this host does not enforce, as shown by ``blixard doctor``."""


class ExecutionBackend(Protocol):
    """Runs attempts. All methods are called on the same event loop.

    ``execute`` may be called for any number of attempts: the backend queues them and runs ``slots`` at a time, in FIFO
    order. It always returns an ``Outcome``; an exception is a bug. Once it returns, all of the job's processes, mounts,
    sockets, files and memory have been released.
    """

    def info(self) -> BackendInfo:
        """Return what this host supports. The host is probed only once. May be called before ``start``."""

    async def start(self) -> None:
        """Prepare to run jobs. Idempotent. Raises ``NotSupportedHere`` if the host supports no isolation level."""

    async def stop(self) -> None:
        """Kill all jobs (outcome ``lost``) and delete all files.

        Idempotent, and safe to call before or during ``start``.
        """

    async def execute(self, execution: Execution, observer: ExecutionObserver) -> Outcome:
        """Run one attempt and return its outcome. Cancelling this coroutine has the effect of ``StopReason.KILL``."""

    def interrupt(self, ref: AttemptRef, reason: StopReason) -> None:
        """Stop an attempt early, so that ``execute`` returns soon. Unknown and finished attempts are ignored."""

    def reply(self, ref: AttemptRef, reply: JobReply) -> None:
        """Reply to a call from a running attempt. Unknown and finished attempts are ignored."""

    def extend(self, ref: AttemptRef, seconds: float) -> int | None:
        """Extend a running attempt's timeout to at least ``seconds`` from now.

        Return the new deadline in microseconds since the epoch, or None if the attempt has no timeout or is not
        running.
        """


@runtime_checkable
class BulkBackend(ExecutionBackend, Protocol):
    """A backend for thousands of short jobs per second.

    Outcomes are reported through callbacks, because a coroutine per job would cost more than the job itself.
    """

    def submit(self, execution: Execution, observer: OutcomeObserver) -> None:
        """Submit an attempt without blocking. The observer receives the outcome, possibly before this returns."""


@runtime_checkable
class PrewarmableBackend(ExecutionBackend, Protocol):
    """A backend that can prepare for a job before it arrives."""

    def expect_job(self) -> None:
        """Make ``start`` also prepare, in the background, what the first job needs."""


@runtime_checkable
class LazyBackend(ExecutionBackend, Protocol):
    """A backend that may postpone most of its start until its first job."""

    on_start_failure: Callable[[BlixardError], None] | None
    """If set, it is called when the postponed start fails, and the waiting attempts are released instead of failing."""

    def warm_up(self) -> None:
        """Begin the postponed start in the background, unless a job has done so."""


DEFAULT_MEMORY_MB = 1024
DEFAULT_PROCESSES = 512
"""Enough for a browser with several pages."""
OLD_DEFAULT_PROCESSES = 128
"""Configuration files from releases before 0.7 may repeat this default, and rely on its growth."""
BASE_CPUS = 2
"""The number of CPUs whose threads fit within a job's limits. Libraries start threads for each CPU of the host."""
THREADS_PER_CPU = 12
RESERVED_MB_PER_CPU = 192
"""The stacks and buffers of those threads, which stay mostly unused. NumPy and SciPy each reserve 40 MiB per CPU."""
ADDRESS_SPACE_MB = 1 << 27
"""The 128 TiB that a process can address."""


class BackendSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings shared by all backends.

    ``scratch`` is the worker's private directory and is deleted with the worker. ``lock_fd`` is the worker's lock; job
    supervisors inherit it and hold it until they exit, but jobs do not. ``memory_mb`` and ``processes`` are the default
    limits for sandboxed jobs.
    """

    scratch: Path
    slots: int = 1
    shared_slots: Slots | None = None
    """Slots shared by all of the worker's backends. If None, this backend has its own ``slots``."""
    lock_fd: int | None = None
    known_host: Path | None = None
    """Directory in which this user's workers cache the host's capabilities. If None, the host is always probed."""
    private_paths: tuple[str, ...] = ()
    """Blixard's own data and credentials, which stay hidden even if a parent directory is granted."""
    waits_for_jobs: bool = False
    """Start the zygote lazily, with the first job or ``LazyBackend.warm_up``."""
    uses_proxy: bool = False
    """Connect to allowed hosts through the worker's HTTP proxy, if it has one."""
    preloaded: tuple[str, ...] = ()
    """Additional Blixard modules to preload for this backend's jobs."""
    only_commands: bool = False
    """Whether all jobs are commands, so that the zygote need not load what Python jobs use."""
    grace_seconds: float = 5.0
    memory_mb: int = DEFAULT_MEMORY_MB
    memory_counts: Literal["auto", "use", "reservations"] = "auto"
    """What a memory limit counts without a cgroup. With "auto", only the built-in default ignores reservations."""
    limits_total_memory: bool = True
    """Whether a job's memory limit applies to the sum of its processes even without a cgroup."""
    host_cpus: int = msgspec.field(default_factory=lambda: os.cpu_count() or 1)
    """All of the host's CPUs, since some libraries ignore quotas and affinity."""
    processes: int = DEFAULT_PROCESSES
    disk_mb: int = 1024
    """Limit on the combined size of a job's private directories."""
    open_files: int = 1024
    wasm_fuel: int | None = None
    wasm_cache: Path | None = None
    wasm_cache_bytes: int = 1024 * MIB
    """Maximum size of the compiled module cache."""

    @property
    def process_limit(self) -> int:
        """The number of processes and threads in a sandbox. Only the default grows with the host."""
        if self.processes not in {DEFAULT_PROCESSES, OLD_DEFAULT_PROCESSES}:
            return self.processes
        return self.processes + THREADS_PER_CPU * max(0, self.host_cpus - BASE_CPUS)

    def get_reserved_mb(self, execution: Execution) -> int:
        """Return how much a job's process may reserve beyond its memory limit, as long as it does not use it."""
        is_sized = execution.spec.requirements.memory_mb is not None
        is_default = not is_sized and self.get_memory_limit(execution) == DEFAULT_MEMORY_MB
        if self.memory_counts == "use" or (self.memory_counts == "auto" and is_default):
            return ADDRESS_SPACE_MB
        return RESERVED_MB_PER_CPU * max(0, self.host_cpus - BASE_CPUS)

    def get_grace_period(self, execution: Execution) -> float:
        """Return the seconds between SIGTERM and SIGKILL when the job is cancelled or times out."""
        return self.grace_seconds if execution.spec.grace is None else execution.spec.grace

    def get_memory_limit(self, execution: Execution) -> int:
        """Return the job's memory limit in MiB."""
        return execution.spec.requirements.memory_mb or min(self.memory_mb, execution.unsized_mb or self.memory_mb)
