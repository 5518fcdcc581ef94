"""Read the order of a sequence, and what waits because of it.

Triggers maintain the order, and the dependency resolver starts the next job.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.state_machine import JobState
from blixard.errors import ConstraintFailed


class SequenceHead(msgspec.Struct, frozen=True):
    """The first unfinished job of a sequence. ``ahead`` counts it and the others that precede a waiting job."""

    id: str
    state: JobState
    ahead: int


def is_retry_cycle(error: ConstraintFailed) -> bool:
    """Return whether a retry failed because a job would wait for itself."""
    return "NOT NULL constraint failed: sequence_places.key" in str(error)


class SequenceRepository(Repository):
    async def find_head(self, namespace: str, job_id: str, limit: int) -> SequenceHead | None:
        """Return the head of a job's sequence, unless no job is ahead of it. At most ``limit`` jobs are counted."""
        params: Params = {"namespace": namespace, "id": job_id, "limit": limit}
        rows = await self._database.read(self._sql["find_sequence_head"], params)
        if not rows:
            return None
        head_id, state, ahead = rows[0]
        return SequenceHead(as_text(head_id), JobState(as_text(state)), as_int(ahead))

    async def find_workflow(self, namespace: str, job_id: str, keys: Sequence[str]) -> tuple[str, str] | None:
        """Return the id and key of a workflow that is in one of these sequences, among a job and its ancestors."""
        params: Params = {"namespace": namespace, "id": job_id, "keys": encode(keys)}
        rows = await self._database.read(self._sql["find_workflow_with_sequence"], params)
        return (as_text(rows[0][0]), as_text(rows[0][1])) if rows else None

    async def find_retry_cycles(self, namespace: str, ids: Sequence[str]) -> dict[str, str]:
        """Return the jobs that would wait for themselves if all were retried, each with a job or batch in its cycle."""
        rows = await self._database.read(self._sql["find_retry_cycles"], {"namespace": namespace, "ids": encode(ids)})
        return {as_text(job_id): as_text(waiter) for job_id, waiter in rows}

    async def update_borrowers(self, per_class: int, limit: int) -> int:
        """Store which top-level jobs ignore held places. Make at most ``limit`` changes, and return their number."""
        changes = await self._database.read(self._sql["list_borrower_changes"], {"most": per_class, "limit": limit})
        if changes:
            params: Params = {"changes": encode(changes)}
            await self._database.transaction(
                [(self._sql["delete_borrowers"], params), (self._sql["add_borrowers"], params)]
            )
        return len(changes)
