"""The types that are stored beside arguments and results."""

from __future__ import annotations

from collections.abc import Iterable

from blixard.core.storage.database import Params, Statement
from blixard.core.storage.repositories.rows import encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.job import NewJob


class ValueTypeRepository(Repository):
    def build_insert(
        self, namespace: str, jobs: Iterable[tuple[str, NewJob]], now: int
    ) -> list[tuple[Statement, Params]]:
        """Return the writes that follow the insertion of these jobs. ``now`` is no later than their creation."""
        types = {job_id: job.types for job_id, job in jobs if job.types is not None}
        params: Params = {"namespace": namespace, "types": encode(types), "now": now}
        return [(self._sql["add_argument_types"], params)] if types else []

    async def find_for_arguments(self, namespace: str, job_id: str) -> str | None:
        rows = await self._database.read(self._sql["find_argument_types"], {"namespace": namespace, "id": job_id})
        return next(iter(first_column(rows)), None)
