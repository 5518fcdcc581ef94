"""Count waiting jobs by placement class, and by what they wait for."""

from __future__ import annotations

from collections import Counter

import msgspec

from blixard.core.storage.database import Row
from blixard.core.storage.repositories.rows import as_int, as_text, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.backlog import Cause, WaitingClass

FEW_UNREADY = 200_000
"""Number of index entries that can be counted while a user waits for a page."""
Sample = list[tuple[int, Cause | None, int]]
"""The class, cause and number of the jobs that were inspected."""


class BacklogRepository(Repository):
    async def list_classes(self, namespace: str) -> list[WaitingClass]:
        rows = await self._database.read(
            self._sql["count_waiting_by_class"], {"namespace": namespace, "few": FEW_UNREADY}
        )
        return msgspec.json.decode(as_text(rows[0][0]), type=list[WaitingClass])

    async def sample_delayed(self, limit: int) -> Sample:
        """Inspect up to ``limit`` jobs that are not due, in all namespaces."""
        rows = await self._database.read(self._sql["count_delayed_jobs"], {"limit": limit})
        return _count_by_class(rows[0], (Cause.SCHEDULED, Cause.SUSPENDED, Cause.RETRY))

    async def list_pauses(self, namespace: str) -> dict[str, int]:
        """Return the id of each pause that may hold jobs, by its function's name."""
        rows = await self._database.read(self._sql["list_holding_pauses"], {"namespace": namespace})
        return {as_text(name): as_int(pause) for pause, name in rows}

    async def sample_held(self, pause: int, now: int, limit: int) -> Sample:
        """Inspect up to ``limit`` jobs that a pause has held."""
        rows = await self._database.read(self._sql["count_held_jobs"], {"pause": pause, "now": now, "limit": limit})
        return _count_by_class(rows[0], (Cause.HELD, None))

    async def find_next(self, class_id: int) -> str | None:
        """Return the id of a class's first claimable job."""
        rows = await self._database.read(self._sql["find_next_of_class"], {"class_id": class_id})
        return next(iter(first_column(rows)), None)


def _count_by_class(row: Row, causes: tuple[Cause | None, ...]) -> Sample:
    """Count the jobs of a row that has an array of class ids for each cause."""
    sample: Sample = []
    for cause, column in zip(causes, row, strict=True):
        counts = Counter(msgspec.json.decode(as_text(column), type=list[int]))
        sample += [(class_id, cause, jobs) for class_id, jobs in counts.items()]
    return sorted(sample, key=lambda entry: (entry[0], entry[1] or ""))
