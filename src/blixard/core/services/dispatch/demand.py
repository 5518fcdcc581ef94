"""Count the jobs that each queue could run now if it had enough workers, for autoscalers."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence

from blixard.core.services.core import Core
from blixard.core.storage.repositories.limits import ClassLoad
from blixard.domain.quota import job_usage
from blixard.domain.spec import check_queue
from blixard.protocol.limits import DemandView

MAX_COUNTED = 100_000
"""Due jobs are counted up to this number in each placement class, which bounds the cost of a poll."""


class DemandService:
    def __init__(self, core: Core) -> None:
        self._core = core

    async def get(self, namespace: str, *, queue: str) -> DemandView:
        """Return a queue's demand, which is zero for an unknown queue."""
        found = await self.by_queue(namespace, check_queue(queue))
        return DemandView(queue=queue, demand=found.get(queue, 0))

    async def by_queue(self, namespace: str, only: str | None = None) -> dict[str, int]:
        """Return the demand of the queues that have leased or due jobs.

        Queues that share a limit or quota each count all of its room, because any of them may get it.
        """
        core = self._core
        if await core.hold.is_held():
            return {}
        queues: defaultdict[str, list[ClassLoad]] = defaultdict(list)
        for load in await core.repositories.limits.list_loads(namespace, only, MAX_COUNTED, core.clock.now()):
            queues[load.queue].append(load)
        quota_room = {
            name: limit - getattr(state.used, name)
            for state in await core.repositories.quotas.list_states(core.config.unsized_mb, namespace)
            for name in ("cpus", "memory_mb", "running")
            if (limit := getattr(state.quota, name)) is not None
        }
        return {queue: self._count(loads, quota_room) for queue, loads in queues.items()}

    def _count(self, loads: Sequence[ClassLoad], quota_room: dict[str, float]) -> int:
        places: Counter[int] = Counter()
        tokens: Counter[int] = Counter()
        demand = 0
        for load in loads:
            size = job_usage(load.cpus, load.memory_mb, self._core.config.unsized_mb)
            bounds = [math.floor(room / getattr(size, name) + 1e-9) for name, room in quota_room.items()]
            for limit in load.limits:
                if limit.free is not None:
                    free = limit.free - places[limit.key]
                    bounds.append(max(free - limit.held, min(free, load.with_place)))
                if limit.tokens is not None:
                    bounds.append(max(0, limit.tokens - tokens[limit.key]) + load.with_token)
            claimable = max(0, min([load.due, *bounds]))
            for limit in load.limits:
                places[limit.key] += claimable
                tokens[limit.key] += max(0, claimable - load.with_token)
            quota_room = {name: room - claimable * getattr(size, name) for name, room in quota_room.items()}
            demand += load.leased + claimable
        return demand
