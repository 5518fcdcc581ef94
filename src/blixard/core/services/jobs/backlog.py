"""Divide a namespace's waiting jobs by what they wait for.

Counters and the claim index give each class's claimable jobs. Its other pending jobs are either held or not due. A
bounded number of each kind is inspected, and if that covers one kind, the remainder must be of the other.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.jobs.listings import Count
from blixard.core.storage.repositories.backlog import Sample
from blixard.domain.backlog import Cause, WaitingClass

MAX_DELAYED = 10_000
MAX_HELD = 15_000
"""Number of held jobs that are inspected for all pauses together. Each further pause still gets ``MIN_HELD``."""
MIN_HELD = 100
DUE = (Cause.READY, Cause.HELD)
NOT_DUE = (Cause.SCHEDULED, Cause.RETRY, Cause.SUSPENDED, Cause.LATER)


class Part(msgspec.Struct, frozen=True, gc=False):
    """The jobs of one class that wait for one cause. ``function`` names their pause, if that is known."""

    placement: WaitingClass
    cause: Cause
    jobs: int
    function: str = ""


class Backlog(msgspec.Struct, frozen=True):
    """Every waiting job is in one part. The functions in ``undercounted`` may hold more jobs than their parts show."""

    parts: list[Part]
    undercounted: set[str]

    def count_held(self) -> dict[str, Count]:
        """Return the number of due jobs that each paused function holds."""
        held = Counter(dict.fromkeys(self.undercounted, 0))
        for part in self.parts:
            if part.function:
                held[part.function] += part.jobs
        return {name: Count(jobs, is_exact=name not in self.undercounted) for name, jobs in held.items()}

    def count_by_queue(self, *causes: Cause) -> dict[str, Count]:
        """Return the number of pending jobs with these causes in each queue."""
        uncertain = {part.placement.queue for part in self.parts if part.cause is Cause.UNKNOWN}
        counts = Counter(dict.fromkeys(uncertain, 0))
        for part in self.parts:
            if part.cause in causes:
                counts[part.placement.queue] += part.jobs
        return {queue: Count(jobs, is_exact=queue not in uncertain) for queue, jobs in counts.items()}

    def count(self, *causes: Cause) -> Count:
        return Count.total(self.count_by_queue(*causes).values())


class BacklogService:
    def __init__(self, core: Core) -> None:
        self._backlog = core.repositories.backlog
        self._clock = core.clock

    async def find_next(self, placement: WaitingClass) -> str | None:
        """Return the id of a class's first claimable job."""
        return await self._backlog.find_next(placement.id)

    async def read(self, namespace: str) -> Backlog:
        classes = {each.id: each for each in await self._backlog.list_classes(namespace)}
        parts = [Part(each, Cause.READY, each.ready) for each in classes.values() if each.ready]
        parts += [Part(each, Cause.BLOCKED, each.blocked) for each in classes.values() if each.blocked]
        remaining = {each.id: each.pending - each.ready for each in classes.values() if each.pending > each.ready}
        if not remaining:
            return Backlog(parts, set())
        held, capped = await self._sample_pauses(namespace)
        delayed = await self._backlog.sample_delayed(MAX_DELAYED)
        has_all_delayed = _count(delayed) < MAX_DELAYED
        if not has_all_delayed:  # A part of them would give wrong numbers for the separate causes.
            delayed = [(class_id, Cause.LATER, jobs) for class_id, _, jobs in delayed]
        for function, sample in (*held.items(), ("", delayed)):
            for class_id, cause, jobs in sample:
                if cause is not None and class_id in remaining:
                    parts.append(Part(classes[class_id], cause, jobs, function))
                    remaining[class_id] -= jobs
        cause = Cause.LATER
        if capped:
            cause = Cause.HELD if has_all_delayed else Cause.UNKNOWN
        function = capped.pop() if cause is Cause.HELD and len(capped) == 1 else ""
        rest = [Part(classes[class_id], cause, jobs, function) for class_id, jobs in remaining.items() if jobs > 0]
        return Backlog(parts + rest, capped if rest else set())

    async def _sample_pauses(self, namespace: str) -> tuple[dict[str, Sample], set[str]]:
        """Return a sample of each pause's jobs, and the functions that have more."""
        samples = {}
        capped = set()
        budget = MAX_HELD
        for name, pause in (await self._backlog.list_pauses(namespace)).items():
            limit = max(budget, MIN_HELD)
            samples[name] = await self._backlog.sample_held(pause, self._clock.now(), limit)
            inspected = _count(samples[name])
            budget -= inspected
            if inspected == limit:
                capped.add(name)
        return samples, capped


def _count(sample: Sample) -> int:
    return sum(jobs for _, _, jobs in sample)
