"""Assembles a sandbox host with its backend and images, for a data directory or for a worker."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Protocol, TypeVar

from blixard.config.settings import Settings
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.contract import BackendSettings, ExecutionBackend
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.images.contract import ImageProvider
from blixard.execution.worker.home import WorkerHome
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.fleet.store import HostStore
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.images import SandboxImages
from blixard.system.locks import FileLock
lazy from blixard.execution.vm.service import VmService
lazy from blixard.sandboxes.vm.machines import SandboxMachines

H = TypeVar("H", bound=SandboxHost)
SCRATCH = "scratch"


class HostFactory(Protocol):
    """The part of ``ProductionInfrastructureFactory`` that a host needs."""

    settings: Settings

    def create_sandbox_backend(self, scratch: Path, lock: FileLock) -> ExecutionBackend: ...
    def create_images(self, home: WorkerHome, get_vms: Callable[[], VmService]) -> ImageProvider: ...

    def create_vm_service(self, *, pool: int | None = None) -> VmService: ...

    def create_vm_settings(self, home: WorkerHome) -> BackendSettings: ...

    def list_compatible_vm_hosts(self) -> list[str]: ...


@contextlib.asynccontextmanager
async def open_host(
    factory: HostFactory, kind: type[H], records: WorkingCopies, lock: FileLock, job_store: HostStore
) -> AsyncIterator[H]:
    """Yield a host for the directory that ``lock`` protects. The caller must stop it before leaving the block."""
    settings, scratch = factory.settings, lock.path.with_name(SCRATCH)
    remove_tree(str(scratch))
    scratch.mkdir(mode=0o700)
    backend = factory.create_sandbox_backend(scratch, lock)
    home, get_vms = WorkerHome(lock, scratch, None), functools.cache(lambda: factory.create_vm_service(pool=0))
    images = SandboxImages(lambda: factory.create_images(home, get_vms), job_store)

    @functools.cache
    def get_machines() -> SandboxMachines:
        return SandboxMachines(get_vms(), factory.create_vm_settings(home), job_store)

    await backend.start()
    storing = asyncio.create_task(job_store.run(), name="store events")
    try:
        disk, awake = settings.sandbox.disk // MIB * MIB, settings.sandbox.max_awake
        host = kind(records, backend, scratch, disk, job_store, settings.worker.labels, awake, images=images)
        host.get_machines = get_machines
        yield host
    finally:
        storing.cancel()
        await asyncio.gather(storing, return_exceptions=True)
        await images.close()
        if get_machines.cache_info().currsize:
            await get_machines().close()
        await job_store.close()
        await backend.stop()
        remove_tree(str(scratch))
