"""Creates the database, the stores of blobs and logs, and the parts of the control plane."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from blixard.core.cluster.identity import load_identity, store_settings
from blixard.core.cluster.store_lookup import check_store_id, refuse_stopped_node
from blixard.core.storage.database import Database
from blixard.core.storage.files.blobs import BlobStore, LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.recovery.adoption import adopt_copy
from blixard.core.storage.sealing import KEY_FILE, KeySource
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.core.storage.sqlite.existing import check_not_backup
from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
from blixard.errors import StoreUnavailable
lazy from blixard.config.recorded import list_unset_retentions
lazy from blixard.config.settings import Settings
lazy from blixard.core.cluster.peers import NodePeers
lazy from blixard.core.cluster.service import NodeClusterService
lazy from blixard.core.services.cluster import ClusterService
lazy from blixard.core.services.control_plane import ControlPlaneConfig
lazy from blixard.core.services.maintenance.config import MaintenanceConfig, PromoterConfig, PrunerConfig
lazy from blixard.core.services.replication import PeerService, Replication
lazy from blixard.core.storage.files.object_blobs import open_object_store
lazy from blixard.core.storage.hiqlite.availability import require_binding
lazy from blixard.core.storage.hiqlite.database import HiqliteDatabase
lazy from blixard.core.storage.hiqlite.settings import NodeSettings
lazy from blixard.core.storage.replication.blobs import ReplicatedBlobStore
lazy from blixard.core.storage.replication.logs import ReplicatedLogStore
lazy from blixard.core.storage.replication.peers import Replicas
lazy from blixard.sandboxes.fleet.router import SandboxRouter


def create_database(settings: Settings, *, serves: bool, is_brief: bool, reads_full_disk: bool) -> Database:
    """Return the database.

    Raises ``StoreUnavailable`` if the directory belongs to a cluster node and this process is not its server, and
    ``ConfigError`` if the node's identity file is corrupt or ``storage.id`` names another store.
    """
    data_dir = settings.storage.data_dir
    check_store_id(data_dir, settings.storage.id)
    identity = load_identity(data_dir)
    if identity is None and settings.cluster.peers:
        raise StoreUnavailable(
            f"cluster.peers is set, but {data_dir} has not joined the cluster yet",
            hint="the log of `blixard serve` shows what it is waiting for",
        )
    if identity is None:
        path = data_dir / "blixard.db"
        if not serves:  # A recovery script may move a backup into place and start a server.
            check_not_backup(path)
        return SqliteDatabase(
            path,
            is_long_lived=serves,
            is_brief=is_brief,
            reads_full_disk=reads_full_disk,
            on_copy=partial(adopt_copy, logs=data_dir / "logs"),
        )
    if not serves:
        refuse_stopped_node(identity, data_dir)
    return open_node(store_settings(identity, data_dir).with_heartbeat(settings.cluster.heartbeat))


def open_node(settings: NodeSettings) -> Database:
    """Return a cluster node's database. Raises ``NotSupportedHere`` if the native package is not installed."""
    require_binding()

    return HiqliteDatabase(settings)


def open_store_blobs(data_dir: Path, url: str) -> BlobStore:
    """Return the blobs of a data directory whose ``storage.blob_url`` is ``url``. Raises ``ConfigError``."""
    return open_blob_store(url or data_dir / "blobs", data_dir=data_dir)


def open_blob_store(location: Path | str, *, data_dir: Path | None = None) -> BlobStore:
    """Return the blob store for a local directory or a URL such as ``s3://bucket/prefix``. Raises ``ConfigError``.

    obstore reads the credentials for a URL from environment variables such as ``AWS_ACCESS_KEY_ID``.
    """
    if isinstance(location, Path) or "://" not in location:
        return LocalBlobStore(Path(location))

    store = open_object_store(location, data_dir)  # TMPDIR is often in memory.
    store.unmoved = None if data_dir is None else LocalBlobStore(data_dir / "blobs")
    return store


def create_key_source(settings: Settings) -> KeySource:
    """Return the source of the keys that encrypt secrets. No key is read or created yet."""
    secrets = settings.secrets
    path = secrets.key_file or settings.storage.data_dir / KEY_FILE
    return KeySource(path, text=secrets.key, may_create=secrets.key_file is None)


def control_plane_config(settings: Settings) -> ControlPlaneConfig:
    maintenance = settings.maintenance
    return ControlPlaneConfig(
        data_dir=settings.storage.data_dir,
        keys=create_key_source(settings),
        minimum_isolation=Isolation(settings.sandbox.minimum_isolation),
        unsized_mb=settings.sandbox.memory // MIB,
        make_sandboxes=lambda plane: SandboxRouter(plane, settings),
        allow_private_webhooks=settings.webhooks.allow_private,
        disk_reserve=settings.storage.reserve,
        lease_seconds=settings.leases.duration,
        is_lease_explicit=settings.leases.is_explicit("duration"),
        owner_groups=settings.login.owners,
        audit_retention=settings.storage.audit_retention,
        unset_retentions=list_unset_retentions(settings),
        audit_file=settings.log.audit_file,
        maintenance=MaintenanceConfig(interval=maintenance.interval, prune_interval=maintenance.prune_interval),
        promoter=PromoterConfig(step=maintenance.batch),
        pruner=PrunerConfig(
            completed_retention=settings.storage.completed_retention,
            failed_retention=settings.storage.failed_retention,
            events_retention=settings.storage.events_retention,
            step=maintenance.batch,
        ),
    )


def create_replication(settings: Settings, database: Database) -> Replication | None:
    """Return the blob and log replication of a cluster node, or None outside a cluster."""
    data_dir = settings.storage.data_dir
    identity = load_identity(data_dir)
    if identity is None:
        return None

    assert isinstance(database, HiqliteDatabase)
    peers = NodePeers(identity, data_dir, database)
    replicas = Replicas(peers.others, peers.close)
    logs = ReplicatedLogStore(LocalLogStore(data_dir / "logs"), replicas)
    local = None if settings.storage.blob_url else LocalBlobStore(data_dir / "blobs")
    logs.local.stall_guard.is_left_behind = database.check_left_behind
    if local is not None:
        local.stall_guard.is_left_behind = database.check_left_behind
    return Replication(
        service=PeerService(local, logs),
        token=peers.token,
        replicas=replicas,
        blobs=None if local is None else ReplicatedBlobStore(local, replicas),
        logs=logs,
        find_leader=peers.find_leader,
    )


def create_cluster_service(settings: Settings, database: Database, clock: Clock) -> ClusterService:
    data_dir = settings.storage.data_dir
    identity = load_identity(data_dir)
    if identity is None:
        return ClusterService(data_dir)

    assert isinstance(database, HiqliteDatabase)
    is_unattended = bool(settings.cluster.peers)
    return NodeClusterService(identity, data_dir, database, clock, is_unattended=is_unattended)
