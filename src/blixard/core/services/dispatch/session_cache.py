"""What a server remembers about a worker between its syncs."""

from __future__ import annotations

import asyncio

from blixard.core.storage.repositories.sessions import StoredSession
from blixard.domain.rules.placement import SHARED
from blixard.domain.worker import SessionState


class SessionCache:
    """The cached state of a live session. It can be rebuilt from the store."""

    def __init__(self, stored: StoredSession) -> None:
        self.session = stored.session
        self.last_number = stored.last_number
        self.owner = (stored.namespace, stored.token)
        self.is_shared = SHARED in stored.session.offer.labels
        """Whether the worker serves all namespaces."""
        self.namespace = None if self.is_shared else stored.namespace
        """The only namespace that the worker serves, if any."""
        self.has_synced = False
        """False until this process serves a sync: a crashed server may already have handled the same number."""
        self.renewed_at = float("-inf")
        self.stored_at = float("-inf")
        """The time of the last renewal that was written to the store."""
        self.renewal: asyncio.Task[SessionState | None] | None = None
        """The latest renewal outside a sync, which may still be waiting for the writer."""
        self.extension = 0.0
        """The extension that the last stored renewal granted."""
        self.awaited_lanes: frozenset[int] = frozenset()
        """The lanes that the waiting sync would claim from."""
        self.expected_lane: int | None = None
        """The lane of a job that is being stored for the waiting sync."""
        self.is_saturated = False
        """Whether the last claim was filled and no lane was blocked. If so, the next skips checking the limits."""
        self.is_busy = False
        """Whether the worker is remote and had jobs at its last sync."""
        self.is_stopping = False
        """Whether the worker is remote and exits after its current work."""
        self.is_prompted = False
        """Whether the worker has not synced since ``prompt_busy_workers``."""
        self.problem = None if stored.last_number else ""
        """The stored fault of the worker's host, or None if it is unknown."""
        self.lock = asyncio.Lock()
        self.interrupt = asyncio.Event()
        self.waiting = 0
