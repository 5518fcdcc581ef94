"""The values that jobs publish."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.job_io.publication import Publication
from blixard.domain.lease import AttemptRef


class PublishedValue(NamedTuple):
    key: str
    value: str
    types: str | None


class PublishedUsage(NamedTuple):
    """What a job has published, as seen from one key."""

    keys: int
    other_bytes: int
    stored_by: tuple[int, int] | None
    """The attempt and number of the call that has stored the key."""


def measure(publication: Publication) -> int:
    return len(publication.value) + len(publication.types or "")


class PublishedRepository(Repository):
    async def put(
        self, session: str, ref: AttemptRef, publication: Publication, *, max_keys: int, max_bytes: int
    ) -> bool:
        """Store a value. Return False without the lease, without room, or if this or a later call has stored one."""
        params: Params = {
            "session": session,
            "namespace": ref.namespace,
            "id": ref.job_id,
            "attempt": ref.attempt,
            "key": publication.key,
            "number": publication.number,
            "size": measure(publication),
            "mark": publication.mark,
            "types": publication.types,
            "value": bytes(publication.value).decode(),
            "max_keys": max_keys,
            "max_bytes": max_bytes,
        }
        return bool(await self._database.write(self._sql["put_published_value"], params))

    async def measure_usage(self, ref: AttemptRef, key: str) -> PublishedUsage:
        params: Params = {"namespace": ref.namespace, "id": ref.job_id, "key": key}
        rows = await self._database.read(self._sql["measure_published_values"], params)
        keys, size, attempt, number = rows[0] if rows else (0, 0, None, None)
        stored_by = None if attempt is None else (as_int(attempt), as_int(number))
        return PublishedUsage(as_int(keys), as_int(size), stored_by)

    async def list_marks(self, ref: AttemptRef, *, after: str, limit: int) -> list[tuple[str, str | None]]:
        """Return the keys after ``after``, each with its mark if the current history has published it."""
        params: Params = {"namespace": ref.namespace, "id": ref.job_id, "after": after, "limit": limit}
        rows = await self._database.read(self._sql["list_publication_marks"], params)
        return [(as_text(key), as_optional_text(mark)) for key, mark in rows]

    async def find(self, namespace: str, job_id: str, key: str) -> PublishedValue | None:
        params: Params = {"namespace": namespace, "id": job_id, "key": key}
        return next(map(_read_value, await self._database.read(self._sql["find_published_value"], params)), None)

    async def list_page(self, namespace: str, job_id: str, *, after: str, limit: int) -> list[PublishedValue]:
        params: Params = {"namespace": namespace, "id": job_id, "after": after, "limit": limit}
        return [_read_value(row) for row in await self._database.read(self._sql["list_published_values"], params)]

    async def find_ready(self, readers: Sequence[tuple[str, str, str]]) -> list[int]:
        """Return the indexes of the ``(namespace, id, key)`` whose job has that key, or is not running."""
        rows = await self._database.read(self._sql["find_published_keys"], {"readers": encode(readers)})
        return [as_int(row[0]) for row in rows]


def _read_value(row: Row) -> PublishedValue:
    return PublishedValue(as_text(row[0]), as_text(row[1]), as_optional_text(row[2]))
