"""Assembles a sandbox host with its backend and images, for a data directory or for a worker."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Protocol, TypeVar

from blixard.config.settings import Settings
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.contract import ExecutionBackend
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.images.contract import ImageProvider
from blixard.execution.worker.home import WorkerHome
from blixard.locks import FileLock
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.images import SandboxImages
from blixard.sandboxes.job_store import HostStore
from blixard.sandboxes.records import SandboxRecords

H = TypeVar("H", bound=SandboxHost)
SCRATCH = "scratch"


class HostFactory(Protocol):
    """The part of ``ProductionInfrastructureFactory`` that a host needs."""

    settings: Settings

    def create_sandbox_backend(self, scratch: Path, lock: FileLock) -> ExecutionBackend: ...
    def create_images(self, home: WorkerHome) -> ImageProvider: ...


@contextlib.asynccontextmanager
async def open_host(
    factory: HostFactory, kind: type[H], records: SandboxRecords, lock: FileLock, job_store: HostStore
) -> AsyncIterator[H]:
    """Yield a host for the directory that ``lock`` protects. The caller must stop it before leaving the block."""
    settings, scratch = factory.settings, lock.path.with_name(SCRATCH)
    remove_tree(str(scratch))
    scratch.mkdir(mode=0o700)
    backend = factory.create_sandbox_backend(scratch, lock)
    images = SandboxImages(lambda: factory.create_images(WorkerHome(lock, scratch, None)), job_store)
    await backend.start()
    storing = asyncio.create_task(job_store.run(), name="store events")
    try:
        disk, awake = settings.sandbox.disk // MIB * MIB, settings.sandbox.max_awake
        yield kind(records, backend, scratch, disk, job_store, settings.worker.labels, awake, images=images)
    finally:
        storing.cancel()
        await asyncio.gather(storing, return_exceptions=True)
        await images.close()
        await job_store.close()
        await backend.stop()
        remove_tree(str(scratch))
