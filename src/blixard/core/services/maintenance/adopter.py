"""Make the jobs of dead embedded clients available to all workers."""

from __future__ import annotations

from pathlib import Path

from blixard.core.storage.repositories.placement import PlacementRepository
from blixard.system.locks import is_free


class Adopter:
    def __init__(self, placement: PlacementRepository, submitters: Path | None) -> None:
        self._placement = placement
        self._submitters = submitters
        self._closed: list[str] = []

    async def run_once(self) -> dict[str, int]:
        """Open the placement classes of submitters whose lock is no longer held, and return their count."""
        self._closed = [] if self._submitters is None else await self._placement.list_closed_submitters()
        return await self.run_if_unchanged()

    async def run_if_unchanged(self) -> dict[str, int]:
        """Check the locks even if the store is unchanged, because a submitter's exit does not write to it."""
        if self._submitters is None:
            return {"classes_opened": 0}
        dead = [s for s in self._closed if is_free(self._submitters / f"{s}.lock")]
        opened = await self._placement.open_classes(dead) if dead else []
        for submitter in dead:
            (self._submitters / f"{submitter}.lock").unlink(missing_ok=True)
        return {"classes_opened": len(opened)}
