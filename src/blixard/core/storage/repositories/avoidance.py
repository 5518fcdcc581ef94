"""The recent failures of each worker, and the placement classes of jobs that avoid those workers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import GRANT_REFUSALS
from blixard.domain.rules.placement import AVOIDANCE

Write = tuple[Statement, Params]
_MOVE_STATEMENTS = (
    "add_avoiding_class",
    "copy_avoiding_specs",
    "discount_avoiding_jobs",
    "count_avoiding_jobs",
    "move_avoiding_jobs",
)


class FailingLease(msgspec.Struct, frozen=True):
    """A leased job whose failure is about to be stored."""

    ref: AttemptRef
    seq: int
    spec_id: int
    class_id: int
    run_at: int
    retries_failure: bool
    retries_loss: bool
    refused_by: frozenset[str]
    """The sessions that have refused its grants since it became due."""


class WorkerFailures(msgspec.Struct, frozen=True):
    """How often a worker has recently failed a key, and when it last did."""

    key: str
    session: str
    count: int
    at: int


def _failures_from_row(row: Row) -> WorkerFailures:
    return WorkerFailures(as_text(row[0]), as_text(row[1]), as_int(row[2]), as_int(row[3]))


class AvoidanceRepository(Repository):
    async def find_leases(self, session: str, refs: Sequence[AttemptRef]) -> list[FailingLease]:
        """Return those of the attempts that the session holds."""
        params: Params = {"session": session, "refs": encode(refs), "refusals": encode(GRANT_REFUSALS)}
        return [
            FailingLease(
                ref=refs[as_int(row[0])],
                seq=as_int(row[1]),
                spec_id=as_int(row[2]),
                class_id=as_int(row[3]),
                run_at=as_int(row[4]),
                retries_failure=bool(row[5]),
                retries_loss=bool(row[6]),
                refused_by=msgspec.json.decode(as_text(row[7]), type=frozenset[str]),
            )
            for row in await self._database.read(self._sql["find_failing_leases"], params)
        ]

    async def list_for_session(self, session: str, since: int) -> list[WorkerFailures]:
        rows = await self._database.read(self._sql["list_failures_of_session"], {"session": session, "since": since})
        return [_failures_from_row(row) for row in rows]

    async def list_for_keys(self, keys: Iterable[str], since: int) -> list[WorkerFailures]:
        params: Params = {"keys": encode(list(keys)), "since": since}
        rows = await self._database.read(self._sql["list_failures_of_keys"], params)
        return [_failures_from_row(row) for row in rows]

    async def find_due_time(self, lane: int) -> int | None:
        """Return since when the lane's next job has been due, or None if it has none."""
        rows = await self._database.read(self._sql["find_lane_due_time"], {"lane": lane})
        return as_optional_int(rows[0][0])

    async def find_urgent_time(self, lane: int, parts: int) -> int | None:
        """Return when one of the lane's next jobs has waited for ``1 / parts`` of the time until its deadline."""
        rows = await self._database.read(self._sql["find_lane_urgent_time"], {"lane": lane, "parts": parts})
        return as_optional_int(rows[0][0])

    async def find_latest_claim(self, sessions: list[str]) -> int | None:
        """Return when these workers claimed the newest of the jobs that they hold."""
        rows = await self._database.read(self._sql["find_latest_claim"], {"sessions": encode(sessions)})
        return as_optional_int(rows[0][0])

    def build_record(self, failures: WorkerFailures, window: int) -> list[Write]:
        """Build the writes that count a worker's failures, and delete those that are older than ``window``."""
        session = failures.session
        added: Params = {"session": session, "key": failures.key, "failures": failures.count, "at": failures.at}
        return [
            (self._sql["add_worker_failures"], {**added, "window": window}),
            (self._sql["delete_failures_of_session"], {"session": session, "before": failures.at - window}),
        ]

    def build_reset(self, key: str, before: int) -> Write:
        """Build the write that deletes all workers' earlier failures of a key."""
        return self._sql["delete_failures_of_key"], {"key": key, "before": before}

    def build_move(self, session: str, jobs: Sequence[int], class_id: int, key: str, now: int) -> list[Write]:
        """Build the writes that move leased jobs to a copy of their class with this ``avoidance_key``."""
        params: Params = {
            "session": session,
            "jobs": encode(jobs),
            "class_id": class_id,
            "label": AVOIDANCE,
            "key": key,
            "now": now,
        }
        return [(self._sql[name], params) for name in _MOVE_STATEMENTS]

    async def commit(self, writes: Sequence[Write]) -> None:
        await self._database.transaction(writes)
