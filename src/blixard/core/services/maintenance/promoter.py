"""Makes jobs claimable when they become due."""

from __future__ import annotations

from blixard.core.services.maintenance.config import PromoterConfig
from blixard.core.storage.repositories.maintenance import MaintenanceRepository
from blixard.core.storage.slices import take_steps
from blixard.domain.clock import Clock


class Promoter:
    def __init__(self, maintenance: MaintenanceRepository, clock: Clock, config: PromoterConfig) -> None:
        self._maintenance = maintenance
        self._clock = clock
        self._config = config

    async def run_once(self) -> dict[str, int]:
        """Make due jobs claimable and return their count."""
        promoted = 0
        for _ in take_steps(self._clock, self._config.max_steps):
            due = await self._maintenance.next_run_at()
            if due is None or due > self._clock.now():
                break
            promoted += len(await self._maintenance.promote(self._clock.now(), self._config.step))
        return {"jobs_promoted": promoted}

    async def next_at(self) -> int | None:
        """Return when the next job becomes due, or None if no job is delayed."""
        return await self._maintenance.next_run_at()
