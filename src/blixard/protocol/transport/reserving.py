"""Keeps a client's waiting requests from taking the connections that its other requests need."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from blixard.protocol.transport.connections import HttpRequest, HttpResponse, Transport

MAX_LONG_POLLS = 20
"""The long polls in the main pool, where a client that submits and then waits needs only one connection."""


class ReservingTransport:
    """Moves all but a few long polls to a second pool. Endless streams cannot take turns, so they get a third."""

    def __init__(self, create_pool: Callable[[], Transport]) -> None:
        self._pools = defaultdict(create_pool, main=create_pool())
        self._polls = 0

    async def send(self, request: HttpRequest) -> HttpResponse:
        if request.is_endless:
            return await self._pools["streams"].send(request)
        if request.is_long_poll and self._polls >= MAX_LONG_POLLS:
            return await self._pools["polls"].send(request)
        self._polls += request.is_long_poll
        try:
            return await self._pools["main"].send(request)
        finally:
            self._polls -= request.is_long_poll

    async def close(self) -> None:
        """Close all connections. Idempotent; later requests reconnect."""
        for pool in list(self._pools.values()):
            await pool.close()
