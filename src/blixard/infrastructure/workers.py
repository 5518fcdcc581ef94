"""Creates workers from the backends that the settings ask for and the host supports."""

from __future__ import annotations

import os
import platform
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from blixard.core.cluster.identity import load_identity
from blixard.core.services.clock import ColocatedClock
from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.rules.limits import MIB
from blixard.errors import NotSupportedHere
from blixard.infrastructure.backends import (
    backend_settings,
    count_slots,
    create_images,
    create_vm_backends,
    vm_backend_settings,
)
from blixard.infrastructure.interface import InfrastructureFactory
from blixard.infrastructure.vms import FIRECRACKER, cached_missing_for_vms, describe_vms, hypervisor_name
lazy from blixard.config.settings import Settings
lazy from blixard.domain.rules.placement import NO_VM_NETWORK
lazy from blixard.domain.worker import AppOptions, WorkerOffer
lazy from blixard.execution.backends.contract import BackendSettings, ExecutionBackend
lazy from blixard.execution.backends.installed.app_log import AppLog
lazy from blixard.execution.backends.installed.backend import AppBackend
lazy from blixard.execution.backends.sandbox.cgroups import find_capacity
lazy from blixard.execution.backends.wasm.confinement import probe
lazy from blixard.execution.vm.service import VmService
lazy from blixard.execution.worker.app_worker import AppWorker, make_app_environment
lazy from blixard.execution.worker.assembly import assemble_worker, check_required, check_usable, probe_backends
lazy from blixard.execution.worker.deferred import DeferredBackend
lazy from blixard.execution.worker.gateways.gateway import WorkerGateway
lazy from blixard.execution.worker.home import WorkerHome
lazy from blixard.execution.worker.options import WorkerOptions
lazy from blixard.execution.worker.worker import MicroVmWorker, MicroVmWorkerConfig, Worker

WORKER_TYPES = (WorkerType.PROCESS, WorkerType.WASM, WorkerType.MICROVM)


def create_worker(
    factory: InfrastructureFactory,
    settings: Settings,
    gateway: WorkerGateway,
    home: WorkerHome,
    *,
    worker_types: Sequence[WorkerType],
    submitter: str | None,
    get_vms: Callable[[], VmService],
    has_vm_manager: bool,
) -> Worker:
    """See ``InfrastructureFactory.create_worker``. ``has_vm_manager`` means that the caller has supplied one."""
    names = settings.worker.types
    requested = tuple(worker_types or (WorkerType.MICROVM if n == FIRECRACKER else WorkerType(n) for n in names))
    base = backend_settings(settings, home, submitter)
    # A long-lived worker that was configured for Wasm or VMs is certain to need them.
    needed = set() if submitter is not None else set(requested) - {WorkerType.PROCESS}
    defer = partial(_defer_backends, factory, settings, get_vms=get_vms, is_embedded=submitter is not None)
    backends = {
        type_: factory.create_backends(type_, base) if type_ in needed - {WorkerType.MICROVM} else defer(type_, base)
        for type_ in dict.fromkeys(requested or WORKER_TYPES)
    }
    if WorkerType.MICROVM in (backends if has_vm_manager else needed):
        backends[WorkerType.MICROVM] = create_vm_backends(settings, base, get_vms)
    is_implied = hypervisor_name(settings) == FIRECRACKER and not (requested or submitter or settings.vm.skip)
    if is_implied and (reason := factory.missing_for_vms()):
        raise NotSupportedHere(
            f"vm.hypervisor is firecracker, which this host cannot run: {reason}",
            hint="run `blixard doctor` to see what is missing, or unset vm.hypervisor",
        )
    probe_backends(backends)
    for type_ in requested:
        check_usable(type_, backends[type_])
    for level in settings.worker.require:
        check_required(Isolation(level), backends)
    options = msgspec.structs.replace(
        _worker_options(settings, submitter), create_images=partial(create_images, settings, home, get_vms)
    )
    clock = _create_clock(factory, settings, home)
    if set(backends) == {WorkerType.MICROVM}:
        vm_settings = vm_backend_settings(settings, base)
        config = MicroVmWorkerConfig(gateway, home, options, clock, vm_settings, factory.create_vm_manager)
        return MicroVmWorker.with_vm_manager(config, get_vms())
    return assemble_worker(gateway, home, backends, options, clock)


