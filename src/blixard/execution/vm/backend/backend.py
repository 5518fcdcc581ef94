"""The backend that runs jobs in leased VMs. See DESIGN.md."""

from __future__ import annotations

import asyncio
import logging
import os

from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import FunctionPayload, Runtime, WasmPayload
from blixard.domain.requirements import Isolation, JobRequirements, VmMode
from blixard.domain.spec import JobSpec
from blixard.errors import (
    ImageNotFound,
    InvalidRequest,
    MachineLost,
    NotSupportedHere,
    Unavailable,
    WrongPhase,
)
from blixard.execution.backends.contract import BackendInfo, BackendSettings, Execution, OutputStream
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.outcomes import AttemptRefused, lost_outcome, refused_outcome
from blixard.execution.backends.readiness import run_until_stopped, wait_for_first
from blixard.execution.backends.task_backend import TaskAttempt, TaskBackend
from blixard.execution.vm.backend.outcomes import build_outcome
from blixard.execution.vm.backend.plan import JobPlan, plan_job
from blixard.execution.vm.backend.run import Run
from blixard.execution.vm.lease import TooLarge, VmLease, VmLeaser, VmRequirements
lazy from blixard.execution.vm.backend.modules import ModuleSource

ACQUIRE_TIMEOUT = 20.0
"""How long an unstarted job waits for host memory, or for a failing VM type to recover, before it is requeued.

If it were requeued immediately, it would be leased again right away and fail permanently within a second. Multiplied by
the number of times that a job may be lost, this exceeds the minute for which a circuit breaker stays open. It is no
longer than that because the job keeps its slot while it waits.
"""
RETRY_DELAY = 2.0
NOTES = (
    "maximum: granted files are copied into the VM, and changes are copied back when the job finishes",
    "maximum: a job's input files and everything it writes are stored in the VM's memory",
)
_EMPTY_JOB = Execution(
    ref=AttemptRef("", "warm-up", 1),
    spec=JobSpec(
        name="warm-up",
        payload=FunctionPayload(function="builtins:len"),
        requirements=JobRequirements(isolation=Isolation.MAXIMUM),
        timeout=60.0,
    ),
    arguments=b'[["x"], {}]',
)
logger = logging.getLogger(__name__)


