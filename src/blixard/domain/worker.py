"""Workers, which claim and run jobs, and their sessions."""

from __future__ import annotations

import enum

import msgspec

from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.rules.limits import WireInt
from blixard.domain.values.json_view import JsonView

LIFESPAN_EXIT_SECONDS = 10.0
"""Time for an idle process of an installed app to exit its lifespan and run its exit handlers."""
APP_LABEL = "blixard-installed"
"""Label that names the installed app of a worker or a placement class."""
ROTATION_LABEL = "blixard-rotate-queues"
"""Label of a worker whose queues take turns, one claim each."""
DATABASES_LABEL = "blixard-databases"
"""Label of a Django project's worker: the time of Blixard's first migration in each database that has had it."""
DATABASE_NAMES_LABEL = "blixard-database-names"
"""Label with the name of each of those databases, or its inode in SQLite. It tells a copy from its original."""
DIRECTORY_LABEL = "blixard-directory"
"""Label with the directory of that project, for messages."""


class SessionState(enum.StrEnum):
    ONLINE = "online"
    DRAINING = "draining"
    """Finishing its jobs and claiming no new ones."""
    DEAD = "dead"
    """Its leases were revoked, and its reports are rejected."""
    CLOSED = "closed"
    """Deregistered cleanly."""


class WorkerOffer(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a worker can run. ``capabilities`` maps each worker type to the isolation levels that the host supports."""

    capabilities: dict[WorkerType, tuple[Isolation, ...]]
    queues: tuple[str, ...] = ()
    """The queues to serve. Empty means all queues."""
    labels: dict[str, str] = {}
    cpus: float = 1.0
    memory_mb: WireInt = 1024
    slots: WireInt = 1
    """Maximum number of concurrent jobs."""
    resources: dict[str, WireInt] = {}
    """Custom resources, such as ``gpu``, and the amount of each that running jobs may hold."""
    submitter: str | None = None
    """For an embedded worker, its process. The worker runs only jobs that this process submitted or waits for."""

    @property
    def app(self) -> str | None:
        """The installed app whose jobs the worker runs, to the exclusion of all others."""
        return self.labels.get(APP_LABEL)


class AppOptions(msgspec.Struct, frozen=True):
    """How a worker runs the installed app ``reference`` (``module:name``). The numbers of jobs are per process."""

    reference: str
    processes: int = 0
    """Zero selects one per CPU."""
    concurrency: int = 1
    max_jobs: int | None = None
    reload: bool = False


class Registration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A worker's registration.

    ``host`` is the kernel's boot id, so that locks and PIDs from another host or boot are never trusted.
    """

    name: str
    offer: WorkerOffer
    host: str = ""
    pid: WireInt = 0
    interpreter: str = ""
    """The Python version and environment, so that users can tell which packages are available to jobs."""
    session: str | None = None
    """The session id. The worker chooses it, which makes registration idempotent."""


class WorkerSession(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a worker process.

    ``renewals`` increases only while the worker is alive. Timestamps are in microseconds since the epoch.
    """

    id: str
    name: str
    offer: WorkerOffer
    state: SessionState
    host: str
    pid: int
    interpreter: str
    registered_at: int
    seen_at: int
    renewals: int
    cordoned_at: int | None = None
    """When the worker was cordoned. It stays registered but claims no new jobs."""
    leased: int = 0
    """Number of leases currently held, counted from the jobs."""
    problem: str = ""
    """The fault of its host that keeps the worker from claiming jobs. Like ``leased``, only listings fill it in."""

    @property
    def is_available(self) -> bool:
        """Whether the worker takes new jobs."""
        return self.state is SessionState.ONLINE and self.cordoned_at is None and not self.problem


class RunStart(msgspec.Struct, frozen=True):
    """A sandbox's row has gained a job. Only a hidden one, which has ``hidden_spec``, is stored with the row."""

    job: str
    session: str
    hidden_spec: str | None
    at: int


class RunEnd(msgspec.Struct, frozen=True):
    """A sandbox's row has dropped a job. ``namespace`` is None for a hidden one."""

    job: str
    namespace: str | None
    is_lost: bool
    at: int
