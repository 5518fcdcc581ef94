"""Keeps a client's waiting requests from taking the connections that its other requests need."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from blixard.protocol.transport.connections import MAX_CONNECTIONS, HttpRequest, HttpResponse, Transport

MAX_LONG_POLLS = MAX_CONNECTIONS - 20


class ReservingTransport:
    """Limits the long polls in a pool. Endless streams cannot take turns, so they get a second pool."""

    def __init__(self, create_pool: Callable[[], Transport]) -> None:
        self._create_pool = create_pool
        self._pool = create_pool()
        self._stream_pool: Transport | None = None
        self._polls = asyncio.Semaphore(MAX_LONG_POLLS)

    async def send(self, request: HttpRequest) -> HttpResponse:
        if request.is_endless:
            self._stream_pool = self._stream_pool or self._create_pool()
            return await self._stream_pool.send(request)
        if request.is_long_poll:
            async with self._polls:
                return await self._pool.send(request)
        return await self._pool.send(request)

    async def close(self) -> None:
        """Close all connections. Idempotent; later requests reconnect."""
        await self._pool.close()
        if self._stream_pool is not None:
            await self._stream_pool.close()
