"""Expire jobs that have waited past their deadline. Workers enforce the deadlines of running jobs."""

from __future__ import annotations

from blixard.core.services.maintenance.config import PromoterConfig
from blixard.core.storage.repositories.maintenance import MaintenanceRepository
from blixard.core.storage.slices import take_steps
from blixard.domain.clock import Clock


class Expirer:
    """Expires overdue jobs, using the promoter's step size."""

    def __init__(self, maintenance: MaintenanceRepository, clock: Clock, config: PromoterConfig) -> None:
        self._maintenance = maintenance
        self._clock = clock
        self._config = config

    async def run_once(self) -> dict[str, int]:
        """Expire a bounded number of overdue jobs and return their count."""
        expired = 0
        for _ in take_steps(self._clock, self._config.max_steps):
            due = await self._maintenance.next_expiry()
            if due is None or due > self._clock.now():
                break
            expired += await self._maintenance.expire(self._clock.now(), self._config.step)
        return {"jobs_expired": expired}

    async def next_at(self) -> int | None:
        """Return when the next job expires, or None if no job has a deadline."""
        return await self._maintenance.next_expiry()
