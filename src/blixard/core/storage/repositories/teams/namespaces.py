"""Namespaces and blob ownership."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.rules.namespaces import SharedGrants

_REMOVALS = (
    "delete_secrets_of_namespace",
    "delete_images_of_namespace",
    "delete_functions_of_namespace",
    "delete_outboxes_of_namespace",
    "delete_webhooks_of_namespace",
    "delete_limits_of_namespace",
    "reset_shares_of_namespace",
    "delete_queues_of_namespace",
    "delete_batches_of_namespace",
    "delete_specs_of_namespace",
    "delete_job_problems_of_namespace",
    "delete_history_series_of_namespace",
    "delete_uploads_of_namespace",
    "delete_quota_of_namespace",
    "delete_members_of_namespace",
)
"""Statements that delete a closed namespace's data, other than jobs and events."""
_grants_decoder = msgspec.json.Decoder(SharedGrants)


class StoredNamespace(msgspec.Struct, frozen=True, kw_only=True):
    """A stored namespace. Times are microseconds since the epoch.

    If ``is_restricted`` is true, its jobs are limited to ``grants`` on shared workers.
    """

    name: str
    created_at: int
    closed_at: int | None = None
    is_restricted: bool = True
    grants: SharedGrants = SharedGrants()
    unfinished: int = 0


class PrivilegedSpec(msgspec.Struct, frozen=True):
    """A spec as JSON, with its total and unfinished job counts."""

    id: int
    body: str
    jobs: int
    unfinished: int


def _namespace_from_row(row: Row) -> StoredNamespace:
    return StoredNamespace(
        name=as_text(row[0]),
        created_at=as_int(row[1]),
        closed_at=as_optional_int(row[2]),
        is_restricted=bool(row[3]),
        grants=_grants_decoder.decode(as_text(row[4])),
        unfinished=as_int(row[5]),
    )


class NamespaceRepository(Repository):
    async def list_all(self) -> list[StoredNamespace]:
        return [_namespace_from_row(row) for row in await self._database.read(self._sql["list_namespaces"])]

    async def list_open_names(self) -> list[str]:
        """Return the names of the namespaces that are not being deleted, other than ``default``."""
        return first_column(await self._database.read(self._sql["list_open_namespaces"]))

    async def find(self, name: str) -> StoredNamespace | None:
        """Return a namespace from the local replica, falling back to the leader."""
        found = await self.find_local(name)
        if found is None:
            rows = await self._database.read(self._sql["find_namespace"], {"name": name})
            found = _namespace_from_row(rows[0]) if rows else None
        return found

    async def find_local(self, name: str) -> StoredNamespace | None:
        """Return a namespace from the local replica only."""
        rows = await self._database.read(self._sql["find_namespace"].local_read(), {"name": name})
        return _namespace_from_row(rows[0]) if rows else None

    async def list_privileged_specs(self, name: str, since: int, after: int, limit: int) -> list[PrivilegedSpec]:
        """Return specs after id ``after`` that may need more than the default sandbox, with recent job counts."""
        params: Params = {"name": name, "since": since, "after": after, "limit": limit}
        rows = await self._database.read(self._sql["list_demanding_specs"], params)
        return [PrivilegedSpec(as_int(row[0]), as_text(row[1]), as_int(row[2]), as_int(row[3])) for row in rows]

    async def add(self, name: str, max_count: int, now: int) -> bool:
        """Add a namespace. Return False if it exists or there are already ``max_count``."""
        params: Params = {"name": name, "most": max_count, "now": now}
        return bool(await self._database.write(self._sql["add_namespace"], params))

    async def set(
        self, name: str, grants: SharedGrants, now: int, *, is_restricted: bool, is_unrestricted: bool = False
    ) -> bool:
        """Set what a namespace's jobs may access on shared workers, and return whether the namespace exists.

        ``is_unrestricted`` records an owner's explicit choice, which lasts until the namespace is restricted.
        """
        params: Params = {
            "name": name,
            "is_restricted": int(is_restricted),
            "is_unrestricted": int(is_unrestricted),
            "grants": encode(grants),
            "now": now,
        }
        return bool(await self._database.write(self._sql["set_namespace"], params))

    async def find_guarded_default(self, *, local: bool) -> SharedGrants | None:
        """Return the grants of ``default`` if another namespace exists, unless it is restricted or unrestricted."""
        statement = self._sql["find_guarded_default"]
        rows = await self._database.read(statement.local_read() if local else statement)
        return _grants_decoder.decode(as_text(rows[0][0])) if rows else None

    async def close(self, name: str, now: int) -> None:
        """Close a namespace to all callers, and delete its schedules and triggers so that they create no more jobs."""
        await self._database.write(self._sql["close_namespace"], {"name": name, "now": now})
        for removal in (
            "delete_tokens_of_namespace",
            "delete_schedules_of_namespace",
            "delete_triggers_of_namespace",
        ):
            await self._database.write(self._sql[removal], {"name": name})

    async def delete_events(self, name: str, limit: int) -> int:
        params: Params = {"name": name, "limit": limit}
        return len(await self._database.write(self._sql["delete_events_of_namespace"], params))

    async def delete(self, name: str) -> None:
        """Delete the remaining data of a namespace that has no jobs, and free its name."""
        for removal in _REMOVALS:
            await self._database.write(self._sql[removal], {"name": name})
        await self._database.write(self._sql["delete_namespace"], {"name": name})

    async def has_non_default(self) -> bool:
        """Return whether any namespace other than ``default`` exists."""
        return bool((await self._database.read(self._sql["has_namespaces"].local_read()))[0][0])

    async def record_uploads(self, name: str, digests: Sequence[str], now: int) -> None:
        params: Params = {"namespace": name, "digests": encode(list(digests)), "now": now}
        await self._database.write(self._sql["note_upload"], params)

    async def find_foreign_blobs(self, name: str, digests: Sequence[str]) -> list[str]:
        """Return the subset of ``digests`` that the namespace does not own."""
        statement = self._sql["find_foreign_blobs"]
        found = first_column(
            await self._database.read(statement.local_read(), {"namespace": name, "digests": encode(list(digests))})
        )
        if found:  # another node may have just recorded them
            found = first_column(await self._database.read(statement, {"namespace": name, "digests": encode(found)}))
        return found

    async def delete_old_uploads(self, before: int, limit: int) -> int:
        params: Params = {"before": before, "limit": limit}
        return len(await self._database.write(self._sql["delete_old_uploads"], params))
