"""Service VMs: leases that are kept between the jobs of one namespace."""

from __future__ import annotations

from typing import cast

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.requirements import VmMode
from blixard.domain.rules.limits import MIB
from blixard.domain.vm import VmHealth, VmState, VmView
from blixard.errors import BlixardError, Conflict, NotSupportedHere, VmNotFound
from blixard.execution.backends.vm_disks import NO_DISKS
from blixard.execution.vm.coordinator import VmCoordinator
from blixard.execution.vm.lease import VmRequirements
from blixard.execution.vm.messages import OfferLease, ReturnVm, RouteJob, StartLease, VmShouldRecycle
from blixard.execution.vm.policy import VmManagerConfig, has_labels, satisfies, select_mode
from blixard.execution.vm.pool import Lease


class KeptLeases:
    """Decides which leases to keep, and which jobs may reuse them, for all backends that share a manager."""

    def __init__(self, coordinator: VmCoordinator, config: VmManagerConfig, clock: Clock) -> None:
        self._coordinator = coordinator
        self._config = config
        self._clock = clock
        self._waiting: list[VmRequirements] = []

    async def start(self, need: VmRequirements) -> str:
        need = msgspec.structs.replace(need, mode=VmMode.SERVICE)
        vm_id = cast("str", await self._coordinator.request(lambda ticket: StartLease(ticket=ticket, need=need)))
        self._offer(vm_id)
        return vm_id

    async def acquire(self, need: VmRequirements, vm_id: str | None) -> Lease:
        need = msgspec.structs.replace(need, mode=select_mode(need, self._config.routing))
        if vm_id is not None:
            vm = self._coordinator.view(vm_id)
            if vm.state is not VmState.READY or vm.health is VmHealth.DEGRADED or vm_id not in self._find(need):
                raise Conflict(f"virtual machine {vm_id!r} is {vm.state} and cannot accept this job")
            return await self._route(need, (vm_id,), VmNotFound(vm_id))
        if need.mode is VmMode.EPHEMERAL:
            return await self._route(need, None, None)
        refusal = None
        if not self._config.routing.auto_create and need.disks == NO_DISKS:  # No VM is started ahead with an image.
            hint = "start a service VM, or set vm.auto_create"
            refusal = NotSupportedHere("no service VM matches this job, and vm.auto_create is off", hint=hint)
        self._waiting.append(need)
        try:
            lease = await self._route(need, self._find(need), refusal)
        finally:
            self._waiting.remove(need)
        self._offer(lease.id)
        return lease

    async def release(self, lease: Lease, *, broken: bool) -> None:
        vm = self._coordinator.views.get(lease.id)
        cause: str | None = "a job left the VM in an unknown state" if broken else "the job finished"
        if not broken and vm is not None and vm.mode is VmMode.SERVICE:
            cause = self._find_reached_limit(vm, vm.jobs + 1)
        await self._coordinator.request_release(lambda ticket: ReturnVm(ticket=ticket, lease=lease.ticket, cause=cause))

    async def _route(self, need: VmRequirements, kept: tuple[str, ...] | None, refusal: BlixardError | None) -> Lease:
        request = self._coordinator.request(
            lambda ticket: RouteJob(ticket=ticket, need=need, kept=kept, refusal=refusal)
        )
        return cast("Lease", await request)

    def _find(self, need: VmRequirements) -> tuple[str, ...]:
        """Return the VMs that a job may reuse, best first. Give up idle ones that have reached a limit."""
        found = []
        for vm in sorted(self._coordinator.views.values(), key=lambda vm: (vm.memory_mb, vm.vcpus, -vm.jobs)):
            if not self._can_serve(vm, need):
                continue
            if cause := self._find_reached_limit(vm, vm.jobs):
                self._coordinator.notify(VmShouldRecycle(vm_id=vm.id, cause=cause))
            else:
                found.append(vm.id)
        return tuple(found)

    def _offer(self, vm_id: str) -> None:
        """Let the jobs that were already waiting reuse this VM too."""
        vm = self._coordinator.views.get(vm_id)
        if vm is not None and (needs := tuple(need for need in self._waiting if self._can_serve(vm, need))):
            self._coordinator.notify(OfferLease(vm_id=vm_id, needs=needs))

    def _can_serve(self, vm: VmView, need: VmRequirements) -> bool:
        return (
            vm.mode is VmMode.SERVICE
            and vm.namespace == need.namespace
            and satisfies(self._coordinator.shapes[vm.id], need)
            and has_labels(vm.labels, need.labels)
        )

    def _find_reached_limit(self, vm: VmView, jobs: int) -> str | None:
        if jobs >= self._config.routing.max_jobs_per_vm:
            return f"the VM has run {jobs} jobs"
        if (age := (self._clock.now() - vm.created_at) / 1e6) >= self._config.routing.max_uptime:
            return f"the VM has been up for {age:.0f} s"
        if vm.private_memory > vm.memory_mb * MIB * self._config.monitor.memory_share:
            return f"the VM is using {vm.private_memory // MIB} MiB of its {vm.memory_mb} MiB"
        return None
