"""Values yielded by generator jobs."""

from __future__ import annotations

from collections.abc import Sequence

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.job_io.job_call import YieldedValue
from blixard.domain.lease import AttemptRef


class StreamRepository(Repository):
    async def add(self, session: str, ref: AttemptRef, yielded: YieldedValue, *, max_bytes: int) -> bool:
        """Store a value and return whether it was added.

        It is not added if it is a duplicate, the session does not hold the lease, an earlier value is missing, or the
        stream is full.
        """
        params: Params = {
            "session": session,
            "namespace": ref.namespace,
            "id": ref.job_id,
            "attempt": ref.attempt,
            "position": yielded.position,
            "value": bytes(yielded.value).decode(),
            "types": yielded.types,
            "size": len(yielded.value) + len(yielded.types or ""),
            "most": max_bytes,
        }
        return bool(await self._database.write(self._sql["add_stream_value"], params))

    async def remove_stale(self, ref: AttemptRef) -> None:
        params: Params = {"namespace": ref.namespace, "id": ref.job_id, "attempt": ref.attempt}
        await self._database.write(self._sql["remove_old_stream_values"], params)

    async def resume(self, session: str, ref: AttemptRef) -> int:
        """Give an attempt the values that its checkpoint keeps, and return the earlier stream's length. Idempotent."""
        params: Params = {"namespace": ref.namespace, "id": ref.job_id, "attempt": ref.attempt}
        rows = await self._database.read(self._sql["measure_checkpoint_stream"], params)
        if not rows or rows[0][0] is None:
            return 0
        leased: Params = {**params, "session": session}
        await self._database.transaction(
            [(self._sql["move_checkpoint_stream"], leased), (self._sql["set_checkpoint_stream"], leased)]
        )
        await self.remove_stale(ref)
        return as_int(rows[0][0])

    async def find_advanced(self, readers: Sequence[tuple[AttemptRef, int]]) -> list[int]:
        """Return the indexes of the attempts that have a value at the given position, or are no longer running."""
        wanted = [(ref.namespace, ref.job_id, ref.attempt, position) for ref, position in readers]
        rows = await self._database.read(self._sql["find_advanced_streams"], {"readers": encode(wanted)})
        return [as_int(row[0]) for row in rows]

    async def list_values(self, ref: AttemptRef, *, after: int, limit: int) -> list[tuple[str, str | None]]:
        """Return the JSON and the types of each value."""
        params: Params = {
            "namespace": ref.namespace,
            "id": ref.job_id,
            "attempt": ref.attempt,
            "after": after,
            "limit": limit,
        }
        rows = await self._database.read(self._sql["list_stream_values"], params)
        return [(as_text(value), as_optional_text(types)) for value, types in rows]
