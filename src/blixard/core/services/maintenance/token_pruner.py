"""Delete tokens that ended long ago, and the submitter names (actors) that nothing refers to."""

from __future__ import annotations

from blixard.core.services.retention import RetentionPeriods
from blixard.core.storage.repositories.teams.tokens import TokenRepository
from blixard.domain.clock import Clock

ROWS_PER_WRITE = 1_000
JOBS_PER_READ = 10_000


class TokenPruner:
    def __init__(self, tokens: TokenRepository, clock: Clock, retention: RetentionPeriods) -> None:
        """An expired or revoked token stays listed for the audit log's retention period."""
        self._tokens = tokens
        self._clock = clock
        self._retention = retention

    async def run_once(self) -> dict[str, int]:
        """Delete old tokens and unused actors, and return their counts."""
        periods = await self._retention.load()
        before = self._clock.now() - int(periods["audit_retention"] * 1e6)
        removed = 0
        while count := await self._tokens.delete_old(before, ROWS_PER_WRITE):
            removed += count
        return {"tokens": removed, "actors": await self._prune_actors()}

    async def _prune_actors(self) -> int:
        """Scan the jobs for the actors that can no longer submit. An index would slow down every submission.

        Only a child job can still get such an actor, from its parent, and the scan reaches children after parents.
        """
        unused = await self._tokens.list_retired_actors()
        after: int | None = 0
        while unused and after is not None:
            used, after = await self._tokens.list_actors_of_jobs(after, JOBS_PER_READ)
            unused -= used
        actors = sorted(unused)
        for start in range(0, len(actors), ROWS_PER_WRITE):
            await self._tokens.delete_actors(actors[start : start + ROWS_PER_WRITE])
        return len(actors)
