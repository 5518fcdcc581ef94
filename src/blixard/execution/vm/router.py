"""Makes all decisions about which VM each job gets, one message at a time.

A VM is either a spare or leased. A lease that is kept between jobs is idle, and is taken back when capacity is short.

The router tracks every VM from before it starts until its cleanup is complete, and each tracked VM holds a permit. It
does no I/O and never blocks, so each decision is atomic and tests can drive it with messages alone.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from blixard.domain.requirements import VmMode
from blixard.domain.vm import VmState
from blixard.errors import (
    BlixardError,
    Conflict,
    MachineLost,
    Unavailable,
    VmNotFound,
    VmUnavailable,
)
from blixard.execution.vm.lease import TooLarge, VmRequirements
from blixard.execution.vm.messages import (
    AbandonRoute,
    CircuitBreakerClosed,
    CircuitBreakerHalfOpened,
    CircuitBreakerOpened,
    CopyEnded,
    CopyMachine,
    EndKind,
    IdleVmDetected,
    MachineGone,
    MachinePaused,
    MachineReady,
    MachineResumed,
    Message,
    OfferLease,
    Refused,
    ReseedMachine,
    ReturnVm,
    RouteJob,
    SnapshotVm,
    StartLease,
    StartMachine,
    StartSpare,
    StopMachine,
    StopRouting,
    StopVm,
    Succeeded,
    VmAssigned,
    VmDegraded,
    VmRecovered,
    VmRemoved,
    VmShouldRecycle,
    VmStateChanged,
    VmUnhealthy,
)
from blixard.execution.vm.policy import (
    MAX_TRIES,
    MAX_WAITING,
    RoutingRules,
    VmShape,
    select_shape,
)


class PendingRequest:
    """A job's pending request for a VM."""

    def __init__(self, request: RouteJob, shape: VmShape) -> None:
        self.ticket = request.ticket
        self.need = request.need
        self.kept = dict.fromkeys(request.kept or ())
        self.refusal = request.refusal
        self.shape = shape
        self.tries = 0


class Vm:
    """The router's record of a VM. ``lease`` is what it was leased for, and ``holder`` the ticket of its job."""

    def __init__(self, vm_id: str, shape: VmShape) -> None:
        self.id = vm_id
        self.shape = shape
        self.state = VmState.STARTING
        self.lease: VmRequirements | None = None
        self.pending: PendingRequest | None = None
        self.holder: str | None = None
        self.caller: str | None = None
        """Ticket of a call, other than a job's, that is waiting for the VM to become ready."""
        self.stop_tickets: list[str] = []
        """Tickets of the calls that are waiting for the VM to stop."""
        self.jobs = 0
        self.note = ""
        self.is_degraded = False
        self.is_paused = False
        self.was_ready = False

    @property
    def is_spare(self) -> bool:
        return self.lease is None and self.state is not VmState.STOPPING

    @property
    def is_idle(self) -> bool:
        """Whether the VM can be stopped without losing anything."""
        return self.state is VmState.READY and not (self.is_paused or self.shape.disks.is_exclusive)

    @property
    def is_free(self) -> bool:
        return self.is_idle and not self.is_degraded


