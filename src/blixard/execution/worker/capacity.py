"""Track the CPUs, memory and custom resources that a worker's jobs have reserved."""

from __future__ import annotations

from collections.abc import Mapping

from blixard.domain.spec import JobSpec
from blixard.domain.worker import WorkerOffer

_SLACK = 1e-9
"""Tolerance for rounding errors in sums of fractional CPUs."""


class Capacity:
    """A worker's free CPUs, memory and resources. Jobs that request none of these are limited only by slots."""

    def __init__(self, offer: WorkerOffer) -> None:
        self._cpus = offer.cpus
        self._memory_mb = offer.memory_mb
        self._used_cpus = 0.0
        self._used_memory_mb = 0
        self._free_resources = dict(offer.resources)

    @property
    def free_cpus(self) -> float:
        return max(0.0, self._cpus - self._used_cpus)

    @property
    def free_memory_mb(self) -> int:
        return max(0, self._memory_mb - self._used_memory_mb)

    @property
    def free_resources(self) -> dict[str, int]:
        return {name: amount for name, amount in self._free_resources.items() if amount > 0}

    def reserve(self, spec: JobSpec) -> bool:
        """Reserve what the job requests. Return False, and reserve nothing, if it does not fit."""
        cpus, memory_mb = _get_requirements(spec)
        if cpus > self._cpus - self._used_cpus + _SLACK or memory_mb > self._memory_mb - self._used_memory_mb:
            return False
        resources = spec.requirements.resources
        if any(amount > self._free_resources.get(name, 0) for name, amount in resources.items()):
            return False
        self._used_cpus += cpus
        self._used_memory_mb += memory_mb
        self._adjust(resources, -1)
        return True

    def reserve_memory(self, memory_mb: int) -> bool:
        if fits := memory_mb <= self.free_memory_mb:
            self._used_memory_mb += memory_mb
        return fits

    def release(self, spec: JobSpec) -> None:
        cpus, memory_mb = _get_requirements(spec)
        self._used_cpus -= cpus
        self._used_memory_mb -= memory_mb
        self._adjust(spec.requirements.resources, 1)

    def _adjust(self, resources: Mapping[str, int], sign: int) -> None:
        for name, amount in resources.items():
            self._free_resources[name] = self._free_resources.get(name, 0) + sign * amount


def _get_requirements(spec: JobSpec) -> tuple[float, int]:
    return spec.requirements.cpus or 0.0, spec.requirements.memory_mb or 0
