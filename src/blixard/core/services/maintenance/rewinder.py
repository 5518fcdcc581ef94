"""Recover rate limits and schedules after the clock has been set back.

A node acts only when it starts or its own clock steps back. If it acted continuously, a node with a slow clock would
keep refilling the buckets of the others.
"""

from __future__ import annotations

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.maintenance.config import DAY
from blixard.core.storage.repositories.schedules import StoredSchedule
from blixard.domain.schedule import SECOND, lacks_timezone, next_tick

TOLERANCE = 10 * SECOND
"""The clocks of a cluster may differ by this much. A smaller step only causes a pause of the same length."""


class Rewinder:
    def __init__(self, core: Core) -> None:
        self._repositories = core.repositories
        self._clock = core.clock
        self._retention = core.retention
        self._checked_at: int | None = None
        self._skipped = range(0)
        """The times that the clock passed over in its last long step forward."""

    @property
    def _max_rewind(self) -> float:
        # Only the id of its job keeps a tick from running twice, so that job must not have been pruned.
        periods = self._retention.latest
        return min(DAY, periods["completed_retention"], periods["failed_retention"]) * SECOND

    async def run_once(self) -> dict[str, int]:
        """Move stored times back if the clock may have stepped back. This pass has no counters."""
        now = self._clock.now()
        latest = now + TOLERANCE
        if self._checked_at is None or self._checked_at > latest:
            await self._repositories.clock.clamp_buckets(now, latest)
            for namespace, name in await self._repositories.clock.list_schedules_ahead(latest):
                stored = await self._repositories.schedules.find(namespace, name)
                if stored is not None and not lacks_timezone(stored.schedule.timing):
                    await self._rewind(stored, now)
            self._skipped = range(0)
        elif now - self._checked_at >= self._max_rewind:
            self._skipped = range(self._checked_at - TOLERANCE, now)
        self._checked_at = now
        return {}

    async def _rewind(self, stored: StoredSchedule, now: int) -> None:
        tick = next_tick(stored.schedule.timing, now, anchor=stored.anchor)
        if tick is None or stored.next_at is None or tick in (stored.last_tick, stored.next_at):
            return
        if stored.updated_at <= now:  # Another node has already moved it.
            return
        # Ticks that the clock skipped have fired only since that step, if at all.
        fired_since = self._skipped.stop if now in self._skipped else now
        if stored.updated_at - fired_since < self._max_rewind:
            await self._repositories.schedules.update(msgspec.structs.replace(stored, next_at=tick, problem=None), now)
        else:
            problem = (
                "the clock was set back, and earlier ticks may already have run; if the clock is right, run "
                f"`blixard schedule resume {stored.name}`"
            )
            await self._repositories.schedules.set_problem(stored, problem)
