"""Follows which store answers at a server's address."""

from __future__ import annotations

import logging
import math
import time
from collections import deque

from blixard.protocol.route import ORIGIN_HEADER, STORE_HEADER, STORES_SEEN_HEADER
from blixard.protocol.transport.connections import HttpResponse

MAX_STORES = 8
ALTERNATION_SECONDS = 60.0
"""Two returns to an earlier store within this time mean that several are running. One may be a corrected mistake."""
ONE_STORE_HINT = "stop all servers but one, or join them in a cluster with `blixard cluster init`"
logger = logging.getLogger(__name__)


class StoreTracker:
    """Logs when the store changes. ``expected`` is ``storage.id``.

    The server enforces ``request_headers``, which name that ID, or else the origin of the first store that accepted a
    request. A store that refused says nothing, because it may be the wrong one.
    """

    def __init__(self, address: str, expected: str) -> None:
        self.request_headers = {STORE_HEADER: expected} if expected else {}
        self._address = address
        self._seen: deque[str] = deque(maxlen=MAX_STORES)
        self._returned_at = -math.inf
        self._alternated_at = -math.inf
        self._logged_at = -math.inf

    @property
    def latest(self) -> str | None:
        return self._seen[-1] if self._seen else None

    def list_alternating(self) -> list[str]:
        """Return the last two stores if they have recently answered in turn."""
        is_recent = time.monotonic() - self._alternated_at < ALTERNATION_SECONDS
        return sorted((self._seen[-2], self._seen[-1])) if is_recent else []

    def report(self) -> dict[str, str]:
        """Return the header with which a worker makes the server raise an alert, if two stores answer."""
        alternating = self.list_alternating()
        return {STORES_SEEN_HEADER: ", ".join(alternating)} if alternating else {}

    def observe(self, response: HttpResponse) -> None:
        """Record a Blixard server's response."""
        if not self.request_headers and response.status < 400 and (origin := response.headers.get(ORIGIN_HEADER)):
            self.request_headers = {ORIGIN_HEADER: origin}
        store = response.headers.get(STORE_HEADER)
        if not store:
            return
        if not self._seen:
            self._seen.append(store)
        elif store != self._seen[-1]:
            self._record_change(self._seen[-1], store)

    def _record_change(self, previous: str, store: str) -> None:
        now = time.monotonic()
        if store in self._seen:
            if now - self._returned_at < ALTERNATION_SECONDS:
                self._alternated_at = now
            self._returned_at = now
        self._seen.append(store)
        if not self.list_alternating():
            logger.warning(
                "the store at %s has changed from %s to %s; unless it was restored or moved, check that the server's "
                "volume is mounted",
                self._address,
                previous,
                store,
            )
        elif now - self._logged_at >= ALTERNATION_SECONDS:
            self._logged_at = now
            logger.error("two stores answer at %s, %s and %s; %s", self._address, previous, store, ONE_STORE_HINT)
