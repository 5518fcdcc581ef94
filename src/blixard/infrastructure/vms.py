"""Creates the hypervisor and the VM manager, and checks whether this host can run them."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
lazy from blixard.config.settings import Settings
lazy from blixard.domain.payload import Runtime
lazy from blixard.execution.backends.contract import BackendInfo, BackendSettings
lazy from blixard.execution.backends.findings import ProbeCache
lazy from blixard.execution.backends.sandbox.cgroups import find_capacity
lazy from blixard.execution.backends.sandbox.known_host import is_known_to_work, record_success
lazy from blixard.execution.vm.backend.backend import warm_up
lazy from blixard.execution.vm.hypervisor.base import BaseHypervisor
lazy from blixard.execution.vm.hypervisor.firecracker import FirecrackerHypervisor
lazy from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
lazy from blixard.execution.vm.image.store import ImageStore
lazy from blixard.execution.vm.image_source import GuestImages
lazy from blixard.execution.vm.manager import VmManager
lazy from blixard.execution.vm.policy import HealthRules, MonitorRules, RoutingRules, VmManagerConfig
lazy from blixard.execution.vm.setup import describe_missing, list_missing

FIRECRACKER = "firecracker"


def hypervisor_name(settings: Settings) -> str:
    """Return the hypervisor that ``vm.hypervisor`` or the worker type ``firecracker`` selects."""
    return FIRECRACKER if FIRECRACKER in settings.worker.types else settings.vm.hypervisor


def create_hypervisor(
    settings: Settings, directory: Path | None = None, findings: ProbeCache | None = None
) -> BaseHypervisor:
    """Return the configured hypervisor, without checking the host. ``directory`` overrides ``vm.directory``."""
    kind = FirecrackerHypervisor if hypervisor_name(settings) == FIRECRACKER else QemuHypervisor
    return kind(
        directory or vm_manager_config(settings).directory,
        share_memory=settings.vm.share_memory,
        kernel_arguments=settings.vm.kernel_arguments,
        open_files=settings.sandbox.open_files,
        findings=findings,
    )


def vm_manager_config(settings: Settings) -> VmManagerConfig:
    """Build the VM manager's configuration from the settings."""
    vm = settings.vm
    return VmManagerConfig(
        directory=vm.directory or settings.storage.data_dir / "vm",
        routing=RoutingRules(
            max_vms=vm.max_vms,
            memory_mb=min(vm.memory, find_capacity()[1]) // MIB,
            pool=vm.pool,
            auto_create=vm.auto_create,
            prefer_service=vm.prefer_service,
            max_jobs_per_vm=vm.max_jobs_per_vm,
            max_uptime=vm.max_uptime,
            idle_shutdown=vm.idle_shutdown,
        ),
        health=HealthRules(
            interval=vm.health_interval,
            timeout=vm.health_timeout,
            failure_threshold=vm.failure_threshold,
            recovery_threshold=vm.recovery_threshold,
            breaker_threshold=vm.breaker_threshold,
            breaker_seconds=vm.breaker_time,
        ),
        monitor=MonitorRules(memory_share=vm.memory_share),
        image=vm.image,
        memory_mb=vm.default_memory // MIB,
        service_vms=vm.service_vms,
        start_timeout=vm.start_timeout,
        shutdown_timeout=vm.shutdown_timeout,
    )


def create_vm_manager(settings: Settings, warming: BackendSettings, clock: Clock, pool: int | None) -> VmManager:
    """Return a VM manager whose templates are warmed up with ``warming``. ``pool`` overrides ``vm.pool``."""
    config = vm_manager_config(settings)
    if pool is not None:
        config = msgspec.structs.replace(config, routing=msgspec.structs.replace(config.routing, pool=pool))
    hypervisor = create_hypervisor(settings)
    images = GuestImages(ImageStore(config.directory / "images"), needs_vsock=hypervisor_name(settings) == FIRECRACKER)
    return VmManager(config, hypervisor, images, clock, warm_up=lambda lease: warm_up(lease, warming))


def find_missing_for_vms(settings: Settings) -> str:
    """Return why this host cannot run VMs and how to fix it, or an empty string if it can. Boots no VM."""
    config = vm_manager_config(settings)
    if settings.vm.skip:
        return "virtual machines are disabled: unset SKIP_VM_MANAGER, or vm.skip in the configuration"
    is_built = config.image in ImageStore(config.directory / "images").names()
    missing = [finding for finding in list_missing(hypervisor_name(settings)) if not (is_built and finding.builds)]
    if missing:
        names = ", ".join(finding.name for finding in missing)
        setup = "run `blixard vm setup`, or install manually: " if any(one.package for one in missing) else ""
        return f"this host lacks {names}; {setup}{describe_missing(missing)}"
    if hypervisor_name(settings) == FIRECRACKER:  # Unlike QEMU, Firecracker cannot fall back to emulation.
        uncached = Path(os.devnull)  # a check must not create the data directory
        if reason := create_hypervisor(settings, uncached).info().missing:
            return reason
    existing = next(candidate for candidate in (config.directory, *config.directory.parents) if candidate.exists())
    return (
        ""
        if os.access(existing, os.W_OK)
        else f"{existing} cannot be written: set vm.directory to a writable directory"
    )


def cached_missing_for_vms(settings: Settings, known_host: Path | None, check: Callable[[], str]) -> str:
    """Return the result of ``check``, caching a success until the next reboot."""
    vm = settings.vm
    inputs = f"{vm.skip} {vm.directory} {vm.image} {hypervisor_name(settings)}"
    cache_key = "vm-" + hashlib.sha256(inputs.encode()).hexdigest()[:8]
    if is_known_to_work(known_host, cache_key):
        return ""
    missing = check()
    if not missing:
        record_success(known_host, cache_key)
    return missing


def describe_vms(missing: str) -> BackendInfo:
    """Return the capabilities of the VM backend. A non-empty ``missing`` is the reason why it is unusable."""
    isolations = frozenset((Isolation.STANDARD, Isolation.MAXIMUM))
    return BackendInfo(
        name="microvm",
        runtimes=frozenset(Runtime),
        isolations=frozenset() if missing else isolations,
        missing=dict.fromkeys(isolations, missing) if missing else {},
    )
