"""The policies of the VM layer as values and pure functions: sizes, limits and thresholds."""

from __future__ import annotations

import bisect
from pathlib import Path

import msgspec

from blixard.domain.requirements import VmMode
from blixard.errors import NotSupportedHere
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.vm.lease import DEFAULT_IMAGE, VmRequirements

MEMORY_SIZES_MB = (128, 256, 384, *(size for n in range(9, 16) for size in (1 << n, 3 << n - 1)), 65536)
"""Guest memory sizes. They are coarse, so that a few templates cover all jobs."""
VCPU_SIZES = (1, 2, 4, 8, 16, 32)
MAX_WAITING = 1_000
"""Maximum number of jobs waiting for a VM."""
MAX_TRIES = 2
"""Maximum number of VMs to try for one job when spares turn out to be dead."""


class VmShape(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of a VM. VMs of the same shape differ only in the jobs that they have run."""

    image: str = DEFAULT_IMAGE
    memory_mb: int = 512
    vcpus: int = 1
    network: bool = False
    disks: VmDisks = NO_DISKS


class RoutingRules(msgspec.Struct, frozen=True, kw_only=True):
    """Capacity and routing settings. Durations are in seconds.

    ``memory_mb`` limits the total memory of all guests, and ``pool`` is the number of spare VMs. ``auto_create`` starts
    a service VM when a job requests one and none is free. If ``prefer_service`` is off, such a job gets an ephemeral VM
    instead, which is stronger isolation. A service VM is replaced after ``max_jobs_per_vm`` jobs or ``max_uptime``, but
    never during a job.
    """

    max_vms: int = 10
    memory_mb: int = 16_384
    pool: int = 1
    auto_create: bool = True
    prefer_service: bool = True
    max_jobs_per_vm: int = 50
    max_uptime: float = 3600.0
    idle_shutdown: float = 300.0


class HealthRules(msgspec.Struct, frozen=True, kw_only=True):
    """Health check settings. Durations are in seconds, and thresholds count consecutive results.

    A shape's circuit breaker opens after ``breaker_threshold`` failed starts.
    """

    interval: float = 10.0
    timeout: float = 10.0
    failure_threshold: int = 3
    recovery_threshold: int = 2
    breaker_threshold: int = 3
    breaker_seconds: float = 60.0


class MonitorRules(msgspec.Struct, frozen=True, kw_only=True):
    """Monitoring settings. A service VM is replaced when its private memory exceeds ``memory_share`` of its size."""

    interval: float = 10.0
    memory_share: float = 0.9


class VmManagerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a ``VmManager``.

    ``directory`` holds the images, templates and runtime directories of all managers that share a data directory.
    ``start_timeout`` is the time that a VM's agent has to respond, including a cold boot. ``shutdown_timeout`` is how
    long ``shutdown`` waits before it kills the VMs. ``start_service_vms`` starts ``service_vms`` VMs for ``namespace``.
    """

    directory: Path
    routing: RoutingRules = RoutingRules()
    health: HealthRules = HealthRules()
    monitor: MonitorRules = MonitorRules()
    image: str = DEFAULT_IMAGE
    memory_mb: int = 512
    vcpus: int = 1
    namespace: str = "default"
    service_vms: int = 0
    start_timeout: float = 120.0
    shutdown_timeout: float = 10.0


def select_shape(need: VmRequirements) -> VmShape:
    """Return the smallest shape that satisfies ``need``. Raises ``NotSupportedHere`` if none is large enough."""
    return VmShape(
        image=need.image,
        memory_mb=_round_up("MB of memory", MEMORY_SIZES_MB, need.memory_mb),
        vcpus=_round_up("virtual CPUs", VCPU_SIZES, need.vcpus),
        network=need.network,
        disks=need.disks,
    )


def _round_up(what: str, steps: tuple[int, ...], wanted: int) -> int:
    index = bisect.bisect_left(steps, wanted)
    if index == len(steps):
        raise NotSupportedHere(f"a virtual machine can have at most {steps[-1]} {what}, but {wanted} were requested")
    return steps[index]


def satisfies(shape: VmShape, need: VmRequirements) -> bool:
    """Return whether a shape satisfies ``need``: it may have more memory and vCPUs, but no other difference."""
    if shape.memory_mb < need.memory_mb or shape.vcpus < need.vcpus:
        return False
    return shape == msgspec.structs.replace(select_shape(need), memory_mb=shape.memory_mb, vcpus=shape.vcpus)


def has_labels(labels: dict[str, str], wanted: dict[str, str]) -> bool:
    return all(labels.get(name) == value for name, value in wanted.items())


def select_mode(need: VmRequirements, rules: RoutingRules) -> VmMode:
    return VmMode.SERVICE if need.mode is VmMode.SERVICE and rules.prefer_service else VmMode.EPHEMERAL
