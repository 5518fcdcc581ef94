"""Reclaim the leases of dead workers by watching renewal counters, without comparing wall clocks."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from blixard.core.storage.repositories.leases import EndedJob, LeaseRepository
from blixard.core.storage.repositories.sessions import SessionRepository, WatchedSession
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import LOCAL_SESSION
from blixard.domain.worker import SessionState
from blixard.errors import StoreUnavailable
from blixard.system.locks import boot_id, is_free

RENEWAL_FRACTION = 1 / 6
"""Minimum time between stored renewals, as a fraction of the lease. The rescuer waits this much longer."""
MAX_GAP_FRACTION = 1 / 5
"""A late pass counts for at most this fraction of the lease, or for two intervals if that is more."""


class RescuerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """``interval`` is the time between passes in seconds."""

    lease_seconds: float = 10.0
    interval: float = 1.0
    step: int = 1_000


class _Observation(msgspec.Struct):
    renewals: int
    stalled_for: float


class Rescuer:
    """Expires sessions that stop renewing their leases.

    A session expires after the rescuer has seen no renewal for the lease time, ``RENEWAL_FRACTION`` of it and the
    session's extension, or immediately when its lock is released. The timers reset when the store is unwritable or the
    rescuer restarts, and a pause of the rescuer counts only in part. Clock jumps cannot expire a session.
    """

    def __init__(
        self,
        sessions: SessionRepository,
        leases: LeaseRepository,
        clock: Clock,
        config: RescuerConfig,
        lock_directory: Path | None,
        check_store: Callable[[], Awaitable[None]],
    ) -> None:
        self._sessions = sessions
        self._leases = leases
        self._clock = clock
        self._config = config
        self._lock_directory = lock_directory
        self._check_store = check_store
        self._host = boot_id()
        self._watched: list[WatchedSession] = []
        self._watched_as_of = 0
        """The renewal count at the time the sessions were read."""
        self._seen: dict[str, _Observation] = {}
        self._last_pass: float | None = None
        self._store_check_failed = False
        """Whether the last write check of the store failed."""

    def reset(self) -> None:
        """Reset all timers, for example because another process was watching in the meantime."""
        self._seen.clear()
        self._last_pass = None

    async def run_once(self) -> dict[str, int]:
        """Check every session once. Return the numbers of expired sessions and reclaimed leases."""
        if self._needs_store_check():
            await self._check_renewals()
        self._watched_as_of = self._sessions.renewals
        self._watched = await self._sessions.list_watched()
        # The clock is read last, so that a slow pass does not count the time before a renewal against its session.
        return await self._expire_sessions(self._elapsed())

    async def run_if_unchanged(self) -> dict[str, int]:
        """Advance the timers, reading the store only after a renewal or when a lease is in doubt."""
        has_renewals = self._watched_as_of != self._sessions.renewals
        return await (
            self.run_once() if has_renewals or self._needs_store_check() else self._expire_sessions(self._elapsed())
        )

    def _needs_store_check(self) -> bool:
        return self._store_check_failed or any(
            s.stalled_for > self._config.lease_seconds / 2 for s in self._seen.values()
        )

    async def _expire_sessions(self, elapsed: float) -> dict[str, int]:
        watched = [w for w in self._watched if w.id != LOCAL_SESSION]
        for session_id in self._sessions.heartbeats.take_renewed():
            self._seen.pop(session_id, None)
        stale = [w for w in watched if self._is_alive(w) and self._has_expired(w, elapsed)]
        self._sessions.heartbeats.watch({w.id for w in watched if self._is_alive(w)} - {w.id for w in stale})
        # Expiry is conditional on the renewal count, so a session that renewed after it was read keeps its leases even
        # if this process stalls.
        expired = [w.id for w in stale if await self._sessions.expire(w.id, w.renewals, self._clock.now())]
        counts = {"sessions_expired": len(expired), "leases_lost": 0}
        dead = [w.id for w in watched if not self._is_alive(w)] + expired
        for session_id in dead:
            counts["leases_lost"] += await self._reclaim_leases(session_id)
        if len(watched) < len(self._watched) and self._is_sandbox_host_gone():
            ended = await self._leases.revoke_local_runs(self._is_sandbox_host_gone, self._clock.now())
            counts["leases_lost"] += _count_visible(ended)
        alive = {w.id for w in watched} - set(dead)
        self._seen = {key: value for key, value in self._seen.items() if key in alive}
        return counts

    async def _check_renewals(self) -> None:
        """Raise ``StoreUnavailable`` and reset the timers if workers cannot renew because the store is unwritable."""
        self._store_check_failed = True
        try:
            await self._check_store()
        except StoreUnavailable:
            self.reset()
            raise
        self._store_check_failed = False

    def _elapsed(self) -> float:
        """Return the seconds since the last pass, capped because workers could not renew if this process stalled."""
        now = self._clock.monotonic()
        elapsed = 0.0 if self._last_pass is None else now - self._last_pass
        self._last_pass = now
        return min(elapsed, max(2 * self._config.interval, MAX_GAP_FRACTION * self._config.lease_seconds))

    @staticmethod
    def _is_alive(session: WatchedSession) -> bool:
        return session.state in {SessionState.ONLINE, SessionState.DRAINING}

    def _has_expired(self, session: WatchedSession, elapsed: float) -> bool:
        if self._is_lock_free(session):
            return True
        observation = self._seen.get(session.id)
        if observation is None or observation.renewals != session.renewals:
            self._seen[session.id] = _Observation(session.renewals, 0.0)
            return False
        observation.stalled_for += elapsed
        return observation.stalled_for >= self._config.lease_seconds * (1 + RENEWAL_FRACTION) + session.extension

    def _is_lock_free(self, session: WatchedSession) -> bool:
        """Return whether a worker from this host and boot is known to be dead, along with all its supervisors.

        A missing lock file proves nothing: the worker may be about to create it. A dangling link does, because
        a worker's lock is removed only after it has exited.
        """
        if self._lock_directory is None or not self._host or session.host != self._host:
            return False
        path = self._lock_directory / f"{session.id}.lock"
        return os.path.lexists(path) and is_free(path)

    def _is_sandbox_host_gone(self) -> bool:
        return self._lock_directory is not None and is_free(self._lock_directory.parent / "boxes/host.lock")

    async def _reclaim_leases(self, session: str) -> int:
        reclaimed = 0
        while ended := await self._leases.revoke(
            session,
            refs=None,
            message="the job's worker was lost",
            limit=self._config.step,
            now=self._clock.now(),
        ):
            reclaimed += _count_visible(ended)
        if self._lock_directory is not None:
            (self._lock_directory / f"{session}.lock").unlink(missing_ok=True)
        return reclaimed


def _count_visible(ended: list[EndedJob]) -> int:
    """Omit the hidden runs of sandboxes, whose class is 0."""
    return sum(job.class_id != 0 for job in ended)
