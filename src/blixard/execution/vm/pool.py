"""Starts, hands over and stops VMs. Each holds a permit from before it starts until its cleanup is complete."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from blixard.errors import BlixardError, Conflict, InternalError, MachineLost, NotFound, VmNotFound
from blixard.execution.backends.sandbox.plan import HOST_NAME
from blixard.execution.vm.agent_link import GuestNetwork, new_identity
from blixard.execution.vm.hypervisor.contract import Hypervisor, Machine, Template
from blixard.execution.vm.lease import VmLease
from blixard.execution.vm.messages import (
    CopyEnded,
    CopyMachine,
    EndKind,
    HealthCheckFailed,
    HealthCheckPassed,
    MachineGone,
    MachinePaused,
    MachineReady,
    MachineResumed,
    MeasureMachine,
    MemoryMeasured,
    Message,
    PauseVm,
    PingMachine,
    PrepareShape,
    ReachVm,
    Refused,
    ReseedMachine,
    ResumeVm,
    StartMachine,
    StopMachine,
    Succeeded,
    SuspendVm,
    VmAssigned,
)
from blixard.execution.vm.templates import Connect, Spawn, TemplateCache
lazy from blixard.execution.vm.agent_link import AgentLink

RESEED_SECONDS = 20.0
CLOCK_SECONDS = 5.0
FREEZE_SECONDS = 20.0
CAUSE_SECONDS = 0.5
"""After the agent connection breaks, how long to wait for the VM to exit, which gives a more precise cause."""
GUEST_NETWORK = GuestNetwork(address="10.0.2.15/24", gateway="10.0.2.2", dns="10.0.2.3")
"""The addresses that QEMU's user-mode networking assigns to every guest."""
T = TypeVar("T")
logger = logging.getLogger(__name__)


class _Stopped(Exception):
    """A VM was stopped before it became ready."""


class Guest:
    """A VM and its agent connection, from the start command until cleanup."""

    def __init__(self, command: StartMachine, directory: Path) -> None:
        self.id = command.vm_id
        self.shape = command.shape
        self.needs_warm_up = command.warm
        self.directory = directory
        self.machine: Machine | None = None
        self.link: AgentLink | None = None
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.stopping = asyncio.Event()
        self.stop_cause = ""
        self.is_ready = False
        self.is_paused = False
        self.is_frozen = False
        """Whether the agent has confirmed that the guest's programs are stopped."""
        self.system_disk = Path(command.shape.disks.system or "")
        """The disk of the guest image that the VM was cloned with."""
        self.suspension = asyncio.Lock()
        """Held while the VM is being suspended, which delays its cleanup."""
        self.control = asyncio.Lock()
        """Held while the VM is being paused, resumed or saved. Resuming it during a snapshot could corrupt it."""

    def stop(self, cause: str) -> None:
        if not self.stopping.is_set():
            self.stop_cause = cause
            self.stopping.set()
            self.mark_lost(cause)

    def mark_lost(self, cause: str) -> None:
        if not self.lost.done():
            self.lost.set_result(cause)

    def require_running(self) -> tuple[Machine, AgentLink]:
        """Return the VM and its connection. Raises ``Conflict`` while it is starting, ``MachineLost`` once lost."""
        if self.lost.done():
            raise MachineLost(f"virtual machine {self.id} is stopping: {self.lost.result()}")
        if self.machine is None or self.link is None or not self.is_ready:
            raise Conflict(f"virtual machine {self.id!r} is still starting")
        return self.machine, self.link


class Lease:
    """Implements ``VmLease``. ``ticket`` distinguishes successive leases of the same service VM."""

    def __init__(self, ticket: str, guest: Guest, link: AgentLink) -> None:
        self.ticket = ticket
        self.id = guest.id
        self.pid = 0 if guest.machine is None else guest.machine.pid
        self.link = link
        self.lost = guest.lost
        self.system_disk = guest.system_disk


WarmUp = Callable[[VmLease], Awaitable[None]]


