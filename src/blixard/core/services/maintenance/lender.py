"""Let the jobs for which a waiting workflow's children wait use the places that workflows hold in concurrency limits.

Without this pass, a child that joins a sequence could wait for a job that needs its own workflow's place. The search
may visit many jobs, so claims only read its stored result.
"""

from __future__ import annotations

from blixard.core.storage.repositories.sequences import SequenceRepository
from blixard.domain.clock import Clock

MAX_CLASS_BORROWERS = 100
"""Borrowers per placement class. This bounds the cost of a claim, and the jobs that start between two passes."""
MAX_CHANGES = 1_000
REST_FACTOR = 20
"""The pass rests this many times as long as it worked. That is less than other scans rest, because jobs wait for it."""


class Lender:
    def __init__(self, sequences: SequenceRepository, clock: Clock) -> None:
        self._sequences = sequences
        self._clock = clock
        self._rests_until = 0.0
        self._has_skipped = False

    async def run_once(self) -> dict[str, int]:
        """Bring the borrowers up to date, and return the number of changes."""
        started = self._clock.monotonic()
        self._has_skipped = started < self._rests_until
        if self._has_skipped:
            return {}
        changed = await self._sequences.update_borrowers(MAX_CLASS_BORROWERS, MAX_CHANGES)
        self._rests_until = started + REST_FACTOR * (self._clock.monotonic() - started)
        return {"borrowers_changed": changed}

    async def run_if_unchanged(self) -> dict[str, int]:
        """Make up for a pass that was skipped."""
        return await self.run_once() if self._has_skipped else {}
