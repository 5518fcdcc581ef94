"""Stored times that a clock which was ahead has left in the future."""

from __future__ import annotations

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text
from blixard.core.storage.statements import Repository
from blixard.domain.job_limits import LimitRule, token_bucket


class ClockRepository(Repository):
    async def clamp_buckets(self, now: int, latest: int) -> None:
        """Make the token buckets of limits and quotas empty at ``now`` if they would be overdrawn at ``latest``."""
        for (limit_id,) in await self._database.read(self._sql["list_overdrawn_limits"], {"latest": latest}):
            await self._database.write(self._sql["clamp_limit"], {"id": limit_id, "now": now})
        quotas = await self._database.read(self._sql["list_submission_buckets"], {"latest": latest})
        for namespace, rate, full_at in quotas:
            bucket = token_bucket(LimitRule(rate=as_optional_text(rate)))
            refill_time = bucket.burst * bucket.interval
            if as_int(full_at) > latest + refill_time:
                params: Params = {"namespace": namespace, "full_at": now + refill_time}
                await self._database.write(self._sql["clamp_submission_bucket"], params)

    async def list_schedules_ahead(self, latest: int) -> list[tuple[str, str]]:
        """Return the namespace and name of each active schedule that fired or changed after ``latest``."""
        rows = await self._database.read(self._sql["list_schedules_ahead"], {"latest": latest})
        return [(as_text(namespace), as_text(name)) for namespace, name in rows]
