"""Maintenance queries. Each write does a bounded amount of work."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode, first_column
from blixard.core.storage.slices import split
from blixard.core.storage.statements import Repository
from blixard.domain.rules.limits import MAX_SLICE_BYTES

HOME_STEPS_PER_READ = 50
"""Finding unused sticky keys reads all placement classes, so one read serves this many writes."""
DeletedJob = tuple[str, str, range]
"""Namespace, id and attempt numbers, which identify the job's logs."""
FinishCursor = tuple[int, int]
"""A job's finish time and number."""
OLDEST: FinishCursor = (-(1 << 62), 0)
COUNT_STEP = 20_000
"""Number of jobs that one statement of a count checks, so that it neither times out nor keeps a reader for long."""


class Retention(msgspec.Struct, frozen=True, kw_only=True):
    """The finish times before which jobs are past their retention at the time ``now``."""

    completed_before: int
    failed_before: int
    now: int

    def params(self) -> Params:
        return {**msgspec.structs.asdict(self), "ids": "[]"}


class FinishedStretch(msgspec.Struct, frozen=True):
    """``size`` consecutive finished jobs, up to ``end``. ``expired`` holds the numbers of those that may be deleted."""

    size: int
    end: FinishCursor
    expired: list[int]


class MaintenanceRepository(Repository):
    def _as_select(self, name: str) -> Statement:
        """Turn a ``DELETE ... RETURNING`` statement into a query for the same rows."""
        rest, _, returned = self._sql[name].sql.rstrip("; \n").removeprefix("DELETE").rpartition("RETURNING")
        return Statement(name=f"{name}_plan", sql=f"SELECT {returned}{rest}")

    async def promote(self, now: int, limit: int) -> list[int]:
        """Make due jobs claimable; return the placement class of each."""
        params: Params = {"now": now, "limit": limit, "budget": MAX_SLICE_BYTES}
        rows = await self._database.write(self._sql["promote_jobs"], params)
        return [as_int(row[0]) for row in rows]

    async def next_run_at(self) -> int | None:
        """Return when the next waiting job becomes due."""
        return as_optional_int((await self._database.read(self._sql["next_run_at"]))[0][0])

    async def expire(self, now: int, limit: int) -> int:
        """Expire jobs that have waited too long, and return how many."""
        params: Params = {"now": now, "limit": limit, "budget": MAX_SLICE_BYTES}
        return len(await self._database.write(self._sql["give_up_waiting"], params))

    async def next_expiry(self) -> int | None:
        """Return when the next waiting job expires."""
        rows = await self._database.read(self._sql["next_giving_up"])
        return as_int(rows[0][0]) if rows else None

    async def list_finished(
        self, retention: Retention, after: FinishCursor, before: int, limit: int
    ) -> FinishedStretch:
        """Check the next ``limit`` jobs that finished before the time ``before``."""
        params: Params = {**retention.params(), "at": after[0], "seq": after[1], "before": before, "limit": limit}
        rows = await self._database.read(self._sql["list_finished_stretch"], params)
        end = max(((as_int(row[0]), as_int(row[1])) for row in rows), default=after)
        return FinishedStretch(len(rows), end, [as_int(row[1]) for row in rows if row[2]])

    async def list_expired_children(self, retention: Retention, parents: Sequence[int], limit: int) -> list[int]:
        """Return the numbers of up to ``limit`` jobs that the deletion of their parents has released."""
        params: Params = {**retention.params(), "parents": encode(parents), "limit": limit}
        return [as_int(row[0]) for row in await self._database.read(self._sql["list_expired_children"], params)]

    async def count_fitting(self, jobs: Sequence[int]) -> int:
        """Return how many of the first of these jobs one commit may change, which is at least one."""
        params: Params = {"seqs": encode(jobs), "budget": MAX_SLICE_BYTES}
        return as_int((await self._database.read(self._sql["count_fitting_jobs"], params))[0][0])

    async def delete_finished(self, retention: Retention, jobs: Sequence[int]) -> tuple[list[DeletedJob], list[int]]:
        """Delete those of the jobs that are still expired. Return them, and the numbers of possible parents."""
        params: Params = {**retention.params(), "seqs": encode(jobs)}
        rows = await self._database.write(self._sql["delete_finished_jobs"], params)
        return _to_deleted_jobs(rows), [as_int(row[4]) for row in rows if row[4] is not None]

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

    async def count_expired(self, retention: Retention) -> int:
        """Return how many jobs ``delete_finished`` could delete now."""
        total = 0
        cursor: FinishCursor | None = OLDEST
        while cursor is not None:
            count, cursor = await self._count_stretch(retention, cursor, COUNT_STEP)
            total += count
        return total

    async def count_few_expired(self, retention: Retention, limit: int) -> int | None:
        """Like ``count_expired``, but return None if that would check ``limit`` or more jobs."""
        count, cursor = await self._count_stretch(retention, OLDEST, limit)
        return count if cursor is None else None

    async def _count_stretch(
        self, retention: Retention, after: FinishCursor, limit: int
    ) -> tuple[int, FinishCursor | None]:
        before = max(retention.completed_before, retention.failed_before)
        params: Params = {**retention.params(), "at": after[0], "seq": after[1], "before": before, "limit": limit}
        ((count, last),) = await self._database.read(self._sql["count_expired_jobs"], params)
        return as_int(count), None if last is None else msgspec.json.decode(as_text(last), type=FinishCursor)

    async def delete_named(
        self, namespace: str, ids: Sequence[str], *, parents: Sequence[str] = (), dry_run: bool = False
    ) -> list[DeletedJob]:
        """Delete those of ``ids`` that are finished and not needed by other jobs. ``dry_run`` only returns them.

        The finished jobs among ``parents`` are deleted next, so they no longer need their children.
        """
        params: Params = {"namespace": namespace, "targets": encode(ids), "ids": encode([*ids, *parents])}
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

    async def delete_unused_homes(self, step: int) -> int:
        """Delete all sticky keys that no placement class names, ``step`` per write, and return how many."""
        removed = 0
        while unused := await self._database.read(
            self._sql["list_unused_homes"], {"limit": step * HOME_STEPS_PER_READ}
        ):
            for keys in split(unused, step):
                removed += len(await self._database.write(self._sql["delete_homes"], {"keys": encode(keys)}))
        return removed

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

    async def delete_empty_batches(self, before: int, unfilled_before: int, step: int) -> int:
        """Delete all batches without jobs, checking ``step`` per write, and return how many.

        ``unfilled_before`` replaces ``before`` for a batch from which no job was deleted.
        """
        deletions = {"delete_empty_batches": {"before": before, "unfilled_before": unfilled_before}}
        return await self._sweep("end_of_batch_stretch", {"namespace": "", "id": ""}, step, deletions)

    async def count_young_leftovers(self, before: int) -> int:
        """Return the number of unused specs and emptied batches that were stored at the time ``before`` or later."""
        return as_int((await self._database.read(self._sql["count_young_leftovers"], {"before": before}))[0][0])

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

    async def delete_unused_directory(self, before: int) -> bool:
        """Release the files of one input directory that nothing has used since ``before``. Return False if none."""
        return bool(await self._database.write(self._sql["delete_unused_directories"], {"before": before, "limit": 1}))

    async def find_replaced_blobs(self, digests: Sequence[str], before: int) -> dict[str, int]:
        """Return when the checkpoints with these files were replaced, if that was before ``before``."""
        rows = await self._database.read(
            self._sql["find_replaced_blobs"], {"digests": encode(digests), "before": before}
        )
        return {as_text(row[0]): as_int(row[1]) for row in rows}

    async def delete_replaced_blobs(self, before: int, limit: int) -> int:
        return len(await self._database.write(self._sql["delete_replaced_blobs"], {"before": before, "limit": limit}))

    async def referenced_blobs(self, digests: Sequence[str]) -> set[str]:
        """Return the subset of ``digests`` that the database references."""
        rows = await self._database.read(self._sql["find_referenced_blobs"], {"digests": encode(digests)})
        return set(first_column(rows))


def _to_deleted_jobs(rows: Sequence[Row]) -> list[DeletedJob]:
    return [(as_text(row[0]), as_text(row[1]), range(as_int(row[3]) + 1, as_int(row[2]) + 1)) for row in rows]
