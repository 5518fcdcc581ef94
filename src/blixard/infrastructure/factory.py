"""The production factory, which connects the stores, backends and workers of one data directory."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import cache, partial
from pathlib import Path

from blixard.core.services.clock import SystemClock
from blixard.core.storage.database import Database
from blixard.core.storage.files.blobs import BlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogStore
from blixard.core.storage.sealing import KeySource
from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation, WorkerType
from blixard.errors import NotSupportedHere, VmUnavailable
from blixard.infrastructure import backends, stores, vms, workers
lazy from blixard.config.settings import Settings
lazy from blixard.core.services.cluster import ClusterService
lazy from blixard.core.services.control_plane import ControlPlane, build_control_plane
lazy from blixard.core.services.guards.blob_location import check_url_not_missing
lazy from blixard.core.services.guards.guarded_clock import GuardedClock
lazy from blixard.domain.worker import AppOptions
lazy from blixard.execution.backends.contract import BackendSettings, ExecutionBackend
lazy from blixard.execution.images.contract import ImageProvider
lazy from blixard.execution.vm.backend import MicroVmBackend
lazy from blixard.execution.vm.manager import VmManager
lazy from blixard.execution.vm.service import VmService
lazy from blixard.execution.worker.gateways.gateway import WorkerGateway
lazy from blixard.execution.worker.home import WorkerHome
lazy from blixard.execution.worker.processes.program_config import WorkerProgramConfig
lazy from blixard.execution.worker.session import SessionCompanion
lazy from blixard.execution.worker.worker import Worker
lazy from blixard.sandboxes.fleet.worker import open_sandbox_worker
lazy from blixard.system.locks import FileLock

logger = logging.getLogger(__name__)


class ProductionInfrastructureFactory:
    """Creates the production components for a data directory.

    The database is SQLite, or the replicated store if the directory belongs to a cluster node.

    ``serves`` marks the server that owns the directory; no other process may open a node's store. For ``is_brief``
    and ``reads_full_disk``, see ``SqliteDatabase``. ``is_client`` marks a process that runs no jobs itself, and so can
    do without the server's ``storage.blob_url``.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        serves: bool = False,
        is_client: bool = False,
        is_brief: bool = False,
        reads_full_disk: bool = False,
    ) -> None:
        self.settings = settings
        self._serves = serves
        self._is_client = is_client
        self._is_brief = is_brief
        self._reads_full_disk = reads_full_disk

    @property
    def data_dir(self) -> Path:
        return self.settings.storage.data_dir

    def create_clock(self) -> Clock:
        return SystemClock()

    def create_database(self) -> Database:
        return stores.create_database(
            self.settings, serves=self._serves, is_brief=self._is_brief, reads_full_disk=self._reads_full_disk
        )

    def create_blob_store(self) -> BlobStore:
        return stores.open_store_blobs(self.data_dir, self.settings.storage.blob_url)

    def create_log_store(self) -> LogStore:
        return LocalLogStore(self.data_dir / "logs")

    def create_key_source(self) -> KeySource:
        return stores.create_key_source(self.settings)

    def create_control_plane(self) -> ControlPlane:
        if not self._is_client:
            check_url_not_missing(self.data_dir, self.settings.storage.blob_url)
        config = stores.control_plane_config(self.settings)
        database, clock = self.create_database(), self.create_clock()
        if self.settings.maintenance.time_guard:
            clock = GuardedClock(clock)
        cluster = self._create_cluster_service(database, clock)
        replication = stores.create_replication(self.settings, database)
        logs = replication.logs if replication else self.create_log_store()
        blobs = replication.blobs if replication and replication.blobs else self.create_blob_store()
        return build_control_plane(database, blobs, logs, config, clock, cluster, replication)

    def _create_cluster_service(self, database: Database, clock: Clock) -> ClusterService:
        return stores.create_cluster_service(self.settings, database, clock)

    def create_backends(self, worker_type: WorkerType, settings: BackendSettings) -> dict[Isolation, ExecutionBackend]:
        if worker_type is WorkerType.WASM:
            return backends.create_wasm_backends(settings)
        if worker_type is WorkerType.PROCESS:
            return backends.create_process_backends(settings)
        return backends.create_vm_backends(self.settings, settings, self.create_vm_service)

    def create_sandbox_backend(self, scratch: Path, lock: FileLock) -> ExecutionBackend:
        return backends.create_sandbox_backend(self.settings, scratch, lock)

    def create_images(self, home: WorkerHome, get_vms: Callable[[], VmService] | None = None) -> ImageProvider:
        return backends.create_images(self.settings, home, get_vms or self.create_vm_service)

    def missing_for_vms(self) -> str:
        return vms.find_missing_for_vms(self.settings)

    def list_compatible_vm_hosts(self) -> list[str]:
        """Describe the hosts whose saved memory this one can use, or none if it cannot run VMs. Boots no VM."""
        try:
            return [] if self.missing_for_vms() else vms.create_hypervisor(self.settings).list_compatible_hosts()
        except NotSupportedHere, OSError:
            return []

    def create_vm_settings(self, home: WorkerHome) -> BackendSettings:
        return backends.vm_backend_settings(self.settings, backends.backend_settings(self.settings, home, None))

    def _settings_for_own_vms(self, directory: Path) -> BackendSettings:
        """Return the settings for what a VM manager in this directory runs without a worker."""
        return backends.vm_backend_settings(self.settings, BackendSettings(scratch=directory / "scratch"))

    def create_vm_manager(self, *, pool: int | None = None) -> VmManager:
        if reason := self.missing_for_vms():
            raise VmUnavailable(hint=reason)
        warming = self._settings_for_own_vms(vms.vm_manager_config(self.settings).directory)
        return vms.create_vm_manager(self.settings, warming, self.create_clock(), pool)

    def create_vm_service(self, borrowed: VmManager | None = None, *, pool: int | None = None) -> VmService:
        """See ``InfrastructureFactory``. The caller stops a ``borrowed`` manager."""
        try:
            manager = borrowed or self.create_vm_manager(pool=pool)
        except VmUnavailable as error:
            logger.warning("%s: %s", error.message, error.hint)
            return VmService.unavailable(error.hint or "")
        settings = self._settings_for_own_vms(manager.config.directory)
        return VmService(manager, partial(MicroVmBackend, settings), is_borrowed=borrowed is not None)

    def create_home(self, *, is_local: bool) -> WorkerHome:
        return WorkerHome.create(self.data_dir / "scratch", self.data_dir / "sessions" if is_local else None)

    def create_worker(
        self,
        gateway: WorkerGateway,
        home: WorkerHome,
        *,
        worker_types: Sequence[WorkerType] = (),
        submitter: str | None = None,
        vm_manager: VmManager | None = None,
    ) -> Worker:
        # An embedded client's jobs finish soon, so a pool of spare VMs would cost more than it saves.
        get_vms = cache(partial(self.create_vm_service, vm_manager, pool=None if submitter is None else 0))
        return workers.create_worker(
            self,
            self.settings,
            gateway,
            home,
            worker_types=worker_types,
            submitter=submitter,
            get_vms=get_vms,
            has_vm_manager=vm_manager is not None,
        )

    def create_app_worker(self, gateway: WorkerGateway, home: WorkerHome, app: AppOptions) -> Worker:
        return workers.create_app_worker(self, self.settings, gateway, home, app)

    def open_sandbox_worker(self, config: WorkerProgramConfig) -> AbstractAsyncContextManager[SessionCompanion]:
        return open_sandbox_worker(self, config)
