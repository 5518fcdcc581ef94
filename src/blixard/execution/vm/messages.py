"""The commands and events that the components of the VM layer exchange.

A ``ticket`` identifies the call that awaits the result. ``at`` is in seconds on the manager's monotonic clock.
"""

from __future__ import annotations

import enum
from pathlib import Path

import msgspec

from blixard.domain.requirements import VmMode
from blixard.domain.vm import VmState
from blixard.errors import BlixardError
from blixard.execution.vm.lease import VmRequirements
from blixard.execution.vm.policy import VmShape


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of all messages."""


class Command(Message, frozen=True, kw_only=True):
    """A command whose sender awaits a result."""

    ticket: str


# Commands to the router


class RouteJob(Command, frozen=True, kw_only=True):
    """Lease a VM to a job: the first of ``kept`` that is idle, else a spare or a new one."""

    need: VmRequirements
    kept: tuple[str, ...] | None = None
    """VMs whose leases the job may reuse. None means that such jobs need a new VM each, and benefit from spares."""
    refusal: BlixardError | None = None
    """Restricts the job to ``kept``, and is its error once they are all gone."""


class OfferLease(Message, frozen=True, kw_only=True):
    """Add a VM to ``kept`` of the waiting requests with these needs."""

    vm_id: str
    needs: tuple[VmRequirements, ...]


class AbandonRoute(Message, frozen=True, kw_only=True):
    """Withdraw a cancelled request: remove it from the queue, or reclaim its VM."""

    ticket: str


class ReturnVm(Command, frozen=True, kw_only=True):
    """Release a VM after its job has finished. ``lease`` is the ticket of the ``RouteJob``."""

    lease: str
    cause: str | None
    """Why the VM stops. None keeps the lease, which is then idle."""


class StartLease(Command, frozen=True, kw_only=True):
    """Start a VM with an idle lease, without waiting for capacity. The result is its id."""

    need: VmRequirements
    note: str = ""


class StartSpare(Command, frozen=True, kw_only=True):
    """Start a VM of this shape for an upcoming job, if there is capacity. Completes immediately."""

    shape: VmShape


class StopVm(Command, frozen=True, kw_only=True):
    vm_id: str
    cause: str = "stopped manually"


class StopRouting(Command, frozen=True, kw_only=True):
    """Reject all pending and future requests and stop every VM. Completes when none is left."""

    cause: str


# Commands to the pool


class StartMachine(Message, frozen=True, kw_only=True):
    """Resume a VM from its saved memory, or clone the shape's template, creating the template if necessary.

    ``warm`` is set when no job is waiting: the VM first runs a no-op job, which speeds up its first real one.
    """

    vm_id: str
    shape: VmShape
    warm: bool = False


class ReseedMachine(Message, frozen=True, kw_only=True):
    """Give a spare VM fresh entropy, the current time and its identity. ``MachineReady`` follows."""

    vm_id: str


class StopMachine(Message, frozen=True, kw_only=True):
    """Stop a VM, even if it is running a job. ``MachineGone`` follows after cleanup."""

    vm_id: str
    cause: str


class PauseVm(Command, frozen=True, kw_only=True):
    vm_id: str


class ResumeVm(Command, frozen=True, kw_only=True):
    vm_id: str


class SnapshotVm(Command, frozen=True, kw_only=True):
    """Save a copy of a running VM to the directory ``path``. The result is the shape that resumes from it."""

    vm_id: str
    path: Path


class CopyMachine(Command, frozen=True, kw_only=True):
    """A ``SnapshotVm`` for which the router has reserved memory, until ``CopyEnded``."""

    vm_id: str
    path: Path


class CopyEnded(Message, frozen=True, kw_only=True):
    ticket: str


class SuspendVm(Command, frozen=True, kw_only=True):
    """Save a VM to the directory ``memory`` of its disks. It stops even if that fails."""

    vm_id: str


class ReachVm(Command, frozen=True, kw_only=True):
    """Get the connection to a VM's agent, to run a program alongside its job."""

    vm_id: str


class PrepareShape(Command, frozen=True, kw_only=True):
    """Build the shape's image and template if they are missing."""

    shape: VmShape


class PingMachine(Message, frozen=True, kw_only=True):
    vm_id: str
    timeout: float


class MeasureMachine(Message, frozen=True, kw_only=True):
    vm_id: str


# Commands to the monitors


class Tick(Message, frozen=True, kw_only=True):
    at: float


class CheckNow(Command, frozen=True, kw_only=True):
    """Ping a VM immediately. The result is its health."""

    vm_id: str


# Events


class EndKind(enum.StrEnum):
    STOPPED = "stopped"
    """It was stopped on request."""
    FAILED = "failed"
    """It crashed, hung or failed to start."""


class VmStateChanged(Message, frozen=True, kw_only=True):
    """A VM's state has changed."""

    vm_id: str
    state: VmState
    shape: VmShape
    mode: VmMode
    namespace: str = ""
    job_id: str = ""
    labels: dict[str, str] = {}
    jobs: int = 0
    note: str = ""


