"""Owns all tasks of the VM layer and routes all messages between its components, which never call each other."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import new_id
from blixard.domain.vm import VmHealth, VmState, VmStats, VmView
from blixard.errors import BlixardError, VmNotFound, VmUnavailable, WrongPhase
from blixard.execution.vm.channels import COMMANDS, EVENTS, MessageQueue
from blixard.execution.vm.messages import (
    READERS,
    RECORDED_EVENTS,
    AbandonRoute,
    Command,
    EndKind,
    MachineGone,
    MachineReady,
    MemoryMeasured,
    Message,
    Reader,
    Refused,
    RouteJob,
    StopRouting,
    Succeeded,
    Tick,
    VmDegraded,
    VmRecovered,
    VmRemoved,
    VmStateChanged,
    VmUnhealthy,
)
from blixard.execution.vm.policy import VmShape

TICK_SECONDS = 1.0
MAX_EVENTS = 1_000
"""Number of recent events kept for clients to list."""
KILL_SECONDS = 10.0
"""How long to wait for killed VMs to exit."""
STOPPING = "the VM manager is stopping"
logger = logging.getLogger(__name__)


class Component(Protocol):
    def handle(self, message: Message) -> list[Message]:
        """Process one message without blocking, and return the resulting messages."""


class VmEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded event. ``at`` is a Unix timestamp in microseconds; ``details`` holds the message's fields."""

    at: int
    type: str
    details: dict[str, str]


class CoordinatorPhase(enum.Enum):
    CREATED = enum.auto()
    RUNNING = enum.auto()
    STOPPING = enum.auto()
    STOPPED = enum.auto()


