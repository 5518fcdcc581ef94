"""Yielded values as nodes of 0.9 read them. A trigger copies each one to the job's stream."""

from __future__ import annotations

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int
from blixard.core.storage.statements import Repository
from blixard.domain.job_io.job_call import YieldedValue
from blixard.domain.lease import AttemptRef


class OldStreamRepository(Repository):
    async def add(self, session: str, ref: AttemptRef, yielded: YieldedValue, *, max_bytes: int) -> bool:
        """Store a value. Return False if the lease is lost, an earlier value is missing, or the stream is full."""
        if yielded.position == 0:
            await self.remove_stale(ref)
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
