"""The types that are stored beside arguments and results."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from blixard.core.storage.database import Params, Statement
from blixard.core.storage.repositories.rows import as_int, encode, first_column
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

    async def list_typed_runs(self, namespace: str, ids: Sequence[str]) -> list[str]:
        """Return those of the jobs whose replay a worker of 0.9 would get wrong."""
        params: Params = {"namespace": namespace, "ids": encode(ids)}
        return first_column(await self._database.read(self._sql["list_typed_runs"], params))

    async def add_labelled_class(self, class_id: int, label: str, now: int) -> int:
        """Return the id of the copy of a placement class that also requires a label."""
        params: Params = {"class_id": class_id, "label": label, "now": now}
        return as_int((await self._database.write(self._sql["add_labelled_class"], params))[0][0])