class VmCoordinator:
    """Runs the components of the VM layer.

    ``make_components`` is called once at startup, with callbacks to emit a message and to spawn a supervised task.
    """

    def __init__(self, clock: Clock, limit: int, make_components: ComponentFactory) -> None:
        self.phase = CoordinatorPhase.CREATED
        self.views: dict[str, VmView] = {}
        """A read-only view of each VM, derived from the messages. Only the router has the authoritative state."""
        self.shapes: dict[str, VmShape] = {}
        self.events: deque[VmEvent] = deque(maxlen=MAX_EVENTS)
        self._clock = clock
        self._limit = limit
        self._make_components = make_components
        self._commands: MessageQueue[Message] = MessageQueue("commands", COMMANDS)
        self._inbox: MessageQueue[Message] = MessageQueue("events", EVENTS)
        self._channels: dict[Reader, MessageQueue[Message]] = {name: MessageQueue(name, EVENTS) for name in Reader}
        self._waiting: dict[str, asyncio.Future[object]] = {}
        self._routes: set[str] = set()
        self._tasks: set[asyncio.Task[Any]] = set()  # Result types vary.
        self._main: asyncio.Task[None] | None = None
        self._failure: Exception | None = None
        self._started = 0
        self._failed = 0

    def start_background_tasks(self) -> None:
        """Start the tasks of all components. Raises ``WrongPhase`` if they were already started."""
        if self.phase is not CoordinatorPhase.CREATED:
            raise WrongPhase(f"the VM manager is {self.phase.name.lower()} and cannot be started")
        self.phase = CoordinatorPhase.RUNNING
        self._main = asyncio.get_running_loop().create_task(self._run(), name="VM coordinator")

    async def request(self, make: Callable[[str], Command]) -> object:
        """Build a command with a new ticket, send it, and return the result. Cancellation withdraws a ``RouteJob``.

        Raises the command's error, ``WrongPhase`` before ``start_background_tasks``, or ``VmUnavailable`` once shutdown
        has begun.
        """
        if self.phase is CoordinatorPhase.CREATED:
            raise WrongPhase("the VM manager was used before start_background_tasks()")
        self._check_alive()
        message, future = self._register(make)
        try:
            await self._commands.send(message)
            return await future
        except WrongPhase as error:
            raise VmUnavailable(STOPPING) from error
        except asyncio.CancelledError:
            self._withdraw(message)
            raise
        finally:
            self._waiting.pop(message.ticket, None)

    async def request_release(self, make: Callable[[str], Command]) -> object:
        """Like ``request``, for commands that release resources: enqueue before the first await, even in shutdown."""
        if self.phase in {CoordinatorPhase.CREATED, CoordinatorPhase.STOPPED} or self._failure is not None:
            return None  # there is nothing left to release
        message, future = self._register(make)
        self._post(message)
        try:
            return await future
        finally:
            self._waiting.pop(message.ticket, None)

    def notify(self, message: Message) -> None:
        """Send a message that has no result."""
        self._post(message)

    def _register(self, make: Callable[[str], Command]) -> tuple[Command, asyncio.Future[object]]:
        message = make(new_id("ticket"))
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._waiting[message.ticket] = future
        return message, future

    async def shutdown(self, seconds: float) -> None:
        """Stop all VMs, then all tasks, killing whatever remains after ``seconds``. Idempotent; safe before start."""
        if self._main is None:
            self.phase = CoordinatorPhase.STOPPED
            return
        if self.phase is CoordinatorPhase.RUNNING:
            self.phase = CoordinatorPhase.STOPPING
            self._commands.close()
            try:
                async with asyncio.timeout(seconds):
                    await self.request_release(lambda ticket: StopRouting(ticket=ticket, cause=STOPPING))
            except TimeoutError:
                logger.warning("virtual machines did not stop within %g s; killing them", seconds)
            except VmUnavailable:
                logger.debug("the VM manager had already stopped")
            finally:
                self._main.cancel()
        await asyncio.wait([self._main], timeout=KILL_SECONDS)
        if not self._main.done():
            logger.error("these VM manager tasks did not stop: %s", sorted(t.get_name() for t in self._tasks))
        self.phase = CoordinatorPhase.STOPPED

    def stats(self) -> VmStats:
        by_state: dict[VmState, int] = {}
        for view in self.views.values():
            by_state[view.state] = by_state.get(view.state, 0) + 1
        waiting = len(self._routes)
        total = len(self.views)
        return VmStats(
            limit=self._limit,
            total=total,
            waiting=waiting,
            by_state=by_state,
            started=self._started,
            failed=self._failed,
        )

    def view(self, vm_id: str) -> VmView:
        """Return the view of a VM, or raise ``VmNotFound``."""
        if vm_id not in self.views:
            raise VmNotFound(vm_id)
        return self.views[vm_id]

    def record_event(self, event_type: str, details: dict[str, str]) -> None:
        self.events.append(VmEvent(at=self._clock.now(), type=event_type, details=details))

    # Tasks

    async def _run(self) -> None:
        try:
            components = self._make_components(self._post, self._spawn)
            for name in READERS[Tick]:  # an initial tick sets each component's clock to the current time
                self._channels[name].post(Tick(at=self._clock.monotonic()))
            async with asyncio.TaskGroup() as self._group:
                self._spawn(self._read(self._commands), "read commands")
                self._spawn(self._read(self._inbox), "read events")
                for name, component in components.items():
                    self._spawn(self._serve(component, self._channels[name]), f"VM {name}")
                self._spawn(self._tick(), "VM clock")
        except Exception as error:  # All VMs are stopped, and later calls report the error.
            self._failure = error
            logger.exception("the VM manager crashed; its VMs were stopped")
        finally:
            self._close_channels()
            self._fail_all(VmUnavailable("the VM manager has stopped"))

    def _spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:  # Result types vary.
        task = self._group.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _read(self, channel: MessageQueue[Message]) -> None:
        while (message := await channel.receive()) is not None:
            self._dispatch(message)

    async def _serve(self, component: Component, channel: MessageQueue[Message]) -> None:
        while (message := await channel.receive()) is not None:
            for follow_up in component.handle(message):
                self._post(follow_up)

    async def _tick(self) -> None:
        while True:
            self._post(Tick(at=self._clock.monotonic()))
            await asyncio.sleep(TICK_SECONDS)

    def _close_channels(self) -> None:
        for channel in (self._commands, self._inbox, *self._channels.values()):
            channel.close()

    # Messages

    def _post(self, message: Message) -> None:
        with contextlib.suppress(WrongPhase):  # during shutdown, messages have no reader
            self._inbox.post(message)

    def _dispatch(self, message: Message) -> None:
        if isinstance(message, Succeeded | Refused):
            self._complete(message)
            return
        if isinstance(message, RouteJob) and message.ticket not in self._waiting:
            return  # cancelled before it was read
        self._update_views(message)
        for reader in READERS[type(message)]:
            self._channels[reader].post(message)

    def _complete(self, message: Succeeded | Refused) -> None:
        self._routes.discard(message.ticket)
        future = self._waiting.get(message.ticket)
        if future is None or future.done():
            return
        if isinstance(message, Succeeded):
            future.set_result(message.value)
        else:
            future.set_exception(message.error)

    def _withdraw(self, message: Command) -> None:
        """Withdraw a cancelled request, which may still be queued or may already have a VM starting."""
        if isinstance(message, RouteJob):
            self._post(AbandonRoute(ticket=message.ticket))

    def _check_alive(self) -> None:
        if self._failure is not None:
            raise VmUnavailable(f"the VM manager crashed: {self._failure!r}")
        if self.phase is not CoordinatorPhase.RUNNING:
            raise VmUnavailable(STOPPING)

    def _fail_all(self, error: BlixardError) -> None:
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(error)

    # Views and events

    def _update_views(self, message: Message) -> None:
        match message:
            case RouteJob(ticket=ticket):
                self._routes.add(ticket)
            case AbandonRoute(ticket=ticket):
                self._routes.discard(ticket)
            case VmStateChanged():
                self._update_state(message)
            case MachineReady(vm_id=vm_id):
                self._update_view(vm_id, health=VmHealth.HEALTHY)
            case MemoryMeasured(vm_id=vm_id, private_memory=size):
                self._update_view(vm_id, private_memory=size)
            case VmDegraded(vm_id=vm_id):
                self._update_view(vm_id, health=VmHealth.DEGRADED)
            case VmRecovered(vm_id=vm_id):
                self._update_view(vm_id, health=VmHealth.HEALTHY)
            case VmUnhealthy(vm_id=vm_id):
                self._update_view(vm_id, health=VmHealth.UNHEALTHY)
            case VmRemoved(vm_id=vm_id):
                self.views.pop(vm_id, None)
                self.shapes.pop(vm_id, None)
            case MachineGone(kind=kind):
                self._failed += kind is EndKind.FAILED
        if isinstance(message, RECORDED_EVENTS):
            self._record_message(message)

    def _update_state(self, message: VmStateChanged) -> None:
        known = self.views.get(message.vm_id)
        self._started += known is None
        shape = self.shapes[message.vm_id] = message.shape
        self.views[message.vm_id] = VmView(
            id=message.vm_id,
            state=message.state,
            mode=message.mode,
            namespace=message.namespace,
            job_id=message.job_id,
            image=shape.image,
            memory_mb=shape.memory_mb,
            vcpus=shape.vcpus,
            network=shape.network,
            labels=message.labels,
            jobs=message.jobs,
            note=message.note,
            created_at=known.created_at if known else self._clock.now(),
            health=known.health if known else VmHealth.UNKNOWN,
            private_memory=known.private_memory if known else 0,
        )

    def _update_view(self, vm_id: str, **fields: object) -> None:
        if vm_id in self.views:
            self.views[vm_id] = msgspec.structs.replace(self.views[vm_id], **fields)

    def _record_message(self, message: Message) -> None:
        fields = {name: str(getattr(message, name)) for name in message.__struct_fields__}
        self.record_event(type(message).__name__, fields)
        logger.debug("%s %s", type(message).__name__, fields)


ComponentFactory = Callable[
    [Callable[[Message], None], Callable[[Coroutine[Any, Any, Any], str], asyncio.Task[Any]]], dict[Reader, Component]
]
"""A factory that takes ``emit`` and ``spawn`` and returns the four components."""
