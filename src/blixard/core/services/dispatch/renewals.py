"""Renew a session's leases with as few writes as the rescuer needs."""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.core.services.dispatch.session_cache import SessionCache
from blixard.core.services.maintenance.rescuer import RENEWAL_FRACTION
from blixard.domain.lease import SyncRequest, get_poll_seconds
from blixard.domain.worker import SessionState

IDLE_WRITE_SECONDS = 60.0
"""A worker without jobs stores a renewal this often, so that a failing disk is noticed, and so is its recovery."""


async def renew(core: Core, namespace: str, request: SyncRequest, cache: SessionCache) -> SessionState | None:
    """Renew the session's leases if a renewal is due, and return the session's state."""
    sessions = core.repositories.sessions
    lease_seconds = core.config.lease_seconds
    now = core.clock.monotonic()
    if now - cache.renewed_at >= RENEWAL_FRACTION * lease_seconds:
        extension = 0.0
        if request.wants_extension:
            extension = max(get_poll_seconds(lease_seconds), request.wanted_lease - lease_seconds)
        needs_write = (
            request.heeds_recalls
            or extension != cache.extension
            or now - cache.stored_at >= IDLE_WRITE_SECONDS
            or core.database.staleness() is not None  # Another node may run the rescuer.
        )
        if needs_write or not sessions.heartbeats.record(request.session, core.clock.now()):
            number = 0 if request.only_renews else request.number
            state = await sessions.renew(namespace, request.session, number, core.clock.now(), extension)
            cache.renewed_at = max(cache.renewed_at, now)  # only on success, so that a failed renewal is retried
            cache.stored_at = now
            cache.extension = extension
            return state
        cache.renewed_at = now
    stored = await sessions.find_local(request.session)
    return stored.session.state if stored else None
