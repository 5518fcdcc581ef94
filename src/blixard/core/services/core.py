"""Stores and base services that the other services share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from blixard.core.services.changes import ChangeNotifier
from blixard.core.services.cluster import ClusterService
from blixard.core.services.disk_space import DEFAULT_RESERVE, DiskSpaceService
from blixard.core.services.dispatch.limits import LimitService
from blixard.core.services.dispatch.placement import PlacementService
from blixard.core.services.guards.alerts import GuardAlerts
from blixard.core.services.guards.hold import StoreHold
from blixard.core.services.guards.linked import LinkedDirectories
from blixard.core.services.jobs.dependency_resolver import DependencyResolver
from blixard.core.services.jobs.waiters import Waiters
from blixard.core.services.maintenance.config import (
    DAY,
    MaintenanceConfig,
    PromoterConfig,
    PrunerConfig,
    SchedulerConfig,
)
from blixard.core.services.retention import Periods, RetentionPeriods
from blixard.core.services.sandboxes import NoSandboxes, SandboxService
from blixard.core.services.waiting.subscriptions import Subscriptions
from blixard.core.storage.database import Database
from blixard.core.storage.files.blobs import BlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogStore
from blixard.core.storage.repositories.all import STATEMENTS, Repositories
from blixard.core.storage.sealing import KeySource
from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation
lazy from blixard.core.services.dispatch.shared_hosts import SharedHostPolicy
lazy from blixard.core.services.jobs.blob_access import BlobAccess
lazy from blixard.core.services.replication import Replication


class ControlPlaneConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Control plane settings.

    If ``data_dir`` is None, the store is in memory and there are no lock files of other processes to check.
    """

    data_dir: Path | None = None
    keys: KeySource | None = None
    """Source of the encryption keys for secrets. Defaults to the key file in ``data_dir``."""
    disk_reserve: int = DEFAULT_RESERVE
    """Free bytes on the disk of ``data_dir`` that new jobs must leave."""
    lease_seconds: float = 10.0
    is_lease_explicit: bool = False
    minimum_isolation: Isolation = Isolation.MINIMAL
    unsized_mb: int = 1024
    """Memory assumed for a job that requests none."""
    maintenance: MaintenanceConfig = MaintenanceConfig()
    promoter: PromoterConfig = PromoterConfig()
    pruner: PrunerConfig = PrunerConfig()
    scheduler: SchedulerConfig = SchedulerConfig()
    allow_private_webhooks: bool = False
    owner_groups: tuple[str, ...] = ()
    """Identity provider groups whose members are owners of the server."""
    audit_retention: float = 365 * DAY
    """Retention of audit log entries, in seconds."""
    unset_retentions: dict[str, float] = {}
    """The minimums of the retention periods that the user has not set. The store's record replaces them."""
    audit_file: Path | None = None
    """File that receives a copy of the audit log."""
    make_sandboxes: Callable[[Any], SandboxService] = NoSandboxes  # Importing ControlPlane would be circular.
    """Factory for the persistent sandbox service, called with the control plane on first use."""

    @property
    def periods(self) -> Periods:
        """The configured retention periods. ``Core.retention`` has those that apply."""
        return {
            "completed_retention": self.pruner.completed_retention,
            "failed_retention": self.pruner.failed_retention,
            "events_retention": self.pruner.events_retention,
            "audit_retention": self.audit_retention,  # It also applies to ended tokens.
        }


class Core(msgspec.Struct, frozen=True):
    """Stores and services that other services are built on."""

    database: Database
    repositories: Repositories
    blobs: BlobStore
    logs: LogStore
    config: ControlPlaneConfig
    clock: Clock
    cluster: ClusterService
    replication: Replication | None
    changes: ChangeNotifier
    subscriptions: Subscriptions
    disk: DiskSpaceService
    placement: PlacementService
    limits: LimitService
    dependency_resolver: DependencyResolver
    retention: RetentionPeriods
    hold: StoreHold
    guard_alerts: GuardAlerts
    linked_directories: LinkedDirectories
    waiters: Waiters

    # These two services are imported lazily, because short CLI commands do not need them.

    @property
    def blob_access(self) -> BlobAccess:
        return BlobAccess(self.repositories, self.blobs, self.clock)

    @property
    def shared_hosts(self) -> SharedHostPolicy:
        return _make_shared_hosts(self.repositories)

    def get_path(self, name: str) -> Path | None:
        """Return the path of a file in the data directory, or None if there is no data directory."""
        return None if self.config.data_dir is None else self.config.data_dir / name


def _make_shared_hosts(repositories: Repositories) -> SharedHostPolicy:
    return SharedHostPolicy(repositories)


def preload_statements() -> None:
    """Preload all SQL files before a fork, so that parent and child both have them."""
    len(STATEMENTS)


def make_core(
    database: Database,
    blobs: BlobStore,
    logs: LogStore,
    config: ControlPlaneConfig,
    clock: Clock,
    cluster: ClusterService,
    replication: Replication | None,
) -> Core:
    """Create the stores and base services. Nothing is opened yet."""
    repositories = Repositories(database)
    placement = PlacementService(repositories.placement, clock, partial(_make_shared_hosts, repositories))
    guard_alerts = GuardAlerts()
    linked = LinkedDirectories(config.data_dir, cluster, guard_alerts)
    local_logs = replication.logs.local if replication else logs
    if isinstance(local_logs, LocalLogStore):
        local_logs.may_delete = partial(linked.may_delete, "logs")
    changes = ChangeNotifier(database)
    retention = RetentionPeriods(repositories.store_facts, config.periods, config.unset_retentions, config.data_dir)
    return Core(
        database=database,
        repositories=repositories,
        blobs=blobs,
        logs=logs,
        config=config,
        clock=clock,
        cluster=cluster,
        replication=replication,
        changes=changes,
        subscriptions=Subscriptions(repositories.events, changes),
        disk=DiskSpaceService(database, cluster, config.data_dir, config.disk_reserve),
        retention=retention,
        hold=StoreHold(repositories.store_facts, guard_alerts, clock, retention),
        placement=placement,
        limits=LimitService(repositories.limits, repositories.jobs, placement, clock, config.unsized_mb),
        dependency_resolver=DependencyResolver(repositories.dependencies, clock),
        guard_alerts=guard_alerts,
        linked_directories=linked,
        waiters=Waiters(),
    )
