"""Read which jobs hold unique keys. The statements that store and reopen jobs take the keys."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.state_machine import JobState
from blixard.errors import ConstraintFailed


class RetriedKey(msgspec.Struct, frozen=True, array_like=True):
    """The key that a retry of a job would take, and the job that holds it now."""

    job_id: str
    key: str
    holder: str | None
    holder_state: JobState | None


class OwnKey(msgspec.Struct, frozen=True):
    """The key of a running job. Unless it ``is_held``, the job has passed it on to a successor."""

    key: str
    is_held: bool


def is_key_taken(error: ConstraintFailed) -> bool:
    """Return whether a retry failed because two jobs would hold one key."""
    return "jobs.unique_key" in str(error)


class UniqueKeyRepository(Repository):
    async def find_holders(self, namespace: str, keys: Sequence[str]) -> dict[str, tuple[str, JobState]]:
        """Return the id and state of the job that holds each of these unique keys."""
        rows = await self._database.read(self._sql["find_key_holders"], {"namespace": namespace, "keys": encode(keys)})
        return {as_text(row[0]): (as_text(row[1]), JobState(as_text(row[2]))) for row in rows}

    async def find_retried(self, namespace: str, ids: Sequence[str], now: int) -> list[RetriedKey]:
        """Return the keys that a retry of these jobs would take, with the newest job first."""
        params: Params = {"namespace": namespace, "ids": encode(ids), "now": now}
        return msgspec.convert(await self._database.read(self._sql["find_retried_keys"], params), list[RetriedKey])

    async def find_excluded(self, namespace: str, ids: Sequence[str], limit: int) -> set[str]:
        """Return the jobs that need another outcome of one of these, and share its key. Visit up to ``limit`` jobs."""
        params: Params = {"namespace": namespace, "ids": encode(ids), "limit": limit}
        return {as_text(row[0]) for row in await self._database.read(self._sql["find_excluded_by_same_key"], params)}

    async def find_own(self, namespace: str, ids: Collection[str], now: int) -> dict[str, OwnKey]:
        """Return the keys that these jobs have while they run."""
        params: Params = {"namespace": namespace, "ids": encode(sorted(ids)), "now": now}
        rows = await self._database.read(self._sql["find_own_keys"], params)
        return {as_text(row[0]): OwnKey(as_text(row[1]), bool(row[2])) for row in rows}
