"""The facade of the VM layer, which translates method calls into messages for the coordinator."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any, cast
lazy from pathlib import Path

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import new_id
from blixard.domain.requirements import VmMode
from blixard.domain.vm import VmHealth, VmState, VmStats, VmView
from blixard.errors import Conflict, InternalError, NotSupportedHere, WrongPhase
from blixard.execution.vm.agent_link import connect as connect_agent
from blixard.execution.vm.checkpoints import LocalCheckpoints
from blixard.execution.vm.coordinator import Component, CoordinatorPhase, VmCoordinator, VmEvent
from blixard.execution.vm.health import HealthChecker
from blixard.execution.vm.hypervisor.contract import Hypervisor, HypervisorInfo, Machine, Template
from blixard.execution.vm.image.spec import DEFAULT_SUITE, GUEST_PYTHON
from blixard.execution.vm.kept import KeptLeases
from blixard.execution.vm.lease import DEFAULT_IMAGE, VmLease, VmRequirements
from blixard.execution.vm.messages import (
    CheckNow,
    Message,
    PauseVm,
    PrepareShape,
    ReachVm,
    Reader,
    ResumeVm,
    StartSpare,
    StopVm,
    SuspendVm,
)
from blixard.execution.vm.monitor import ResourceMonitor
from blixard.execution.vm.owner import OwnerDirectory, clean_up_dead_owners
from blixard.execution.vm.policy import VmManagerConfig, select_shape
from blixard.execution.vm.pool import Lease, VmPool, WarmUp
from blixard.execution.vm.router import VmRouter
from blixard.execution.vm.templates import Connect, ImageSource, TemplateCache
lazy from blixard.execution.vm.agent_link import AgentLink


async def _connect(machine: Machine, seconds: float) -> AgentLink:
    return await connect_agent(machine, seconds)


class VmManager:
    """Manages the VMs of one process and implements ``VmLeaser``. Use it from a single event loop.

    Nothing boots before the first job, ``prepare`` or ``start_service_vms``. VMs die with this process; if it is
    killed, the next manager on the same directory cleans up after it. ``warm_up`` runs a no-op job in each spare VM.
    """

    def __init__(
        self,
        config: VmManagerConfig,
        hypervisor: Hypervisor,
        images: ImageSource,
        clock: Clock,
        *,
        connect: Connect = _connect,
        warm_up: WarmUp | None = None,
    ) -> None:
        self._warm_up = warm_up
        self.config = config
        self._hypervisor = hypervisor
        self._images = images
        self._connect = connect
        self._owner: OwnerDirectory | None = None
        self._pool: VmPool | None = None
        self._starting: asyncio.Lock = asyncio.Lock()
        self._is_shut_down = False
        self._coordinator = VmCoordinator(clock, config.routing.max_vms, self._make_components)
        self._leases = KeptLeases(self._coordinator, config, clock)
        self._checkpoints = LocalCheckpoints(self._coordinator)

    @property
    def phase(self) -> CoordinatorPhase:
        return self._coordinator.phase

    @property
    def directory(self) -> Path:
        """The manager's runtime directory. Raises ``WrongPhase`` before ``start``."""
        if self._owner is None:
            raise WrongPhase("the VM manager has no runtime directory before start()")
        return self._owner.path

    def info(self) -> HypervisorInfo:
        """Return the host's VM support. The first call may take seconds."""
        return self._hypervisor.info()

    # Lifecycle

    async def start(self) -> None:
        """Clean up after dead managers, then set up the runtime directory and the tasks.

        Idempotent; no VM is booted. Raises ``WrongPhase`` after ``shutdown``, or ``OSError`` if the directory is not
        writable.
        """
        async with self._starting:
            if self._is_shut_down:
                raise WrongPhase("the VM manager has stopped and cannot be started again")
            if self._owner is not None:
                return
            await self.recover_vms()
            self._owner = await asyncio.to_thread(OwnerDirectory.create, self._run, f"process {os.getpid()}")
            self.start_background_tasks()

    def start_background_tasks(self) -> None:
        """Start the coordinator's tasks. Called by ``start``; raises ``WrongPhase`` if called earlier or again."""
        if self._owner is None:
            raise WrongPhase("call start() before start_background_tasks(), to create the runtime directory")
        self._coordinator.start_background_tasks()

    async def shutdown(self) -> None:
        """Reject new jobs, stop all VMs and tasks within ``shutdown_timeout``, and remove the runtime directory.

        Idempotent; safe before or during ``start``.
        """
        self._is_shut_down = True
        async with self._starting:
            await self._coordinator.shutdown(self.config.shutdown_timeout)
            self._hypervisor.close()
            if self._owner is not None:
                await asyncio.to_thread(self._owner.remove)

    async def recover_vms(self) -> int:
        """Kill the VMs of dead managers and remove their files. Return the number of such managers."""
        return await asyncio.to_thread(clean_up_dead_owners, self._run, self._hypervisor)

    async def start_service_vms(self) -> list[str]:
        """Start the configured number of service machines and return their ids once all are ready."""
        need = self.default_requirements(mode=VmMode.SERVICE)
        return list(await asyncio.gather(*(self.start_vm(need) for _ in range(self.config.service_vms))))

    async def prepare(self, need: VmRequirements | None = None) -> Template:
        """Build the image and template for ``need`` if they are missing, so that the first job starts quickly."""
        shape = select_shape(need or self.default_requirements())
        return cast(
            "Template", await self._coordinator.request(lambda ticket: PrepareShape(ticket=ticket, shape=shape))
        )

    def default_requirements(self, *, mode: VmMode = VmMode.EPHEMERAL) -> VmRequirements:
        """Return the requirements of a job with default settings."""
        config = self.config
        return VmRequirements(
            namespace=config.namespace, memory_mb=config.memory_mb, image=config.image, vcpus=config.vcpus, mode=mode
        )

    # Jobs

    async def acquire(self, need: VmRequirements, *, vm_id: str | None = None) -> Lease:
        """See ``VmLeaser``. ``vm_id`` selects a specific service VM; ``Conflict`` is raised if it is not free."""
        if need.image == DEFAULT_IMAGE:
            need = msgspec.structs.replace(need, image=self.config.image)
        uses_guest_python = (need.disks.files or need.disks.layer) and not (need.disks.base or need.disks.system)
        if uses_guest_python and (suite := (await self._images.open(need.image)).suite) != DEFAULT_SUITE:
            raise NotSupportedHere(
                f"packages without a base are built for Python {GUEST_PYTHON[DEFAULT_SUITE]}, but the guest image "
                f"{need.image!r} has Python {GUEST_PYTHON[suite]}",
                hint=f"use a base such as python:3.13-slim, or set vm.image to an image of Debian {DEFAULT_SUITE}",
            )
        return await self._leases.acquire(need, vm_id)

    async def expect_job(self) -> None:
        """Start a VM for an upcoming job with default settings, without waiting for it."""
        shape = select_shape(self.default_requirements())
        await self._coordinator.request(lambda ticket: StartSpare(ticket=ticket, shape=shape))

    async def release(self, lease: VmLease, *, broken: bool) -> None:
        """See ``VmLeaser``."""
        if not isinstance(lease, Lease):
            raise InternalError("cannot release a lease that this manager did not issue")
        await self._leases.release(lease, broken=broken)

    # Machines

    async def start_vm(self, need: VmRequirements) -> str:
        """Start a service VM and return its id once it is ready. Raises ``Unavailable`` if there is no capacity."""
        return await self._leases.start(need)

    async def stop_vm(self, vm_id: str, *, cause: str = "stopped manually") -> None:
        """Stop a VM and wait for its cleanup. A running attempt is lost with ``cause``. Raises ``VmNotFound``."""
        await self._request(lambda ticket: StopVm(ticket=ticket, vm_id=vm_id, cause=cause))

    async def pause_vm(self, vm_id: str) -> None:
        """Pause a VM; its job's timeout keeps running. Raises ``VmNotFound``, ``Conflict`` or ``MachineLost``."""
        await self._request(lambda ticket: PauseVm(ticket=ticket, vm_id=vm_id))

    async def resume_vm(self, vm_id: str) -> None:
        await self._request(lambda ticket: ResumeVm(ticket=ticket, vm_id=vm_id))

    async def snapshot_vm(self, vm_id: str) -> str:
        """Snapshot a VM and return the snapshot's name. It is kept until this manager stops."""
        return await self._checkpoints.save(vm_id, self.directory)

    async def suspend_vm(self, vm_id: str) -> None:
        """Save a VM's memory next to its disks, and stop it. Raises the errors of ``Hypervisor.suspend``."""
        await self._request(lambda ticket: SuspendVm(ticket=ticket, vm_id=vm_id))

    async def fork_vm(self, source: str) -> str:
        """Start a copy of a VM or snapshot for manual use, never for jobs. Return its id once it is ready."""
        return await self._checkpoints.fork(source, self.directory)

    async def get_agent_link(self, vm_id: str) -> AgentLink:
        """Return the connection to a VM's agent. Raises ``VmNotFound``, ``Conflict`` or ``MachineLost``."""
        if self.get_vm(vm_id).state is VmState.PAUSED:
            raise Conflict(f"virtual machine {vm_id!r} is paused", hint=f"resume the VM: `blixard vm resume {vm_id}`")
        return cast("AgentLink", await self._request(lambda ticket: ReachVm(ticket=ticket, vm_id=vm_id)))

    async def check_vm(self, vm_id: str) -> VmHealth:
        """Ping a VM now and return its health. Raises ``VmNotFound``."""
        return cast("VmHealth", await self._request(lambda ticket: CheckNow(ticket=ticket, vm_id=vm_id)))

    # Inspection

    def get_vm(self, vm_id: str) -> VmView:
        """Return the view of a VM, or raise ``VmNotFound``."""
        return self._coordinator.view(vm_id)

    def list_vms(self, *states: VmState) -> list[VmView]:
        """Return the VMs in the given states, or all VMs if none are given, oldest first."""
        found = [view for view in self._coordinator.views.values() if not states or view.state in states]
        return sorted(found, key=lambda view: (view.created_at, view.id))

    def stats(self) -> VmStats:
        return self._coordinator.stats()

    def events(self) -> list[VmEvent]:
        """Return the recent events, oldest first."""
        return list(self._coordinator.events)

    def record_event(self, event_type: str, details: dict[str, str]) -> None:
        """Record an event."""
        self._coordinator.record_event(event_type, details)

    @property
    def peak_permits(self) -> int:
        """The peak number of concurrent VMs."""
        return self._pool.permits.peak if self._pool else 0

    async def _request(self, make: Callable[[str], Any]) -> object:  # ``make`` returns a Command subclass.
        return await self._coordinator.request(make)

    @property
    def _run(self) -> Path:
        return self.config.directory / "run"

    def _make_components(
        self, emit: Callable[[Message], None], spawn: Callable[[Coroutine[Any, Any, Any], str], asyncio.Task[Any]]
    ) -> dict[Reader, Component]:
        config = self.config
        templates = TemplateCache(
            self._hypervisor,
            self._images,
            config.directory / "templates",
            self.directory,
            connect=self._connect,
            spawn=spawn,
            start_timeout=config.start_timeout,
        )
        self._pool = VmPool(
            self._hypervisor,
            templates,
            self.directory,
            limit=config.routing.max_vms,
            start_timeout=config.start_timeout,
            connect=self._connect,
            emit=emit,
            spawn=spawn,
            warm_up=self._warm_up,
        )
        return {
            Reader.ROUTER: VmRouter(config.routing, lambda: new_id("vm")),
            Reader.POOL: self._pool,
            Reader.HEALTH: HealthChecker(config.health),
            Reader.MONITOR: ResourceMonitor(config.monitor, config.routing),
        }
