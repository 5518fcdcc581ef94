"""Renewals that only the rescuer in this process needs to see, and that are therefore not stored."""

from __future__ import annotations

from collections.abc import Collection


class Heartbeats:
    """Passes renewals from a server's syncs to its rescuer. In any other process, no session is watched."""

    def __init__(self) -> None:
        self._seen_at: dict[str, int] = {}
        self._renewed: set[str] = set()

    def record(self, session: str, now: int) -> bool:
        """Renew a session. Return False if the renewal must be stored instead, because the session is not watched."""
        if session not in self._seen_at:
            return False
        self._seen_at[session] = now
        self._renewed.add(session)
        return True

    def get_seen_at(self, session: str) -> int:
        """Return the time of a watched session's last heartbeat, or 0."""
        return self._seen_at.get(session, 0)

    def take_renewed(self) -> set[str]:
        """Return the sessions that have had a heartbeat since the last call."""
        renewed, self._renewed = self._renewed, set()
        return renewed

    def watch(self, sessions: Collection[str]) -> None:
        """Accept heartbeats only for these sessions. The rescuer must call this before it expires another one."""
        self._seen_at = {session: self.get_seen_at(session) for session in sessions}
