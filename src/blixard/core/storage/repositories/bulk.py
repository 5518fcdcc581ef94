"""The facts from which a bulk operation decides what to skip and what to warn of."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from blixard.core.storage.database import Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository


class Caller(NamedTuple):
    """A job that calls a certain function. ``reopened_at`` is the time of its last retry by hand."""

    id: str
    app: str | None
    created_at: int
    reopened_at: int | None


class BulkRepository(Repository):
    async def find_callers(self, namespace: str, ids: Sequence[str], function: str) -> list[Caller]:
        """Return those of the jobs that call the function ``module:name``."""
        return [
            Caller(as_text(r[0]), as_optional_text(r[1]), as_int(r[2]), as_optional_int(r[3]))
            for r in await self._read("find_callers", namespace, ids, function=function)
        ]

    async def find_arguments(self, namespace: str, ids: Sequence[str]) -> list[tuple[str, str, str | None]]:
        """Return the id, the arguments and the arguments' blob of each job."""
        rows = await self._read("find_arguments", namespace, ids)
        return [(as_text(row[0]), as_text(row[1]), as_optional_text(row[2])) for row in rows]

    async def find_failed_workflows(self, namespace: str, ids: Sequence[str]) -> list[tuple[str, str, str]]:
        """Return the id, name and state of the outermost workflows around the jobs, if they can be retried."""
        rows = await self._read("find_failed_workflows", namespace, ids)
        return [(as_text(row[0]), as_text(row[1]), as_text(row[2])) for row in rows]

    async def find_changed_after(self, namespace: str, ids: Sequence[str], position: int) -> dict[str, str | None]:
        """Map the jobs whose state has changed after an event position to the type of their last change before it."""
        rows = await self._read("find_changed_after", namespace, ids, position=position)
        return {as_text(row[0]): as_optional_text(row[1]) for row in rows}

    async def list_cancelled_along(self, namespace: str, ids: Sequence[str], limit: int) -> list[str]:
        """Return other jobs that a cancellation of these would cancel: direct dependents and children."""
        return [as_text(row[0]) for row in await self._read("list_cancelled_along", namespace, ids, limit=limit)]

    async def list_cancelled_dependents(self, namespace: str, ids: Sequence[str], limit: int) -> list[str]:
        """Return other jobs that depend directly on these, and that a retry of these would leave cancelled."""
        return [as_text(row[0]) for row in await self._read("list_cancelled_dependents", namespace, ids, limit=limit)]

    async def _read(self, statement: str, namespace: str, ids: Sequence[str], **params: str | int) -> list[Row]:
        if not ids:
            return []
        return await self._database.read(self._sql[statement], {"namespace": namespace, "ids": encode(ids), **params})