class VmRemoved(Message, frozen=True, kw_only=True):
    """The router has removed a VM. No later message refers to it."""

    vm_id: str


class VmAssigned(Message, frozen=True, kw_only=True):
    """The router has assigned a VM to a ticket."""

    ticket: str
    vm_id: str


class MachineReady(Message, frozen=True, kw_only=True):
    """A VM can run jobs: its agent has responded and been reseeded."""

    vm_id: str


class MachineGone(Message, frozen=True, kw_only=True):
    """A VM's processes and files are gone, and its permit has been released."""

    vm_id: str
    kind: EndKind
    cause: str
    error: BlixardError | None = None
    """Set if the VM failed to start."""


class MachinePaused(Message, frozen=True, kw_only=True):
    ticket: str
    vm_id: str


class MachineResumed(Message, frozen=True, kw_only=True):
    ticket: str
    vm_id: str


class HealthCheckPassed(Message, frozen=True, kw_only=True):
    vm_id: str
    seconds: float


class HealthCheckFailed(Message, frozen=True, kw_only=True):
    vm_id: str
    cause: str


class VmDegraded(Message, frozen=True, kw_only=True):
    vm_id: str
    cause: str


class VmRecovered(Message, frozen=True, kw_only=True):
    vm_id: str


class VmUnhealthy(Message, frozen=True, kw_only=True):
    """A VM has missed too many pings and is considered dead."""

    vm_id: str
    cause: str


class CircuitBreakerOpened(Message, frozen=True, kw_only=True):
    """VMs of this shape keep failing to start, so starts are suspended for ``seconds``."""

    shape: VmShape
    cause: str
    seconds: float


class CircuitBreakerHalfOpened(Message, frozen=True, kw_only=True):
    """One trial start is allowed. If it fails, the breaker reopens immediately."""

    shape: VmShape


class CircuitBreakerClosed(Message, frozen=True, kw_only=True):
    shape: VmShape


class MemoryMeasured(Message, frozen=True, kw_only=True):
    vm_id: str
    private_memory: int


class VmShouldRecycle(Message, frozen=True, kw_only=True):
    """A VM has reached a limit, and should stop unless it has a job."""

    vm_id: str
    cause: str


class IdleVmDetected(Message, frozen=True, kw_only=True):
    vm_id: str
    cause: str


class Succeeded(Message, frozen=True, kw_only=True):
    """The result of the call with this ticket."""

    ticket: str
    value: object = None


class Refused(Message, frozen=True, kw_only=True):
    ticket: str
    error: BlixardError


class Reader(enum.StrEnum):
    """A component that receives messages."""

    ROUTER = "router"
    POOL = "pool"
    HEALTH = "health"
    MONITOR = "monitor"


_OBSERVERS = (Reader.HEALTH, Reader.MONITOR)
READERS: dict[type[Message], tuple[Reader, ...]] = {
    **dict.fromkeys(
        (RouteJob, AbandonRoute, ReturnVm, StartLease, OfferLease, StartSpare, StopVm, StopRouting), (Reader.ROUTER,)
    ),
    **dict.fromkeys((StartMachine, ReseedMachine, StopMachine, PingMachine, MeasureMachine), (Reader.POOL,)),
    **dict.fromkeys((VmAssigned, PauseVm, ResumeVm, CopyMachine, SuspendVm, ReachVm, PrepareShape), (Reader.POOL,)),
    CheckNow: (Reader.HEALTH,),
    Tick: (*_OBSERVERS, Reader.ROUTER),
    VmStateChanged: _OBSERVERS,
    VmRemoved: _OBSERVERS,
    MachineReady: (Reader.HEALTH, Reader.ROUTER),
    MachineGone: (Reader.HEALTH, Reader.ROUTER),
    **dict.fromkeys((MachinePaused, MachineResumed, SnapshotVm, CopyEnded), (Reader.ROUTER,)),
    **dict.fromkeys((HealthCheckPassed, HealthCheckFailed), (Reader.HEALTH,)),
    **dict.fromkeys((VmDegraded, VmRecovered, VmUnhealthy, VmShouldRecycle, IdleVmDetected), (Reader.ROUTER,)),
    **dict.fromkeys((CircuitBreakerOpened, CircuitBreakerHalfOpened, CircuitBreakerClosed), (Reader.ROUTER,)),
    MemoryMeasured: (),
}
"""The recipients of each message type."""
RECORDED_EVENTS = (
    MachineReady,
    MachineGone,
    MachinePaused,
    MachineResumed,
    VmAssigned,
    VmDegraded,
    VmRecovered,
    VmUnhealthy,
    VmShouldRecycle,
    IdleVmDetected,
    CircuitBreakerOpened,
    CircuitBreakerHalfOpened,
    CircuitBreakerClosed,
)
"""Message types that are recorded as user-visible events."""