class Permits:
    """Counts running VMs, as a safety check on the router's decisions."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.held: set[str] = set()
        self.peak = 0
        """The peak number of permits held."""

    def acquire(self, vm_id: str) -> None:
        if len(self.held) >= self.limit:
            raise InternalError(f"virtual machine {vm_id} would exceed the limit ({self.limit + 1} of {self.limit})")
        self.held.add(vm_id)
        self.peak = max(self.peak, len(self.held))

    def release(self, vm_id: str) -> None:
        self.held.discard(vm_id)


class VmPool:
    """Starts and stops VMs as directed by the router. Each VM runs in its own task, created with ``spawn``.

    ``runtime`` is the manager's runtime directory; each VM gets a subdirectory.
    """

    def __init__(
        self,
        hypervisor: Hypervisor,
        templates: TemplateCache,
        runtime: Path,
        *,
        limit: int,
        start_timeout: float,
        connect: Connect,
        emit: Callable[[Message], None],
        spawn: Spawn,
        warm_up: WarmUp | None = None,
    ) -> None:
        self._warm_up = warm_up
        self._hypervisor = hypervisor
        self._templates = templates
        self._runtime = runtime
        self._start_timeout = start_timeout
        self._connect = connect
        self._emit = emit
        self._spawn = spawn
        self._guests: dict[str, Guest] = {}
        self.permits = Permits(limit)

    def handle(self, message: Message) -> list[Message]:
        """Start the work for a message. Results that are not available immediately are sent through ``emit``."""
        match message:
            case StartMachine():
                self._start(message)
            case StopMachine(vm_id=vm_id, cause=cause) if guest := self._guests.get(vm_id):
                guest.stop(cause)
            case ReseedMachine(vm_id=vm_id) if guest := self._guests.get(vm_id):
                self._spawn(self._reseed_again(guest), f"reseed {vm_id}")
            case PingMachine(vm_id=vm_id) if guest := self._guests.get(vm_id):
                self._spawn(self._ping(guest, message.timeout), f"ping {vm_id}")
            case MeasureMachine(vm_id=vm_id) if guest := self._guests.get(vm_id):
                return self._measure(guest)
            case VmAssigned() | ReachVm():
                return [self._grant_lease(message)]
            case PauseVm() | ResumeVm() | CopyMachine() | SuspendVm() | PrepareShape():
                self._spawn(self._run_command(message), f"{type(message).__name__} {message.ticket}")
        return []

    @property
    def is_empty(self) -> bool:
        return not self._guests

    # Commands with a result

    async def _run_command(self, message: PauseVm | ResumeVm | CopyMachine | SuspendVm | PrepareShape) -> None:
        ticket = message.ticket
        try:
            match message:
                case PauseVm() | ResumeVm():
                    await self._pause_or_resume(message)
                case CopyMachine():
                    await self._snapshot(message)
                case SuspendVm():
                    await self._suspend(message)
                case PrepareShape():
                    await self._prepare(message)
        except BlixardError as error:
            self._emit(Refused(ticket=ticket, error=error))
        except OSError as error:
            self._emit(Refused(ticket=ticket, error=MachineLost(str(error))))
        except Exception as error:  # One failed call must not stop all VMs.
            logger.exception("a call to the VM manager failed")
            self._emit(Refused(ticket=ticket, error=InternalError(f"the call failed: {error!r}")))

    def _grant_lease(self, message: VmAssigned | ReachVm) -> Message:
        try:
            guest = self._find(message.vm_id)
            _, link = guest.require_running()
        except BlixardError as error:
            lost = MachineLost(str(error)) if isinstance(message, VmAssigned) else error
            return Refused(ticket=message.ticket, error=lost)
        value = link if isinstance(message, ReachVm) else Lease(message.ticket, guest, link)
        return Succeeded(ticket=message.ticket, value=value)

    def _find(self, vm_id: str) -> Guest:
        guest = self._guests.get(vm_id)
        if guest is None:
            raise VmNotFound(vm_id)
        return guest

    async def _pause_or_resume(self, message: PauseVm | ResumeVm) -> None:
        guest = self._find(message.vm_id)
        async with guest.control:
            machine, _ = guest.require_running()
            if isinstance(message, PauseVm):
                async with self._frozen(guest):
                    await machine.pause()
                    guest.is_paused = True
                self._emit(MachinePaused(ticket=message.ticket, vm_id=guest.id))
            else:
                await machine.resume()
                guest.is_paused = False
                await self._set_clock(guest)
                self._emit(MachineResumed(ticket=message.ticket, vm_id=guest.id))

    @contextlib.asynccontextmanager
    async def _frozen(self, guest: Guest) -> AsyncIterator[None]:
        """Try to stop the guest's programs. They continue after the block or, if the VM is then paused, on resume."""
        _, link = guest.require_running()
        if not guest.is_paused:
            with contextlib.suppress(MachineLost):  # A VM whose agent does not respond can still be paused.
                await link.freeze(FREEZE_SECONDS)
                guest.is_frozen = True
        try:
            yield
        finally:
            await self._set_clock(guest)

    async def _set_clock(self, guest: Guest) -> None:
        """Correct the clock and let programs continue. An agent that does not respond is left to the health check."""
        if guest.link is not None and not guest.is_paused:
            guest.is_frozen = False
            with contextlib.suppress(MachineLost):
                await guest.link.set_clock(CLOCK_SECONDS)

    async def _snapshot(self, message: CopyMachine) -> None:
        try:
            guest = self._find(message.vm_id)
            async with guest.control, self._frozen(guest):
                machine, _ = guest.require_running()
                if not guest.is_frozen:
                    raise Conflict(
                        f"virtual machine {guest.id} cannot be copied: its agent did not stop its programs in time",
                        hint="resume the VM if it is paused, and try again",
                    )
                await self._hypervisor.snapshot(machine, message.path)
        finally:
            self._emit(CopyEnded(ticket=message.ticket))
        disks = msgspec.structs.replace(guest.shape.disks, memory=str(message.path), system=str(guest.system_disk))
        self._emit(Succeeded(ticket=message.ticket, value=msgspec.structs.replace(guest.shape, disks=disks)))

    async def _suspend(self, message: SuspendVm) -> None:
        guest = self._find(message.vm_id)
        async with guest.control, guest.suspension:
            machine, link = guest.require_running()
            guest.stop("the VM was suspended")
            await link.quiesce()
            await link.freeze()  # A restored copy must not run its programs before it is reseeded.
            await link.close()
            await self._hypervisor.suspend(machine)
        self._emit(Succeeded(ticket=message.ticket))

    async def _prepare(self, message: PrepareShape) -> None:
        template = await self._templates.get(message.shape)
        self._emit(Succeeded(ticket=message.ticket, value=template))

    # VM lifecycle

    def _start(self, command: StartMachine) -> None:
        self.permits.acquire(command.vm_id)
        guest = self._guests[command.vm_id] = Guest(command, self._runtime / command.vm_id)
        self._spawn(self._run_guest(guest), f"machine {command.vm_id}")

    async def _run_guest(self, guest: Guest) -> None:
        kind, cause, error = EndKind.FAILED, "the VM was abandoned", None
        try:
            await self._run_until_stopped(guest, self._boot(guest))
            guest.is_ready = True
            self._emit(MachineReady(vm_id=guest.id))
            cause = await self._wait_for_exit(guest)
            async with guest.suspension:
                kind = EndKind.STOPPED if guest.stopping.is_set() else EndKind.FAILED
        except _Stopped:
            kind, cause = EndKind.STOPPED, guest.stop_cause
        except (BlixardError, OSError) as failure:
            cause, error = str(failure), _to_blixard_error(failure)
        except Exception as failure:  # A bug in one VM's task must not stop the others.
            logger.exception("machine %s failed", guest.id)
            cause, error = repr(failure), InternalError(f"failed to start a virtual machine: {failure!r}")
        finally:
            guest.mark_lost(cause)
            await self._clean_up(guest)
        self._emit(MachineGone(vm_id=guest.id, kind=kind, cause=cause, error=error))

    # The coroutine's yield and send types are irrelevant, hence Any.
    async def _run_until_stopped(self, guest: Guest, work: Coroutine[Any, Any, T]) -> T:
        """Await ``work``. If the VM is stopped first, cancel it and raise ``_Stopped``."""
        task = asyncio.ensure_future(work)
        stopping = asyncio.ensure_future(guest.stopping.wait())
        try:
            await asyncio.wait([task, stopping], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise _Stopped
            return task.result()
        finally:
            for each in (task, stopping):
                each.cancel()
            await asyncio.gather(task, stopping, return_exceptions=True)

    async def _boot(self, guest: Guest) -> None:
        """Clone, connect to and reseed a VM.

        Each resource is stored on ``guest``, so that ``_clean_up`` can clean up.
        """
        guest.directory.mkdir(mode=0o700)
        disks = guest.shape.disks
        source = await (self._templates.resolve(guest.shape) if disks.system else self._templates.get(guest.shape))
        try:
            async with asyncio.timeout(self._start_timeout) as timeout:
                if isinstance(source, Template):
                    guest.machine = await self._clone(guest, source, timeout)
                else:
                    guest.machine = await self._hypervisor.restore(guest.id, source, guest.directory, disks)
                guest.link = await self._connect(guest.machine, self._start_timeout)
                await self._reseed(guest)
                if guest.needs_warm_up and self._warm_up is not None:
                    await self._warm_up(Lease("", guest, guest.link))
        except TimeoutError as error:
            raise MachineLost(f"the VM was not ready within {self._start_timeout:g} s") from error

    async def _clone(self, guest: Guest, template: Template, deadline: asyncio.Timeout) -> Machine:
        try:
            machine = await self._hypervisor.clone(guest.id, template, guest.directory, guest.shape.disks)
        except NotFound:  # the template is missing, corrupt or obsolete: recreate it and retry once
            self._templates.evict(template)
            deadline.reschedule(None)  # The template's boot has its own timeout.
            template = await self._templates.get(guest.shape)
            deadline.reschedule(asyncio.get_running_loop().time() + self._start_timeout)
            machine = await self._hypervisor.clone(guest.id, template, guest.directory, guest.shape.disks)
        guest.system_disk = template.shape.image.root
        return machine

    async def _reseed(self, guest: Guest) -> None:
        assert guest.link is not None
        name = HOST_NAME if guest.shape.disks.state else guest.id  # The name must not change under running programs.
        await guest.link.reseed(new_identity(name, GUEST_NETWORK if guest.shape.network else None), RESEED_SECONDS)

    async def _reseed_again(self, guest: Guest) -> None:
        try:
            guest.require_running()
            await self._reseed(guest)
        except BlixardError as error:
            guest.stop(f"the spare VM is not responding: {error}")
            return
        self._emit(MachineReady(vm_id=guest.id))

    async def _wait_for_exit(self, guest: Guest) -> str:
        """Wait until the VM is stopped, exits or loses its agent, and return the cause."""
        assert guest.machine is not None
        assert guest.link is not None
        gone = asyncio.ensure_future(guest.machine.wait())
        stopping = asyncio.ensure_future(guest.stopping.wait())
        ends: list[asyncio.Future[Any]] = [gone, stopping, guest.link.lost]  # Result types vary.
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if stopping.done():
                return guest.stop_cause
            await asyncio.wait([gone], timeout=CAUSE_SECONDS)
            return gone.result() if gone.done() else guest.link.lost.result()
        finally:
            for task in (gone, stopping):
                task.cancel()
            await asyncio.gather(gone, stopping, return_exceptions=True)

    async def _clean_up(self, guest: Guest) -> None:
        try:
            if guest.link is not None:
                await guest.link.close()
            if guest.machine is not None:
                await guest.machine.destroy()
        except (BlixardError, OSError) as error:  # The VM has been killed and will exit eventually.
            logger.error("machine %s was killed but may not have exited: %s", guest.id, error)  # noqa: TRY400 -- needs no traceback
        finally:
            shutil.rmtree(guest.directory, ignore_errors=True)
            self._guests.pop(guest.id, None)
            self.permits.release(guest.id)

    # Monitoring

    async def _ping(self, guest: Guest, seconds: float) -> None:
        async with guest.control:  # a VM cannot respond during a snapshot, which may outlast several pings
            loop = asyncio.get_running_loop()
            started_at = loop.time()
        try:
            _, link = guest.require_running()
            await link.ping(seconds)
        except BlixardError as error:
            self._emit(HealthCheckFailed(vm_id=guest.id, cause=str(error)))
            return
        self._emit(HealthCheckPassed(vm_id=guest.id, seconds=loop.time() - started_at))

    def _measure(self, guest: Guest) -> list[Message]:
        if guest.machine is None or guest.control.locked():  # a snapshot uses more memory while it runs
            return []
        try:
            size = guest.machine.private_memory()
        except OSError as error:  # root may lack the capability to inspect other users' processes
            logger.debug("cannot measure the memory of machine %s: %s", guest.id, error)
            return []
        return [MemoryMeasured(vm_id=guest.id, private_memory=size)]


def _to_blixard_error(error: BlixardError | OSError) -> BlixardError:
    return error if isinstance(error, BlixardError) else MachineLost(f"the machine could not be started: {error}")
