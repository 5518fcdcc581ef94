"""The interface that the production factory and the one for tests implement."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from blixard.core.storage.database import Database
from blixard.core.storage.files.blobs import BlobStore
from blixard.core.storage.files.logs import LogStore
from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation, WorkerType
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.domain.worker import AppOptions
lazy from blixard.execution.backends.contract import BackendSettings, ExecutionBackend
lazy from blixard.execution.vm.manager import VmManager
lazy from blixard.execution.vm.service import VmService
lazy from blixard.execution.worker.gateways.gateway import WorkerGateway
lazy from blixard.execution.worker.home import WorkerHome
lazy from blixard.execution.worker.processes.program_config import WorkerProgramConfig
lazy from blixard.execution.worker.session import SessionCompanion
lazy from blixard.execution.worker.worker import Worker


class InfrastructureFactory(Protocol):
    """Creates infrastructure components without opening or starting them. No other code constructs them."""

    def create_clock(self) -> Clock: ...
    def create_database(self) -> Database: ...
    def create_blob_store(self) -> BlobStore: ...
    def create_log_store(self) -> LogStore: ...
    def create_control_plane(self) -> ControlPlane: ...

    def create_backends(self, worker_type: WorkerType, settings: BackendSettings) -> dict[Isolation, ExecutionBackend]:
        """Return this worker type's backend for each isolation level that it supports."""

    def missing_for_vms(self) -> str:
        """Return why this host cannot run VMs and how to fix it, or an empty string if it can. Does not boot a VM."""

    def create_vm_manager(self) -> VmManager:
        """Return a VM manager. Raises ``VmUnavailable`` if VMs are unsupported or disabled."""

    def create_vm_service(self) -> VmService:
        """Return a service backed by a new VM manager, or a stand-in that reports why VMs are unavailable."""

    def open_sandbox_worker(self, config: WorkerProgramConfig) -> AbstractAsyncContextManager[SessionCompanion]:
        """Open the part of a worker that runs persistent sandboxes."""

    def create_home(self, *, is_local: bool) -> WorkerHome:
        """Create a worker process's private directory and lock.

        ``is_local`` means that the worker's control plane uses this data directory.
        """

    def create_worker(
        self,
        gateway: WorkerGateway,
        home: WorkerHome,
        *,
        worker_types: Sequence[WorkerType] = (),
        submitter: str | None = None,
        vm_manager: VmManager | None = None,
    ) -> Worker:
        """Return a ``ProcessWorker``, ``WasmWorker`` or ``MicroVmWorker``, or one worker that combines several types.

        ``worker_types`` defaults to the configured types, or else to all that this host supports. If ``vm_manager`` is
        passed, the caller starts and stops it; otherwise the worker creates its own.

        Raises ``NotSupportedHere`` if the host cannot run a requested type at any isolation level.
        """

    def create_app_worker(self, gateway: WorkerGateway, home: WorkerHome, app: AppOptions) -> Worker:
        """Return the worker of an installed app."""
