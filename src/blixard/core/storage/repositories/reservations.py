"""The large jobs for which workers hold back smaller ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode
from blixard.core.storage.statements import Repository

MAX_SEARCHED_JOBS = 2_000
MAX_SEARCHED_CHILDREN = 200


class Reservation(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's reservation in one namespace."""

    job: int | None = None
    """The sequence number of the large job."""
    reserved_at: int | None = None
    """When the worker began to reserve. A change of the job does not restart this time."""
    outlasting: tuple[str, ...] = ()
    """The ids of the jobs that kept running throughout a reservation that lapsed."""


class SizedLease(msgspec.Struct, frozen=True, array_like=True):
    """A leased job that holds some of its worker's CPUs or memory."""

    id: str
    claimed_at: int
    cpus: float
    memory_mb: int


class DueJob(msgspec.Struct, frozen=True):
    """A due job's place in the claim order."""

    lane: int
    seq: int
    rank: int


class ReservedJob(msgspec.Struct, frozen=True, array_like=True):
    """A due job, and the session that reserves for it."""

    session: str
    id: str
    rank: int
    class_id: int


class ReservationRepository(Repository):
    async def find(self, session: str, namespace: str) -> Reservation:
        """Return a worker's reservation, which is empty if it has never had one."""
        rows = await self._database.read(self._sql["find_reservation"], {"session": session, "namespace": namespace})
        if not rows:
            return Reservation()
        job, reserved_at, outlasting = rows[0]
        ids = msgspec.json.decode(as_text(outlasting), type=tuple[str, ...])
        return Reservation(job=as_optional_int(job), reserved_at=as_optional_int(reserved_at), outlasting=ids)

    async def put(self, session: str, namespace: str, reservation: Reservation, since: int) -> bool:
        """Store a reservation. Return False if another worker has reserved for its job after ``since``."""
        params: Params = {
            "session": session,
            "namespace": namespace,
            "job": reservation.job,
            "reserved_at": reservation.reserved_at,
            "outlasting": encode(reservation.outlasting),
            "since": since,
        }
        return bool(await self._database.write(self._sql["put_reservation"], params))

    async def list_sized_leases(self, session: str, namespace: str) -> list[SizedLease]:
        rows = await self._database.read(self._sql["list_sized_leases"], {"session": session, "namespace": namespace})
        return msgspec.convert(rows, list[SizedLease])

    async def find_job_to_reserve(self, session: str, lanes: Mapping[int, int], since: int) -> DueJob | None:
        """Return the first of the lanes' next jobs for which no other worker has reserved after ``since``.

        ``lanes`` maps each lane to the place of its next claimable class.
        """
        params: Params = {"session": session, "lanes": encode(list(lanes.items())), "since": since}
        rows = await self._database.read(self._sql["find_job_to_reserve"], params)
        return DueJob(*map(as_int, rows[0])) if rows else None

    async def list_needed(self, session: str, namespace: str, awaited: Sequence[str]) -> list[DueJob]:
        """Return each lane's first due job that is in ``awaited``, or descends from such a job or a running one."""
        params: Params = {
            "session": session,
            "namespace": namespace,
            "awaited": encode(awaited[: MAX_SEARCHED_JOBS // 2]),
            "width": MAX_SEARCHED_CHILDREN,
            "limit": MAX_SEARCHED_JOBS,
        }
        return [DueJob(*map(as_int, row)) for row in await self._database.read(self._sql["list_needed_jobs"], params)]

    async def list_reserved(self, sessions: Sequence[str], namespace: str, since: int) -> list[ReservedJob]:
        """Return the due jobs for which these workers have reserved after ``since``."""
        params: Params = {"sessions": encode(sessions), "namespace": namespace, "since": since}
        return msgspec.convert(await self._database.read(self._sql["list_reserved_jobs"], params), list[ReservedJob])

    async def list_outlasting(self, sessions: Sequence[str], namespace: str, limit: int) -> list[str]:
        """Return the ids of running jobs that outlasted a reservation on one of these workers."""
        params: Params = {"sessions": encode(sessions), "namespace": namespace, "limit": limit}
        return [as_text(row[0]) for row in await self._database.read(self._sql["list_outlasting_jobs"], params)]
