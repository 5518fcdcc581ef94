"""Resolve the dependencies on finished jobs. Outstanding work is kept in the store, so it survives a crash."""

from __future__ import annotations

from blixard.core.storage.repositories.dependencies import DependencyRepository
from blixard.core.storage.slices import take_steps
from blixard.domain.clock import Clock

MAX_INLINE_COMMITS = 4
"""Maximum number of commits made inline by the call that finished a job. Maintenance does the rest."""
MAX_PASS_COMMITS = 200


class DependencyResolver:
    def __init__(self, dependencies: DependencyRepository, clock: Clock) -> None:
        self._dependencies = dependencies
        self._clock = clock
        self._is_behind = False

    async def resolve(self) -> None:
        """Resolve up to a few thousand dependencies on finished jobs."""
        if await self._dependencies.has_unresolved():
            await self._resolve(MAX_INLINE_COMMITS)

    async def run_once(self) -> dict[str, int]:
        """Run a maintenance pass that resolves outstanding dependencies, such as those left by a crash."""
        if not await self._dependencies.has_unresolved():
            self._is_behind = False
            return {"dependencies_settled": 0}
        return {"dependencies_settled": await self._resolve(MAX_PASS_COMMITS)}

    async def next_at(self) -> int | None:
        """Return the current time if this process has left work, so that maintenance continues without a pause."""
        return self._clock.now() if self._is_behind else None

    async def _resolve(self, commits: int) -> int:
        resolved = 0
        is_done = False
        for _ in take_steps(self._clock, commits):
            count, is_done = await self._dependencies.resolve(self._clock.now())
            resolved += count
            if is_done:
                break
        self._is_behind = not is_done
        return resolved
