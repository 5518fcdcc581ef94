"""Queries for the blobs and logs that a cluster node should have."""

from __future__ import annotations

from collections.abc import Sequence

from blixard.core.storage.files.logs import LogKey
from blixard.core.storage.repositories.events import EventRepository
from blixard.core.storage.repositories.rows import as_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.job_io.standard_input import INPUT_LOG
from blixard.domain.rules.event_range import EventRange


class RepairRepository(Repository):
    async def get_event_range(self) -> EventRange:
        """Return the positions of the events in the local replica."""
        return await EventRepository(self._database, self._sql).get_range(local=True)

    async def list_logs(self, after: int, last: int) -> list[LogKey]:
        """Return the logs that may exist for the attempts that ended with the events in (after, last]."""
        params = {"after": after, "last": last, "input_log": INPUT_LOG}
        rows = await self._database.read(self._sql["list_logs_of_events"], params)
        return [(as_text(row[0]), as_text(row[1]), as_int(row[2])) for row in rows]

    async def list_blobs(self, after: int, last: int) -> list[str]:
        """Return the blobs of the jobs and persistent sandboxes that have events in (after, last]."""
        rows = await self._database.read(self._sql["list_blobs_of_events"], {"after": after, "last": last})
        return first_column(rows)

    async def find_known_logs(self, keys: Sequence[LogKey]) -> list[LogKey]:
        """Return those of the logs whose jobs exist, except the pruned logs of continued workflows."""
        if not keys:
            return []
        rows = await self._database.read(self._sql["find_known_logs"], {"keys": encode(keys)})
        return [keys[as_int(row[0])] for row in rows]