class VmRouter:
    """Assigns VMs to jobs. ``new_id`` generates VM ids."""

    def __init__(self, rules: RoutingRules, new_id: Callable[[], str]) -> None:
        self._rules = rules
        self._new_id = new_id
        self._vms: dict[str, Vm] = {}
        self._waiting: OrderedDict[str, PendingRequest] = OrderedDict()
        self._copies: dict[str, Vm] = {}
        """The source of each snapshot in progress, by ticket. A snapshot needs a second process of the same size."""
        self._broken: dict[VmShape, str] = {}
        self._trial: set[VmShape] = set()
        """Shapes whose circuit breaker is half-open and allows one trial start."""
        self._wanted: VmShape | None = None
        """The shape of spare VMs, taken from the most recent ephemeral request."""
        self._pool_suspended = False
        self._stopped = ""
        self._shutdown_tickets: list[str] = []
        """Tickets of the calls that are waiting for all VMs to stop."""
        self._out: list[Message] = []

    @property
    def total(self) -> int:
        return len(self._vms)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def handle(self, message: Message) -> list[Message]:
        """Process one message and return the resulting messages."""
        self._out = []
        self._handle(message)
        self._serve_waiting()
        if not isinstance(message, RouteJob | MachineReady):  # do not compete for CPU with a job that is just starting
            self._fill_pool()
        if self._shutdown_tickets and not self._vms:
            self._out += [Succeeded(ticket=ticket) for ticket in self._shutdown_tickets]
            self._shutdown_tickets.clear()
        return self._out

    def _handle(self, message: Message) -> None:
        match message:
            case RouteJob():
                self._route(message)
            case AbandonRoute():
                self._abandon(message.ticket)
            case ReturnVm():
                self._release(message)
            case OfferLease():
                self._offer(message)
            case StartLease():
                self._start_lease(message)
            case StartSpare():
                self._start_spare(message)
            case SnapshotVm() | CopyEnded():
                self._on_snapshot(message)
            case StopVm():
                self._handle_stop_request(message)
            case StopRouting():
                self._stop_all(message)
            case MachineReady() | MachinePaused() | MachineResumed() | MachineGone():
                self._on_machine_event(message)
            case _:
                self._on_health_event(message)

    def _on_machine_event(self, message: MachineReady | MachinePaused | MachineResumed | MachineGone) -> None:
        vm = self._vms.get(message.vm_id)
        match message:
            case MachinePaused() | MachineResumed():
                self._pause(vm, message)
            case _ if vm is None:
                return
            case MachineReady():
                self._on_ready(vm)
            case MachineGone():
                self._on_gone(vm, message)

    def _pause(self, vm: Vm | None, message: MachinePaused | MachineResumed) -> None:
        if vm is None:
            self._emit(Refused(ticket=message.ticket, error=VmNotFound(message.vm_id)))
            return
        vm.is_paused = isinstance(message, MachinePaused)
        self._emit_state(vm)
        self._emit(Succeeded(ticket=message.ticket))

    def _on_health_event(self, message: Message) -> None:
        match message:
            case VmShouldRecycle(vm_id=vm_id, cause=cause) if (vm := self._vms.get(vm_id)) and vm.holder is None:
                self._pool_suspended |= vm.is_spare
                self._stop(vm, cause)
            case IdleVmDetected(vm_id=vm_id, cause=cause) if (vm := self._vms.get(vm_id)) and vm.is_idle:
                self._pool_suspended |= vm.is_spare
                self._stop(vm, cause)
            case VmDegraded(vm_id=vm_id) | VmRecovered(vm_id=vm_id) if vm := self._vms.get(vm_id):
                vm.is_degraded = isinstance(message, VmDegraded)
            case VmUnhealthy(vm_id=vm_id, cause=cause) if vm := self._vms.get(vm_id):
                self._stop(vm, cause)
            case CircuitBreakerOpened(shape=shape, cause=cause):
                self._broken[shape] = cause
                self._trial.discard(shape)
            case CircuitBreakerHalfOpened(shape=shape) if shape in self._broken:
                self._trial.add(shape)
            case CircuitBreakerClosed(shape=shape):
                self._broken.pop(shape, None)
                self._trial.discard(shape)

    # Jobs

    def _route(self, request: RouteJob) -> None:
        try:
            self._waiting[request.ticket] = self._make_pending(request)
        except BlixardError as error:
            self._emit(Refused(ticket=request.ticket, error=error))

    def _make_pending(self, request: RouteJob) -> PendingRequest:
        if self._stopped:
            raise VmUnavailable(self._stopped)
        if len(self._waiting) >= MAX_WAITING:
            raise Unavailable(f"{MAX_WAITING} jobs are already waiting for a virtual machine (MAX_WAITING)")
        shape = select_shape(request.need)
        self._check_size(shape)
        if request.kept is None and not shape.disks.is_exclusive:
            self._wanted = shape
            self._pool_suspended = False
        return PendingRequest(request, shape)

    def _offer(self, message: OfferLease) -> None:
        for pending in self._waiting.values():
            if pending.need in message.needs:
                pending.kept[message.vm_id] = None

    def _check_size(self, shape: VmShape) -> None:
        if shape.memory_mb > self._rules.memory_mb:
            raise TooLarge(
                f"the VM needs {shape.memory_mb} MiB, but the limit for all VMs on this host is "
                f"{self._rules.memory_mb} MiB",
                hint="request less memory, raise vm.memory, or use a larger host",
            )

    def _abandon(self, ticket: str) -> None:
        self._waiting.pop(ticket, None)
        vm = self._find_by_ticket(ticket)
        if vm is None:
            return
        if vm.state is VmState.STARTING and not vm.was_ready and not vm.shape.disks.is_exclusive:
            vm.holder, vm.pending, vm.lease = None, None, None  # The VM has not run a job, so it becomes a spare.
            self._emit_state(vm)
        else:
            was_kept = vm.state is VmState.BUSY and vm.pending is not None and vm.id in vm.pending.kept
            self._finish_job(vm, None if was_kept else "the job was withdrawn")

    def _release(self, message: ReturnVm) -> None:
        vm = self._find_by_ticket(message.lease)
        if vm is not None:  # otherwise it has already been stopped or released
            vm.jobs += vm.state is VmState.BUSY
            self._finish_job(vm, message.cause)
        if vm is not None and vm.state is VmState.STOPPING:
            vm.stop_tickets.append(message.ticket)
        else:
            self._emit(Succeeded(ticket=message.ticket))

    def _finish_job(self, vm: Vm, cause: str | None) -> None:
        """Stop the VM or, without a ``cause``, keep its lease."""
        vm.holder, vm.pending = None, None
        if cause is not None:
            self._stop(vm, cause)
        elif vm.state is VmState.BUSY:
            self._set_state(vm, VmState.READY)

    def _find_by_ticket(self, ticket: str) -> Vm | None:
        return next((vm for vm in self._vms.values() if vm.holder == ticket), None)

    # Decisions

    def _serve_waiting(self) -> None:
        """Assign VMs to waiting jobs, oldest first. A later job never takes capacity that an earlier one needs."""
        stopping = sum(vm.state is VmState.STOPPING for vm in self._vms.values())
        capacity_claimed = False
        for pending in list(self._waiting.values()):
            try:
                is_served = self._serve(pending, may_start=not capacity_claimed)
            except BlixardError as error:
                self._reject(pending, error)
                continue
            if is_served or not self._can_start(pending):
                continue
            capacity_claimed = True
            if stopping:
                stopping -= 1
            else:
                self._evict_idle(pending)

    def _serve(self, pending: PendingRequest, *, may_start: bool) -> bool:
        kept = [vm for vm in map(self._vms.get, pending.kept) if vm is not None and self._may_reuse(vm, pending)]
        vm = next((vm for vm in kept if vm.is_free), None) or (None if pending.refusal else self._find_spare(pending))
        if vm is not None:
            self._assign(vm, pending)
            return True
        if not self._can_start(pending) and not kept:
            hint = "run `blixard doctor`; the start will be retried automatically"
            raise pending.refusal or VmUnavailable(self._broken[pending.shape], hint=hint)
        if may_start and self._can_start(pending) and self._has_capacity(pending.shape):
            self._start_vm_on_demand(pending)
            return True
        return False

    def _may_reuse(self, vm: Vm, pending: PendingRequest) -> bool:
        # A VM that was still starting when the job named it may have become a spare, and then another tenant's.
        is_own = vm.lease is not None and vm.lease.namespace == pending.need.namespace
        return is_own and vm.state is not VmState.STOPPING

    def _can_start(self, pending: PendingRequest) -> bool:
        return pending.refusal is None and (pending.shape not in self._broken or pending.shape in self._trial)

    def _find_spare(self, pending: PendingRequest) -> Vm | None:
        spares = [vm for vm in self._vms.values() if vm.is_spare and vm.shape == pending.shape and not vm.is_paused]
        ready = [vm for vm in spares if vm.is_free]
        return next(iter([*ready, *(vm for vm in spares if vm.state is VmState.STARTING)]), None)

    def _assign(self, vm: Vm, pending: PendingRequest) -> None:
        self._waiting.pop(pending.ticket, None)
        was_spare = vm.is_spare
        vm.pending, vm.holder, vm.lease = pending, pending.ticket, vm.lease or pending.need
        if vm.state is VmState.STARTING:  # a spare that is still starting is handed over once it is ready
            self._emit_state(vm)
        elif was_spare:
            self._set_state(vm, VmState.STARTING)
            self._emit(ReseedMachine(vm_id=vm.id))
        else:
            self._emit_assignment(vm)

    def _emit_assignment(self, vm: Vm) -> None:
        assert vm.holder is not None
        self._set_state(vm, VmState.BUSY)
        self._emit(VmAssigned(ticket=vm.holder, vm_id=vm.id))

    def _has_capacity(self, shape: VmShape) -> bool:
        return len(self._vms) < self._rules.max_vms and shape.memory_mb <= self._get_free_mb()

    def _get_free_mb(self) -> int:
        return self._rules.memory_mb - sum(vm.shape.memory_mb for vm in (*self._vms.values(), *self._copies.values()))

    def _evict_idle(self, pending: PendingRequest) -> None:
        """Stop an idle VM to free capacity: a spare if there is one, else the lease that was idle longest."""
        idle = [vm for vm in self._vms.values() if vm.is_idle and vm not in self._copies.values()]
        victim = min(idle, key=lambda vm: not vm.is_spare, default=None)
        if victim is not None:
            self._stop(victim, f"freeing capacity for a job in namespace {pending.need.namespace!r}")

    def _start_vm_on_demand(self, pending: PendingRequest) -> None:
        self._waiting.pop(pending.ticket, None)
        pending.tries += 1
        vm = self._add(pending.shape)
        vm.pending, vm.holder, vm.lease = pending, pending.ticket, pending.need
        self._start(vm)

    def _add(self, shape: VmShape) -> Vm:
        vm = Vm(self._new_id(), shape)
        self._vms[vm.id] = vm
        self._trial.discard(shape)
        return vm

    def _start(self, vm: Vm, *, warm: bool = False) -> None:
        self._emit_state(vm)
        self._emit(StartMachine(vm_id=vm.id, shape=vm.shape, warm=warm))

    def _fill_pool(self) -> None:
        """Start a spare VM if no job is waiting. Spares start one at a time, since jobs have priority."""
        shape = self._wanted
        if shape is None or self._waiting or self._pool_suspended or self._stopped or shape in self._broken:
            return
        spares = sum(vm.is_spare and vm.shape == shape for vm in self._vms.values())
        is_starting = any(vm.state is VmState.STARTING for vm in self._vms.values())
        if spares < self._rules.pool and not is_starting and self._has_capacity(shape):
            self._start(self._add(shape), warm=True)

    # VMs started without a job

    def _start_spare(self, message: StartSpare) -> None:
        if not self._stopped and self._has_capacity(message.shape):
            self._start(self._add(message.shape))
        self._emit(Succeeded(ticket=message.ticket))

    def _start_lease(self, message: StartLease) -> None:
        try:
            shape = select_shape(message.need)
            self._check_size(shape)
            self._check_capacity(shape)
        except BlixardError as error:
            self._emit(Refused(ticket=message.ticket, error=error))
            return
        vm = self._add(shape)
        vm.lease, vm.caller, vm.note = message.need, message.ticket, message.note
        self._start(vm)

    def _check_capacity(self, shape: VmShape) -> None:
        if self._stopped:
            raise VmUnavailable(self._stopped)
        if not self._has_capacity(shape):
            raise Unavailable(
                f"{len(self._vms)} of {self._rules.max_vms} virtual machines are running, and there is no capacity "
                f"for another with {shape.memory_mb} MiB",
                hint="wait for one to finish, stop one with `blixard vm stop`, or raise vm.max_vms and vm.memory",
            )

    # Snapshots

    def _on_snapshot(self, message: SnapshotVm | CopyEnded) -> None:
        if isinstance(message, CopyEnded):
            del self._copies[message.ticket]
            return
        try:
            self._copies[message.ticket] = self._make_room_for_copy(message.vm_id)
        except BlixardError as error:
            self._emit(Refused(ticket=message.ticket, error=error))
        else:
            self._emit(CopyMachine(ticket=message.ticket, vm_id=message.vm_id, path=message.path))

    def _make_room_for_copy(self, vm_id: str) -> Vm:
        if (source := self._vms.get(vm_id)) is None:
            raise VmNotFound(vm_id)
        if source.shape.disks.state is not None:
            hint = "to copy a sandbox, use `blixard sandbox fork` or `blixard sandbox snapshot`"
            raise Conflict(f"virtual machine {vm_id!r} has a writable disk, which copies cannot share", hint=hint)
        if source.shape.memory_mb > self._get_free_mb():
            spares = [vm for vm in self._vms.values() if vm.is_spare and vm not in (source, *self._copies.values())]
            for spare in spares:
                self._stop(spare, "freeing capacity for a snapshot")
        return source

    # State transitions

    def _on_ready(self, vm: Vm) -> None:
        if vm.state is not VmState.STARTING:
            return
        vm.was_ready = True
        if vm.caller is not None:
            self._emit(Succeeded(ticket=vm.caller, value=vm.id))
            vm.caller = None
        if vm.holder is not None:
            self._emit_assignment(vm)
        else:
            self._set_state(vm, VmState.READY)

    def _on_gone(self, vm: Vm, message: MachineGone) -> None:
        del self._vms[vm.id]
        self._emit(VmRemoved(vm_id=vm.id))
        for ticket in vm.stop_tickets:
            self._emit(Succeeded(ticket=ticket, value=message.cause))
        error = message.error or MachineLost(f"virtual machine {vm.id} stopped: {message.cause}")
        if vm.caller is not None:
            self._emit(Refused(ticket=vm.caller, error=error))
        pending = vm.pending
        if pending is not None and vm.state is not VmState.BUSY:  # assigned, but never handed over
            self._retry(pending, vm, error)
        if vm.is_spare and message.kind is EndKind.FAILED and not vm.was_ready:
            self._pool_suspended = True  # until the next ephemeral request

    def _retry(self, pending: PendingRequest, vm: Vm, error: BlixardError) -> None:
        """Requeue a job at the front if its spare VM turned out to be dead; otherwise fail the request."""
        if vm.was_ready and pending.tries < MAX_TRIES and not self._stopped:
            pending.tries += 1
            self._waiting[pending.ticket] = pending
            self._waiting.move_to_end(pending.ticket, last=False)
        else:
            self._emit(Refused(ticket=pending.ticket, error=error))

    def _handle_stop_request(self, message: StopVm) -> None:
        vm = self._vms.get(message.vm_id)
        if vm is None:
            self._emit(Refused(ticket=message.ticket, error=VmNotFound(message.vm_id)))
            return
        vm.stop_tickets.append(message.ticket)
        self._stop(vm, message.cause)

    def _stop_all(self, message: StopRouting) -> None:
        cause = self._stopped = message.cause
        self._shutdown_tickets.append(message.ticket)
        for pending in list(self._waiting.values()):
            self._reject(pending, VmUnavailable(cause))
        for vm in self._vms.values():
            self._stop(vm, cause)

    def _stop(self, vm: Vm, cause: str) -> None:
        if vm.state is VmState.STOPPING:
            return
        if vm.pending is not None and vm.state is VmState.BUSY:
            vm.pending = None  # the holder is notified through its lease
        vm.note = cause
        self._set_state(vm, VmState.STOPPING)
        self._emit(StopMachine(vm_id=vm.id, cause=cause))

    def _reject(self, pending: PendingRequest, error: BlixardError) -> None:
        self._waiting.pop(pending.ticket, None)
        self._emit(Refused(ticket=pending.ticket, error=error))

    # Outgoing messages

    def _set_state(self, vm: Vm, state: VmState) -> None:
        vm.state = state
        if state is VmState.READY:  # move to the end, to keep free VMs ordered by idle time
            self._vms[vm.id] = self._vms.pop(vm.id)
        self._emit_state(vm)

    def _emit_state(self, vm: Vm) -> None:
        shown = VmState.PAUSED if vm.is_paused and vm.state in {VmState.READY, VmState.BUSY} else vm.state
        self._emit(
            VmStateChanged(
                vm_id=vm.id,
                state=shown,
                shape=vm.shape,
                mode=vm.lease.mode if vm.lease else VmMode.EPHEMERAL,
                namespace=vm.lease.namespace if vm.lease else "",
                job_id=vm.pending.need.job_id if vm.pending else "",
                labels=vm.lease.labels if vm.lease else {},
                jobs=vm.jobs,
                note=vm.note,
            )
        )

    def _emit(self, message: Message) -> None:
        self._out.append(message)
