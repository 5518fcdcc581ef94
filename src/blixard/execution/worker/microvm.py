"""MicroVM backends for workers: one that owns its VM manager, and a stub for hosts that cannot run VMs."""

from __future__ import annotations

import asyncio
import logging

from blixard.domain.job_io.job_call import JobReply
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import Runtime
from blixard.domain.requirements import Isolation
from blixard.errors import BlixardError
from blixard.execution.backends.contract import BackendInfo, BackendSettings, Execution, ExecutionObserver, StopReason
from blixard.execution.backends.outcomes import refused_outcome
from blixard.execution.vm.backend import MicroVmBackend
from blixard.execution.vm.service import VmService

VM_ISOLATIONS = (Isolation.STANDARD, Isolation.MAXIMUM)
logger = logging.getLogger(__name__)


class OwnedVmBackend(MicroVmBackend):
    """A microVM backend that opens and closes its VM service. Service VMs boot concurrently with the first jobs."""

    def __init__(self, settings: BackendSettings, vms: VmService) -> None:
        """Raises ``VmUnavailable`` if the service has no manager."""
        super().__init__(settings, vms.vm_manager)
        self.manager = vms.vm_manager
        self._service = vms
        self._starter: asyncio.Task[None] | None = None
        self._expects_job = False

    def expect_job(self) -> None:
        self._expects_job = True

    async def start(self) -> None:
        await self._service.open(self)
        if self._expects_job:
            await self.manager.expect_job()
        await super().start()
        if self._starter is None and self.manager.config.service_vms and not self._service.is_borrowed:
            self._starter = asyncio.create_task(self._start_service_vms(), name="start service machines")

    async def stop(self) -> None:
        if self._starter is not None:
            self._starter.cancel()
            await asyncio.gather(self._starter, return_exceptions=True)
        await super().stop()
        await self._service.close(self)

    async def _start_service_vms(self) -> None:
        try:
            await self.manager.start_service_vms()
        except BlixardError as error:  # Jobs that need a service VM will retry and report the error.
            logger.warning("the service VMs failed to start: %s", error)


class UnavailableVmBackend:
    """An ``ExecutionBackend`` that rejects every job and reports the reason."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def info(self) -> BackendInfo:
        return BackendInfo(
            name="microvm",
            runtimes=frozenset(Runtime),
            isolations=frozenset(),
            missing=dict.fromkeys(VM_ISOLATIONS, self._reason),
        )

    async def start(self) -> None:
        """Do nothing."""

    async def stop(self) -> None:
        """Do nothing."""

    async def execute(self, execution: Execution, observer: ExecutionObserver) -> Outcome:
        del execution, observer
        return refused_outcome("NotSupportedHere", f"this worker cannot run virtual machines: {self._reason}")

    def interrupt(self, ref: AttemptRef, reason: StopReason) -> None:
        """Do nothing, because no attempt can be running."""

    def reply(self, ref: AttemptRef, reply: JobReply) -> None:
        """Do nothing, because no attempt can be running."""

    def extend(self, ref: AttemptRef, seconds: float) -> int | None:
        del ref, seconds
        return None
