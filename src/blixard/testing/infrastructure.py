"""The test counterpart of ``ProductionInfrastructureFactory``, with in-memory stores and a fake clock and backend."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from blixard.client.async_client import AsyncClient
from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.database import Database
from blixard.core.storage.files.blobs import BlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogStore
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.worker import AppOptions, WorkerOffer
from blixard.embedded.local_link import LocalLink
from blixard.errors import NotSupportedHere
from blixard.execution.backends.contract import BackendSettings, ExecutionBackend
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.execution.vm.manager import VmManager
from blixard.execution.vm.policy import RoutingRules, VmManagerConfig
from blixard.execution.vm.service import VmService
from blixard.execution.worker.assembly import assemble_worker
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.home import WorkerHome
from blixard.execution.worker.microvm import VM_ISOLATIONS
from blixard.execution.worker.options import WorkerOptions
from blixard.execution.worker.worker import Worker
from blixard.testing.clock import FakeClock
from blixard.testing.fake_backend import FakeBackend, FakeImages
from blixard.testing.fake_hypervisor import FakeHypervisor
from blixard.testing.storage import memory_blob_store, memory_database


class TestImages:
    """An image source that accepts any name and needs no files."""

    __test__ = False

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def open(self, name: str) -> GuestImage:
        return GuestImage(name=name, digest="0" * 64, directory=self._directory)


class TestInfrastructureFactory:
    """Creates fake components, which a test controls through their shared ``clock`` and ``backend``.

    ``directory`` holds job logs and workers' scratch files. ``create_control_plane`` always returns the same instance.
    """

    __test__ = False  # stops pytest from collecting this class

    def __init__(self, directory: Path, *, clock: Clock | None = None, backend: FakeBackend | None = None) -> None:
        self.clock = clock or FakeClock()
        self.backend = backend or FakeBackend(isolations=frozenset(Isolation))
        self.hypervisor = FakeHypervisor()
        self._directory = directory
        self._plane: ControlPlane | None = None

    def create_clock(self) -> Clock:
        return self.clock

    def create_database(self) -> Database:
        return memory_database()

    def create_blob_store(self) -> BlobStore:
        return memory_blob_store()

    def create_log_store(self) -> LogStore:
        return LocalLogStore(self._directory / "logs")

    def create_control_plane(self) -> ControlPlane:
        if self._plane is None:
            self._plane = build_control_plane(
                self.create_database(),
                self.create_blob_store(),
                self.create_log_store(),
                ControlPlaneConfig(),
                self.clock,
            )
        return self._plane

    def create_backends(self, worker_type: WorkerType, settings: BackendSettings) -> dict[Isolation, ExecutionBackend]:
        del settings
        levels = VM_ISOLATIONS if worker_type is WorkerType.MICROVM else (Isolation.MINIMAL, Isolation.STANDARD)
        return dict.fromkeys(levels, self.backend)

    def missing_for_vms(self) -> str:
        return ""

    def create_vm_manager(self) -> VmManager:
        """Return a manager for up to three fake VMs of 256 MB, with no warm pool."""
        config = VmManagerConfig(
            directory=self._directory / "vm", routing=RoutingRules(max_vms=3, pool=0), memory_mb=256
        )
        return VmManager(config, self.hypervisor, TestImages(self._directory), self.clock)

    def create_vm_service(self) -> VmService:
        return VmService(self.create_vm_manager(), lambda _: self.backend)

    def open_sandbox_worker(self, *_: object, **__: object) -> NoReturn:
        raise NotSupportedHere("the test infrastructure runs no persistent sandboxes")

    def create_home(self, *, is_local: bool) -> WorkerHome:
        del is_local
        return WorkerHome.create(self._directory / "scratch", None)

    def create_worker(
        self,
        gateway: WorkerGateway,
        home: WorkerHome,
        *,
        worker_types: Sequence[WorkerType] = (),
        submitter: str | None = None,
        vm_manager: VmManager | None = None,
    ) -> Worker:
        del vm_manager  # all jobs run on one backend, whatever they request
        settings = BackendSettings(scratch=home.directory)
        types = tuple(worker_types) or (WorkerType.PROCESS, WorkerType.WASM)
        offer = WorkerOffer(capabilities={}, slots=self.backend.slots, submitter=submitter)
        options = WorkerOptions(name="test", offer=offer, create_images=FakeImages)
        backends = {type_: self.create_backends(type_, settings) for type_ in types}
        return assemble_worker(gateway, home, backends, options, self.clock)

    def create_app_worker(self, gateway: WorkerGateway, home: WorkerHome, app: AppOptions) -> Worker:
        del gateway, home
        raise NotSupportedHere(f"the fake backend cannot import {app.reference}", hint="use blixard.testing.inline")

    def create_client(self) -> AsyncClient:
        """Return a client of the shared control plane, which the test opens and closes."""
        return AsyncClient(LocalLink(self.create_control_plane(), DEFAULT_NAMESPACE))
