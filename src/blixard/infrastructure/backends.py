"""Creates the backends that run jobs, and their settings."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.core.cluster.identity import load_identity
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_RUNNING_SANDBOXES, MIB
lazy from blixard.config.private_paths import find_private_paths
lazy from blixard.config.settings import Settings
lazy from blixard.execution.backends.contract import BackendSettings, ExecutionBackend
lazy from blixard.execution.backends.process import ProcessBackend
lazy from blixard.execution.backends.sandbox.backend import SandboxBackend
lazy from blixard.execution.backends.sandbox.cgroups import find_capacity
lazy from blixard.execution.backends.slots import Slots
lazy from blixard.execution.backends.wasm.backend import WasmBackend
lazy from blixard.execution.images.cache import ImageCache
lazy from blixard.execution.images.contract import ImageProvider
lazy from blixard.execution.vm.backend.plan import GUEST_MEMORY_MB
lazy from blixard.execution.vm.service import VmService
lazy from blixard.execution.worker.home import WorkerHome
lazy from blixard.execution.worker.microvm import VM_ISOLATIONS, OwnedVmBackend, UnavailableVmBackend
lazy from blixard.system.locks import FileLock


def count_slots(settings: Settings) -> int:
    return settings.worker.slots or math.ceil(find_capacity()[0])


def backend_settings(settings: Settings, home: WorkerHome, submitter: str | None) -> BackendSettings:
    sandbox = settings.sandbox
    return BackendSettings(
        scratch=home.directory,
        slots=count_slots(settings),
        shared_slots=Slots(count_slots(settings)),
        lock_fd=home.lock.fd,
        known_host=settings.storage.data_dir / "known-host",
        private_paths=find_private_paths(settings, os.environ),
        waits_for_jobs=submitter is not None,
        grace_seconds=settings.worker.grace,
        memory_mb=sandbox.memory // MIB,
        memory_counts=sandbox.memory_counts,
        limits_total_memory=sandbox.memory_scope == "job",
        processes=sandbox.processes,
        disk_mb=sandbox.disk // MIB,
        open_files=sandbox.open_files,
        wasm_fuel=settings.wasm.fuel or None,
        wasm_cache=settings.storage.data_dir / "wasm-cache",
        wasm_cache_bytes=settings.wasm.cache_size,
    )


def vm_backend_settings(settings: Settings, base: BackendSettings) -> BackendSettings:
    """Return the settings for jobs in VMs, whose default memory is the VM's minus the guest's overhead."""
    memory_mb = settings.vm.default_memory // MIB - GUEST_MEMORY_MB
    return msgspec.structs.replace(base, memory_mb=memory_mb, private_paths=find_private_paths(settings, os.environ))


def create_wasm_backends(settings: BackendSettings) -> dict[Isolation, ExecutionBackend]:
    wasm = WasmBackend(settings)
    return {Isolation.MINIMAL: wasm, Isolation.STANDARD: wasm}


def create_process_backends(settings: BackendSettings) -> dict[Isolation, ExecutionBackend]:
    return {Isolation.MINIMAL: ProcessBackend(settings), Isolation.STANDARD: SandboxBackend(settings)}


def create_vm_backends(
    settings: Settings, base: BackendSettings, get_vms: Callable[[], VmService]
) -> dict[Isolation, ExecutionBackend]:
    vms = get_vms()
    backend = (
        OwnedVmBackend(vm_backend_settings(settings, base), vms)
        if vms.is_available()
        else UnavailableVmBackend(vms.reason)
    )
    return dict.fromkeys(VM_ISOLATIONS, backend)


def create_sandbox_backend(settings: Settings, scratch: Path, lock: FileLock) -> ExecutionBackend:
    """Return the backend for the data directory's persistent sandboxes, which do not occupy job slots."""
    home = WorkerHome(lock, scratch, None)
    own = msgspec.structs.replace(
        backend_settings(settings, home, None),
        slots=max(MAX_RUNNING_SANDBOXES, settings.worker.sandboxes),
        waits_for_jobs=load_identity(settings.storage.data_dir) is not None,  # Many nodes never run a sandbox.
        shared_slots=None,
        preloaded=("blixard.sandboxes.agent.keeper",),
    )
    return SandboxBackend(own)


def create_images(settings: Settings, home: WorkerHome, get_vms: Callable[[], VmService]) -> ImageProvider:
    return ImageCache(
        settings.storage.data_dir / "images", settings.images, backend_settings(settings, home, None), get_vms
    )
