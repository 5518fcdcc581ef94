"""Run the steps of a build in one VM, so that each step finds the files of the previous ones."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from blixard.domain.outcome import Outcome
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.errors import ImageBuildFailed, ImageUnavailable, MachineLost, VmUnavailable
from blixard.execution.backends.contract import BackendSettings, Execution, ExecutionObserver
from blixard.execution.vm.lease import VmLease, VmRequirements
lazy from blixard.execution.vm.backend import MicroVmBackend
lazy from blixard.execution.vm.backend.plan import GUEST_MEMORY_MB, vm_memory_mb
lazy from blixard.execution.vm.manager import VmManager

SYNC_SECONDS = 300.0

OpenVms = Callable[[], Awaitable["VmManager"]]
"""Returns the worker's VM manager. Raises ``VmUnavailable``."""


class BuildVm:
    """A ``VmLeaser`` that keeps its first lease. A lost VM is not replaced, since its disk may be incomplete."""

    def __init__(self, open_vms: OpenVms, settings: BackendSettings, namespace: str, memory_mb: int | None) -> None:
        self._open_vms = open_vms
        self._settings = settings
        self._namespace = namespace
        self._memory_mb = memory_mb or 0
        self._vm_memory_mb = 0
        self._lease: VmLease | None = None

    async def execute(self, execution: Execution, observer: ExecutionObserver) -> Outcome:
        """Run a step. Raises ``ImageBuildFailed`` on a worker without VMs."""
        try:
            vms = await self._open_vms()
        except VmUnavailable as error:
            raise ImageBuildFailed("this image must be built in a virtual machine", hint=error.hint) from error
        memory_mb = max(self._memory_mb, vms.config.memory_mb - GUEST_MEMORY_MB)
        self._vm_memory_mb = vm_memory_mb(memory_mb)
        requirements = JobRequirements(isolation=Isolation.MAXIMUM, memory_mb=memory_mb)
        spec = msgspec.structs.replace(execution.spec, requirements=requirements)
        backend = MicroVmBackend(self._settings, self)
        await backend.start()
        try:
            return await backend.execute(msgspec.structs.replace(execution, spec=spec), observer)
        finally:
            await backend.stop()

    async def acquire(self, need: VmRequirements) -> VmLease:
        if self._lease is None:
            # A step's own files are small. Making room for them would take a template of another size.
            need = msgspec.structs.replace(need, namespace=self._namespace, memory_mb=self._vm_memory_mb)
            self._lease = await (await self._open_vms()).acquire(need)
        return self._lease

    async def release(self, lease: VmLease, *, broken: bool) -> None:
        """Keep the VM for the next step."""

    async def finish(self) -> None:
        """Flush the VM's disk and stop it. Raises ``ImageUnavailable``."""
        try:
            if self._lease is not None:
                await self._lease.link.quiesce(SYNC_SECONDS)
        except MachineLost as error:
            raise ImageUnavailable(f"the build's virtual machine was lost: {error.message}") from error
        await self.stop()

    async def stop(self) -> None:
        """Stop the VM. Idempotent."""
        lease, self._lease = self._lease, None
        if lease is not None:
            await (await self._open_vms()).release(lease, broken=False)
