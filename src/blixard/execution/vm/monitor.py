"""Detects idle VMs that are too old or have been unused for too long, and schedules memory measurements."""

from __future__ import annotations

from blixard.domain.vm import VmState
from blixard.execution.vm.messages import (
    IdleVmDetected,
    MeasureMachine,
    Message,
    Tick,
    VmRemoved,
    VmShouldRecycle,
    VmStateChanged,
)
from blixard.execution.vm.policy import MonitorRules, RoutingRules


class WatchedMachine:
    def __init__(self, message: VmStateChanged, at: float) -> None:
        self.latest = message
        self.created_at = at
        self.free_since = at


class ResourceMonitor:
    """A state machine without I/O that turns ticks and states into idle and recycle events.

    The router acts on them; they never interrupt a running job.
    """

    def __init__(self, rules: MonitorRules, routing: RoutingRules) -> None:
        self._rules = rules
        self._routing = routing
        self._watched: dict[str, WatchedMachine] = {}
        self._now = 0.0
        self._measured_at = float("-inf")

    def handle(self, message: Message) -> list[Message]:
        match message:
            case Tick(at=at):
                return self._tick(at)
            case VmStateChanged():
                self._track_state(message)
            case VmRemoved(vm_id=vm_id):
                self._watched.pop(vm_id, None)
        return []

    def _track_state(self, message: VmStateChanged) -> None:
        watched = self._watched.setdefault(message.vm_id, WatchedMachine(message, self._now))
        if message.state is not VmState.READY or watched.latest.state is not VmState.READY:
            watched.free_since = self._now
        watched.latest = message

    def _tick(self, at: float) -> list[Message]:
        self._now = at
        found: list[Message] = []
        for vm_id, watched in self._watched.items():
            found += self._check_age(vm_id, watched)
        if at - self._measured_at >= self._rules.interval:
            self._measured_at = at
            found += [MeasureMachine(vm_id=vm_id) for vm_id in self._watched]
        return found

    def _check_age(self, vm_id: str, watched: WatchedMachine) -> list[Message]:
        if watched.latest.state is not VmState.READY:
            return []
        age, free = self._now - watched.created_at, self._now - watched.free_since
        if age >= self._routing.max_uptime:
            return [VmShouldRecycle(vm_id=vm_id, cause=f"the VM has been up for {age:.0f} s")]
        if free >= self._routing.idle_shutdown:
            return [IdleVmDetected(vm_id=vm_id, cause=f"unused for {free:.0f} s")]
        return []
