"""Maintenance queries. Each write does a bounded amount of work."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.state_machine import JobState

NO_LIMIT = -1
DeletedJob = tuple[str, str, range]
"""Namespace, id and attempt numbers, which identify the job's logs."""


class MaintenanceRepository(Repository):
    def _as_select(self, name: str, columns: str = "") -> Statement:
        """Turn a ``DELETE ... RETURNING`` statement into a query for the same rows, by default with its columns."""
        rest, _, returned = self._sql[name].sql.rstrip("; \n").removeprefix("DELETE").rpartition("RETURNING")
        return Statement(name=f"{name}_plan", sql=f"SELECT {columns or returned}{rest}")

    async def promote(self, now: int, limit: int) -> list[int]:
        """Make due jobs claimable; return the placement class of each."""
        rows = await self._database.write(self._sql["promote_jobs"], {"now": now, "limit": limit})
        return [as_int(row[0]) for row in rows]

    async def next_run_at(self) -> int | None:
        """Return when the next waiting job becomes due."""
        return as_optional_int((await self._database.read(self._sql["next_run_at"]))[0][0])

    async def expire(self, now: int, limit: int) -> int:
        """Expire jobs that have waited too long, and return how many."""
        return len(await self._database.write(self._sql["give_up_waiting"], {"now": now, "limit": limit}))

    async def next_expiry(self) -> int | None:
        """Return when the next waiting job expires."""
        rows = await self._database.read(self._sql["next_giving_up"])
        return as_int(rows[0][0]) if rows else None

    async def delete_finished(
        self, states: Sequence[JobState], since: int, before: int, limit: int, now: int
    ) -> tuple[list[DeletedJob], int]:
        """Delete the oldest jobs that finished in [since, before). Return them, and ``since`` for the next call."""
        params = _bind_finished(states, since, before, limit, now)
        rows = await self._database.write(self._sql["delete_finished_jobs"], params)
        return _to_deleted_jobs(rows), max((as_int(row[4]) for row in rows), default=since)

    async def list_old_logs(self, max_jobs: int, max_logs: int) -> list[DeletedJob]:
        """Return attempts that continuations have dropped and that still have logs, up to ``max_logs`` per job."""
        params: Params = {"limit": max_jobs, "logs": max_logs}
        return _to_deleted_jobs(await self._database.read(self._sql["list_old_logs"], params))

    async def record_pruned_logs(self, jobs: Sequence[DeletedJob]) -> None:
        """Record that the logs that ``list_old_logs`` returned are deleted."""
        await self._database.transaction(
            [
                (self._sql[name], {"namespace": namespace, "id": job_id, "attempt": attempts.stop - 1})
                for namespace, job_id, attempts in jobs
                for name in ("record_pruned_logs", "finish_pruning_logs")
            ]
        )

    async def count_finished(self, states: Sequence[JobState], before: int, now: int) -> int:
        """Return how many jobs ``delete_finished`` could delete now."""
        params = _bind_finished(states, 0, before, NO_LIMIT, now)
        rows = await self._database.read(self._as_select("delete_finished_jobs", "count(*)"), params)
        return as_int(rows[0][0])

    async def delete_named(self, namespace: str, ids: Sequence[str], *, dry_run: bool = False) -> list[DeletedJob]:
        """Delete those of ``ids`` that are finished and not awaited by other jobs. ``dry_run`` only returns them."""
        params: Params = {"namespace": namespace, "ids": encode(ids)}
        if dry_run:
            return _to_deleted_jobs(await self._database.read(self._as_select("delete_named_jobs"), params))
        return _to_deleted_jobs(await self._database.write(self._sql["delete_named_jobs"], params))

    async def delete_events(self, before: int, limit: int) -> int:
        return len(await self._database.write(self._sql["delete_events"], {"before": before, "limit": limit}))

    async def count_expired_events(self, before: int) -> int:
        rows = await self._database.read(self._sql["count_expired_events"], {"before": before})
        return as_int(rows[0][0])

    async def delete_old_homes(self, before: int, limit: int) -> int:
        """Delete up to ``limit`` sticky keys that were last used before a time, and return how many."""
        return len(await self._database.write(self._sql["delete_old_homes"], {"before": before, "limit": limit}))

    async def delete_ended_sessions(self, before: int, limit: int) -> int:
        params = {"before": before, "limit": limit}
        return len(await self._database.write(self._sql["delete_ended_sessions"], params))

    async def delete_unused_specs(self, before: int, step: int) -> int:
        """Delete all specs without jobs, checking ``step`` per write, and return how many."""
        return await self._sweep("end_of_spec_stretch", {"id": 0}, step, {"delete_unused_specs": {"before": before}})

    async def delete_unused_classes(self, before: int, step: int) -> int:
        """Delete all placement classes without specs, checking ``step`` per write, and return how many."""
        deletions = {"delete_unused_classes": {"before": before}, "delete_counts_of_missing_classes": {}}
        return await self._sweep("end_of_class_stretch", {"id": 0}, step, deletions)

    async def delete_unused_keys(self, now: int, step: int) -> int:
        """Delete all unused fair-share and limit keys, checking ``step`` per write, and return how many."""
        first_share = {"namespace": "", "queue": "", "key": ""}
        shares = await self._sweep("end_of_share_stretch", first_share, step, {"delete_unused_shares": {}})
        deletions = {"delete_unused_limit_keys": {"now": now}}
        return shares + await self._sweep("end_of_limit_key_stretch", {"id": 0}, step, deletions)

    async def delete_empty_batches(self, before: int, step: int) -> int:
        """Delete all batches without jobs, checking ``step`` per write, and return how many."""
        deletions = {"delete_empty_batches": {"before": before}}
        return await self._sweep("end_of_batch_stretch", {"namespace": "", "id": ""}, step, deletions)

    async def _sweep(self, find_end: str, key: Params, step: int, deletions: Mapping[str, Params]) -> int:
        """Run ``deletions`` on each range of a table after the primary key ``key``. Return the first one's row count.

        The statement ``find_end`` selects the key that ends a range of ``step`` rows.
        """
        removed = 0
        while True:
            start = {f"after_{column}": value for column, value in key.items()}
            ends = await self._database.read(self._sql[find_end], {**start, "limit": step})
            if not ends:
                return removed
            key = dict(zip(key, ends[0], strict=True))
            end = {f"last_{column}": value for column, value in key.items()}
            writes = [(self._sql[name], {**params, **start, **end}) for name, params in deletions.items()]
            counts = await self._database.transaction(writes)
            removed += counts[0]

    async def referenced_blobs(self, digests: Sequence[str]) -> set[str]:
        """Return the subset of ``digests`` that the database references."""
        rows = await self._database.read(self._sql["find_referenced_blobs"], {"digests": encode(digests)})
        return set(first_column(rows))


def _bind_finished(states: Sequence[JobState], since: int, before: int, limit: int, now: int) -> Params:
    return {"states": encode(states), "finished_since": since, "finished_before": before, "limit": limit, "now": now}


def _to_deleted_jobs(rows: Sequence[Row]) -> list[DeletedJob]:
    return [(as_text(row[0]), as_text(row[1]), range(as_int(row[3]) + 1, as_int(row[2]) + 1)) for row in rows]
