"""Schedules. A tick and its job are stored in one transaction."""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Sequence

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import (
    as_int,
    as_optional_int,
    as_optional_text,
    as_text,
    encode,
    first_column,
)
from blixard.core.storage.slices import map_in_turns
from blixard.core.storage.statements import Repository
from blixard.domain.rules.limits import MAX_AFTER
from blixard.domain.schedule import Schedule, ScheduleDeclaration, ScheduleOrigin
from blixard.domain.state_machine import JobState
from blixard.protocol.schedules import ScheduleRun

_decoder = msgspec.json.Decoder(Schedule)
_origin_decoder = msgspec.json.Decoder(ScheduleOrigin)
_declaration_decoder = msgspec.json.Decoder(ScheduleDeclaration)


class StoredSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A stored schedule.

    ``next_at`` is None if it is paused or has no more ticks. ``problem`` explains why the last tick created no job.
    """

    id: str
    namespace: str
    name: str
    schedule: Schedule
    is_paused: bool
    revision: int
    next_at: int | None
    last_tick: int | None
    last_job: str | None
    fired: int
    skipped: int
    problem: str | None
    created_at: int
    updated_at: int
    origin: ScheduleOrigin | None = None
    declaration: ScheduleDeclaration | None = None

    @property
    def anchor(self) -> int:
        """The time from which intervals are counted: the creation time, rounded down to a second."""
        return self.created_at // 1_000_000 * 1_000_000


class ScheduleUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """Changes to a schedule after a tick."""

    last_tick: int
    next_at: int | None
    last_job: str | None
    fired: int
    skipped: int
    problem: str | None = None


def _schedule_from_row(row: Row) -> StoredSchedule:
    return StoredSchedule(
        id=as_text(row[0]),
        namespace=as_text(row[1]),
        name=as_text(row[2]),
        schedule=_decoder.decode(as_text(row[3])),
        is_paused=bool(row[4]),
        revision=as_int(row[5]),
        next_at=as_optional_int(row[6]),
        last_tick=as_optional_int(row[7]),
        last_job=as_optional_text(row[8]),
        fired=as_int(row[9]),
        skipped=as_int(row[10]),
        problem=as_optional_text(row[11]),
        created_at=as_int(row[12]),
        updated_at=as_int(row[13]),
        origin=None if row[14] is None else _origin_decoder.decode(as_text(row[14])),
        declaration=None if row[15] is None else _declaration_decoder.decode(as_text(row[15])),
    )


class ScheduleRepository(Repository):
    async def add(self, new: StoredSchedule) -> bool:
        """Store a schedule. Return False if its name is taken."""
        params: Params = {
            "id": new.id,
            "namespace": new.namespace,
            "name": new.name,
            "body": encode(new.schedule),
            "is_paused": new.is_paused,
            "next_at": new.next_at,
            "now": new.created_at,
            "origin": encode(new.origin) if new.origin else None,
            "declaration": encode(new.declaration) if new.declaration else None,
        }
        return bool(await self._database.write(self._sql["add_schedule"], params))

    async def update(self, changed: StoredSchedule, now: int) -> bool:
        """Store a changed copy of a schedule. Return False if it was changed since it was read."""
        params: Params = {
            "id": changed.id,
            "revision": changed.revision,
            "body": encode(changed.schedule),
            "is_paused": changed.is_paused,
            "next_at": changed.next_at,
            "problem": changed.problem,
            "now": now,
            "origin": encode(changed.origin) if changed.origin else None,
            "declaration": encode(changed.declaration) if changed.declaration else None,
        }
        return bool(await self._database.write(self._sql["change_schedule"], params))

    async def set_problem(self, schedule: StoredSchedule, problem: str) -> None:
        """Record why a schedule does not fire. Its next tick or change clears the problem."""
        if schedule.problem != problem:
            params: Params = {"id": schedule.id, "revision": schedule.revision, "problem": problem}
            await self._database.write(self._sql["set_schedule_problem"], params)

    async def remove(self, namespace: str, name: str) -> bool:
        return bool(await self._database.write(self._sql["remove_schedule"], {"namespace": namespace, "name": name}))

    async def find(self, namespace: str, name: str) -> StoredSchedule | None:
        rows = await self._database.read(self._sql["find_schedule"], {"namespace": namespace, "name": name})
        return _schedule_from_row(rows[0]) if rows else None

    async def list_after(self, namespace: str, after: str, limit: int) -> list[StoredSchedule]:
        params: Params = {"namespace": namespace, "after": after, "limit": limit}
        return await map_in_turns(_schedule_from_row, await self._database.read(self._sql["list_schedules"], params))

    async def get_name(self, namespace: str, schedule_id: str) -> str | None:
        rows = await self._database.read(self._sql["find_schedule_name"], {"namespace": namespace, "id": schedule_id})
        return as_text(rows[0][0]) if rows else None

    async def get_names_by_id(self, namespace: str, schedule_ids: Collection[str]) -> dict[str, str]:
        """Map the ids of the schedules that exist to their names."""
        params: Params = {"namespace": namespace, "ids": encode(sorted(schedule_ids))}
        rows = await self._database.read(self._sql["find_schedule_names"], params)
        return {as_text(row[0]): as_text(row[1]) for row in rows}

    async def list_failing(self, namespace: str, limit: int) -> list[StoredSchedule]:
        """Return active schedules whose newest job failed or whose last tick created no job."""
        params: Params = {"namespace": namespace, "limit": limit}
        return [
            _schedule_from_row(row) for row in await self._database.read(self._sql["list_failing_schedules"], params)
        ]

    async def list_runs(self, namespace: str, schedules: Sequence[str], limit: int) -> dict[str, list[ScheduleRun]]:
        """Map each schedule id to its most recent runs, newest first."""
        params: Params = {"namespace": namespace, "schedules": encode(schedules), "limit": limit}
        found: dict[str, list[ScheduleRun]] = {schedule: [] for schedule in schedules}
        for row in await self._database.read(self._sql["list_runs"], params):
            at = dt.datetime.fromtimestamp(as_int(row[3]) / 1e6, tz=dt.UTC)
            run = ScheduleRun(
                job=as_text(row[1]), state=JobState(as_text(row[2])), at=at, reason=as_optional_text(row[4])
            )
            found[as_text(row[0])].append(run)
        return found

    async def list_unfinished_runs(self, schedule: StoredSchedule, *, with_backfills: bool) -> list[str]:
        """Return a schedule's newest unfinished jobs, or without ``with_backfills``, its manual and retried ones."""
        params: Params = {
            "namespace": schedule.namespace,
            "schedule": schedule.id,
            "with_backfills": with_backfills,
            "limit": MAX_AFTER,
        }
        return first_column(await self._database.read(self._sql["list_unfinished_runs"], params))

    async def chain_runs(self, namespace: str, ids: Sequence[str]) -> tuple[list[str], list[tuple[Statement, Params]]]:
        """Prepare a retry of ``ids`` in which no two jobs of a schedule that forbids overlap run together.

        Return the jobs that follow an earlier one in ``ids``, in order, and the writes that must precede the retry.
        """
        rows = await self._database.read(self._sql["pair_runs"], {"namespace": namespace, "ids": encode(ids)})
        later = [as_text(row[0]) for row in rows if row[2] is not None]
        params: Params = {"pairs": encode([row[1:] for row in rows])}
        names = ("release_following_runs", "unchain_runs", "chain_runs", "mark_chained_runs", "mark_following_runs")
        return later, [(self._sql[name], params) for name in names if rows]

    async def count(self, namespace: str) -> int:
        return as_int((await self._database.read(self._sql["count_schedules"], {"namespace": namespace}))[0][0])

    async def list_due(self, now: int, limit: int) -> list[StoredSchedule]:
        """Return schedules of all namespaces with a due tick."""
        rows = await self._database.read(self._sql["list_due_schedules"], {"now": now, "limit": limit})
        return [_schedule_from_row(row) for row in rows]

    async def next_at(self) -> int | None:
        """Return when the next tick of any schedule is due."""
        return as_optional_int((await self._database.read(self._sql["next_schedule_at"]))[0][0])

    def build_copy_tick(self, namespace: str, original: str, copy: str, now: int) -> tuple[Statement, Params]:
        """Build a write that gives a new job the tick of another, if that has one."""
        return self._sql["copy_tick"], {"namespace": namespace, "original": original, "copy": copy, "now": now}

    def build_guard(self, schedule: StoredSchedule) -> tuple[Statement, Params]:
        """Build a write that fails its transaction with ``ConstraintFailed`` if the schedule has since changed."""
        return self._sql["guard_schedule"], {"id": schedule.id, "revision": schedule.revision}

    def advance(self, schedule: StoredSchedule, by: ScheduleUpdate, now: int) -> tuple[Statement, Params]:
        """Build the write that records ticks as processed."""
        changes: Params = msgspec.structs.asdict(by)
        return self._sql["advance_schedule"], {
            **changes,
            "id": schedule.id,
            "revision": schedule.revision,
            "now": now,
        }

    async def apply(self, statements: Sequence[tuple[Statement, Params]]) -> None:
        """Execute the writes atomically. Raises ``ConstraintFailed`` if a guard fails."""
        await self._database.transaction(statements)