def create_app_worker(
    factory: InfrastructureFactory, settings: Settings, gateway: WorkerGateway, home: WorkerHome, app: AppOptions
) -> Worker:
    app = msgspec.structs.replace(app, processes=app.processes or count_slots(settings))
    slots, options = app.processes * app.concurrency, _worker_options(settings, None)
    options = msgspec.structs.replace(options, offer=msgspec.structs.replace(options.offer, slots=slots))
    base = msgspec.structs.replace(backend_settings(settings, home, None), slots=slots)
    environment = make_app_environment(settings)
    log = AppLog(environment, token_file=settings.server.token_file, copies_jobs=settings.log.job_output)
    backend = AppBackend(base, app, environment, log, forks=settings.worker.fork_workflows)
    return AppWorker(gateway, backend, options, _create_clock(factory, settings, home), home, reload=app.reload)


def _create_clock(factory: InfrastructureFactory, settings: Settings, home: WorkerHome) -> Clock:
    is_companion = home.is_visible and load_identity(settings.storage.data_dir) is None
    return ColocatedClock() if is_companion else factory.create_clock()


def _defer_backends(
    factory: InfrastructureFactory,
    settings: Settings,
    worker_type: WorkerType,
    base: BackendSettings,
    *,
    get_vms: Callable[[], VmService],
    is_embedded: bool,
) -> dict[Isolation, ExecutionBackend]:
    """Return backends that are created on first use, since most programs submit only Python code or commands."""
    if worker_type is WorkerType.WASM:
        make = partial(factory.create_backends, worker_type, base)
        wasm = DeferredBackend(lambda: probe(base.known_host), lambda: make()[Isolation.MINIMAL])
        return {Isolation.MINIMAL: wasm, Isolation.STANDARD: wasm}
    if worker_type is WorkerType.MICROVM:
        make = partial(create_vm_backends, settings, base, get_vms)
        cached = partial(cached_missing_for_vms, settings, base.known_host, factory.missing_for_vms)
        check = cached if is_embedded else factory.missing_for_vms
        vm = DeferredBackend(lambda: describe_vms(check()), lambda: make()[Isolation.MAXIMUM])
        return {Isolation.STANDARD: vm, Isolation.MAXIMUM: vm}
    return factory.create_backends(worker_type, msgspec.structs.replace(base, waits_for_jobs=True))


def _worker_options(settings: Settings, submitter: str | None) -> WorkerOptions:
    worker = settings.worker
    # An embedded worker has no peers that could run jobs needing a VM network, so it claims them and fails them
    # with an explanation.
    limits = {NO_VM_NETWORK: "yes"} if hypervisor_name(settings) == FIRECRACKER and submitter is None else {}
    offer = WorkerOffer(
        capabilities={},
        queues=worker.queues,
        labels=worker.labels | limits,
        resources=worker.resources,
        cpus=worker.cpus or find_capacity()[0],
        memory_mb=(worker.memory or find_capacity()[1]) // MIB,
        slots=count_slots(settings),
        submitter=submitter,
    )
    return WorkerOptions(
        name=worker.name or f"{socket.gethostname()}-{os.getpid()}",
        offer=offer,
        prefetch=worker.prefetch,
        offline_grace=worker.offline_grace,
        cache_bytes=worker.cache_size,
        cache_root=settings.storage.data_dir / "worker-cache" if submitter is None else None,
        grace_seconds=settings.server.shutdown_grace,
        interpreter=f"Python {platform.python_version()} in {sys.prefix}",
        health_address=(worker.health_host, worker.health_port) if worker.health_port else None,
    )
