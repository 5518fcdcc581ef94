"""Worker sessions. A session is one run of a worker process."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.heartbeats import Heartbeats
from blixard.core.storage.repositories.rows import as_float, as_int, as_optional_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.worker import Registration, SessionState, WorkerOffer, WorkerSession

MAX_QUICK_SESSIONS = 200
MAX_LISTED = 10_000
_offer_decoder = msgspec.json.Decoder(WorkerOffer)


class WatchedSession(msgspec.Struct, frozen=True):
    """The fields of a session that the rescuer monitors."""

    id: str
    state: SessionState
    host: str
    renewals: int
    extension: float


class StoredSession(msgspec.Struct, frozen=True):
    """A session with its namespace, its highest sync number, and the id of the token that registered it."""

    namespace: str
    session: WorkerSession
    last_number: int
    token: str


def _session_from_row(row: Row, heartbeats: Heartbeats) -> StoredSession:
    session = WorkerSession(
        id=as_text(row[0]),
        name=as_text(row[2]),
        offer=_offer_decoder.decode(as_text(row[3])),
        state=SessionState(as_text(row[4])),
        host=as_text(row[5]),
        pid=as_int(row[6]),
        interpreter=as_text(row[7]),
        registered_at=as_int(row[8]),
        seen_at=max(as_int(row[9]), heartbeats.get_seen_at(as_text(row[0]))),
        renewals=as_int(row[10]),
        cordoned_at=as_optional_int(row[13]),
        leased=as_int(row[14]) if len(row) > 14 else 0,
        problem=as_text(row[15]) if len(row) > 15 else "",
    )
    return StoredSession(as_text(row[1]), session, as_int(row[11]), as_text(row[12]))


class SessionRepository(Repository):
    renewals = 0
    """Number of renewals made through this object. Watches do not report them."""

    @cached_property
    def heartbeats(self) -> Heartbeats:
        return Heartbeats()

    async def add(self, namespace: str, session: str, registration: Registration, now: int, *, token: str) -> None:
        """Register a session. Idempotent."""
        params: Params = {
            "id": session,
            "namespace": namespace,
            "name": registration.name,
            "offer": encode(registration.offer),
            "host": registration.host,
            "pid": registration.pid,
            "interpreter": registration.interpreter,
            "now": now,
            "token": token,
        }
        await self._database.write(self._sql["add_session"], params)

    async def find(self, session: str) -> StoredSession | None:
        rows = await self._database.read(self._sql["find_session"], {"id": session})
        return _session_from_row(rows[0], self.heartbeats) if rows else None

    async def find_local(self, session: str) -> StoredSession | None:
        """Return a session, preferring the local replica, which may lag briefly."""
        rows = await self._database.read(self._sql["find_session"].local_read(), {"id": session})
        return _session_from_row(rows[0], self.heartbeats) if rows else await self.find(session)

    async def find_interrupted(self, sessions: Sequence[str], since: int) -> set[int]:
        """Return the indexes of the sessions that may have a drain, a cancellation, or a recall after ``since``."""
        statement = self._sql["find_interrupted_sessions"].quick_if(len(sessions) <= MAX_QUICK_SESSIONS)
        rows = await self._database.read(statement, {"sessions": encode(sessions), "since": since})
        return {as_int(row[0]) for row in rows}

    async def list_live(self, namespace: str) -> list[WorkerSession]:
        """Return online and draining sessions (at most 10,000) with the leases that each holds."""
        params: Params = {"namespace": namespace, "limit": MAX_LISTED}
        rows = await self._database.read(self._sql["list_sessions"], params)
        return [_session_from_row(row, self.heartbeats).session for row in rows]

    async def list_watched(self) -> list[WatchedSession]:
        rows = await self._database.read(self._sql["list_watched_sessions"])
        return [
            WatchedSession(as_text(r[0]), SessionState(as_text(r[1])), as_text(r[2]), as_int(r[3]), as_float(r[4]))
            for r in rows
        ]

    async def renew(
        self, namespace: str, session: str, sync_number: int, now: int, extension: float
    ) -> SessionState | None:
        """Record a sync and return the session's state, or None if the session has ended."""
        params: Params = {
            "namespace": namespace,
            "session": session,
            "number": sync_number,
            "now": now,
            "extension": extension,
        }
        try:
            rows = await self._database.write(self._sql["renew_session"], params)
        finally:  # even if the outcome is unknown
            self.renewals += 1
        return SessionState(as_text(rows[0][0])) if rows else None

    async def drain(self, namespace: str, session: str) -> bool:
        return bool(await self._database.write(self._sql["drain_session"], {"namespace": namespace, "id": session}))

    async def cordon(self, namespace: str, session: str, since: int | None) -> bool:
        """Cordon a session as of ``since``, or uncordon it if that is None. Return whether the session is alive."""
        params: Params = {"namespace": namespace, "id": session, "cordoned_at": since}
        return bool(await self._database.write(self._sql["cordon_session"], params))

    async def find_problem(self, session: str) -> str:
        rows = await self._database.read(self._sql["find_session_problem"], {"id": session})
        return as_text(rows[0][0]) if rows else ""

    async def set_problem(self, session: str, problem: str) -> None:
        await self._database.write(self._sql["set_session_problem"], {"id": session, "problem": problem})

    async def expire(self, session: str, renewals: int, now: int) -> bool:
        """Expire a session unless it has been renewed in the meantime, and return whether it was expired."""
        params: Params = {"id": session, "renewals": renewals, "now": now}
        return bool(await self._database.write(self._sql["expire_session"], params))

    async def close(self, namespace: str, session: str, now: int, *, token: str) -> bool:
        params: Params = {"namespace": namespace, "id": session, "now": now, "token": token}
        return bool(await self._database.write(self._sql["close_session"], params))