class MicroVmBackend(TaskBackend):
    """Implements ``ExecutionBackend`` for all runtimes. ``vms`` leases the VMs, and the caller starts and stops it.

    If a VM is lost, its attempt ends as ``lost``, with the cause.
    """

    start_errors = (MachineLost,)

    def __init__(self, settings: BackendSettings, vms: VmLeaser) -> None:
        super().__init__(settings)
        self._vms = vms
        self._modules: ModuleSource | None = None

    def info(self) -> BackendInfo:
        return BackendInfo(
            name="microvm",
            runtimes=frozenset(Runtime),
            isolations=frozenset({Isolation.STANDARD, Isolation.MAXIMUM}),
            notes=NOTES,
        )

    async def start(self) -> None:
        self._is_started = True

    async def stop(self) -> None:
        await super().stop()
        if self._modules is not None:
            await self._modules.stop()

    async def run(self, attempt: TaskAttempt) -> Outcome:
        plan = await run_until_stopped(self._plan(attempt.execution), attempt.stopped)  # may compile a Wasm module
        lease = None if plan is None else await self._acquire_with_retries(attempt, plan.need)
        if plan is None or lease is None:
            return attempt.build_stop_outcome(None)
        return await self._run_in_vm(attempt, plan, lease)

    async def wait_for_resources(self, attempt: TaskAttempt) -> bool:
        """Return False, because losing a VM does not indicate a shortage on this host."""
        del attempt
        return False

    async def _plan(self, execution: Execution) -> JobPlan:
        """Plan the attempt. Raises ``AttemptRefused``."""
        requirements = execution.spec.requirements
        wanted = Isolation.STANDARD if requirements.vm_mode is VmMode.SERVICE else Isolation.MAXIMUM
        if requirements.isolation is not wanted:
            message = f"virtual machines do not support {requirements.isolation} isolation"
            hint = "use maximum isolation, or standard isolation with vm_mode service"
            raise AttemptRefused(refused_outcome("NotSupportedHere", message, hint=hint))
        if isinstance(execution.spec.payload, WasmPayload):
            if self._modules is None:
                self._modules = ModuleSource(self.settings)
            return await self._modules.plan(execution, execution.spec.payload)
        return await asyncio.to_thread(plan_job, execution, self.settings)

    async def _acquire_with_retries(self, attempt: TaskAttempt, need: VmRequirements) -> VmLease | None:
        """Lease a VM, retrying while none is available. Return None if the attempt is stopped first."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + ACQUIRE_TIMEOUT
        while True:
            try:
                return await self._acquire(attempt, need)
            except Unavailable as error:
                if isinstance(error, TooLarge) or loop.time() >= deadline:
                    raise AttemptRefused(lost_outcome(error.message)) from error
                logger.warning("%s is waiting for a virtual machine: %s", attempt.execution.ref.job_id, error.message)
                attempt.explain_shortage(f"waiting for a virtual machine: {error.message}")
            await asyncio.wait([attempt.stopped], timeout=RETRY_DELAY)
            if attempt.stopped.done():
                return None

    async def _acquire(self, attempt: TaskAttempt, need: VmRequirements) -> VmLease | None:
        """Lease a VM, or return None if the attempt is stopped first.

        Raises ``MachineLost``, ``Unavailable`` and ``AttemptRefused``.
        """
        acquiring = asyncio.ensure_future(self._vms.acquire(need))
        try:
            await wait_for_first(acquiring, attempt.stopped)
        finally:
            if not acquiring.done():
                acquiring.cancel()
                await asyncio.wait([acquiring])
        if acquiring.cancelled():
            return None
        try:
            lease = acquiring.result()
        except (ImageNotFound, NotSupportedHere, InvalidRequest) as error:
            raise AttemptRefused(refused_outcome(type(error).__name__, error.message, hint=error.hint)) from error
        except WrongPhase as error:
            raise AttemptRefused(lost_outcome(error.message)) from error
        if attempt.stopped.done():
            await self._vms.release(lease, broken=False)
            return None
        return lease

    async def _run_in_vm(self, attempt: TaskAttempt, plan: JobPlan, lease: VmLease) -> Outcome:
        """Run the job in this VM and return its outcome. Raises ``MachineLost`` if the VM is lost before it starts."""
        run = Run(attempt, plan, lease, self.settings)
        is_broken = True
        try:
            outcome = build_outcome(run, await run.run(), self.settings)
            is_broken = plan.need.mode is VmMode.SERVICE and not await _wait_for_cleanup(run)
        except MachineLost as error:
            if attempt.ending is not None:
                outcome = attempt.build_stop_outcome(attempt.started_at)
            elif attempt.started_at is None:
                raise
            else:
                outcome = lost_outcome(f"the job's virtual machine was lost: {error.message}", attempt.started_at)
        finally:
            await self._vms.release(lease, broken=is_broken)
        attempt.has_output_files = await asyncio.to_thread(_finalize_output, attempt.execution.output, run)
        return outcome


async def _wait_for_cleanup(run: Run) -> bool:
    """Return whether the guest has cleaned up after the job. Losing the VM now does not affect the outcome."""
    try:
        await run.clear()
    except MachineLost:
        return False
    return True


def _finalize_output(directory: str | None, run: Run) -> bool:
    """Return whether the job left output files, deleting them if they are incomplete. Performs blocking I/O."""
    if directory is None or not os.path.isdir(directory):
        return False
    if not run.has_all_files:
        remove_tree(directory)
    return run.has_all_files


class _NullObserver:
    def started(self, at: int) -> None: ...
    def called(self, call: JobCall) -> None: ...
    def output(self, at: int, stream: OutputStream, data: bytes) -> None: ...
    def ended(self, outcome: Outcome) -> None: ...


async def warm_up(lease: VmLease, settings: BackendSettings) -> None:
    """Run an empty job in a prepared VM, so that the guest's code is translated and loaded before the first real job.

    Returns once the guest has cleaned up. Raises ``MachineLost``.
    """
    plan = await asyncio.to_thread(plan_job, _EMPTY_JOB, settings)
    await run_setup_job(_EMPTY_JOB, plan, lease, settings)


async def run_setup_job(execution: Execution, plan: JobPlan, lease: VmLease, settings: BackendSettings) -> None:
    """Run one of Blixard's own jobs, and wait for the guest to clean up. Raises ``MachineLost`` if it fails."""
    run = Run(TaskAttempt(execution, _NullObserver(), grace=0.0), plan, lease, settings)
    ended = await run.run()
    await run.clear()
    if ended.code != 0:
        error = build_outcome(run, ended, settings).error
        raise MachineLost(f"the {execution.spec.name} job failed in a new VM: {error.message if error else ended.code}")
