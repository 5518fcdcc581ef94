"""Pass the items of an asynchronous stream to another thread in batches, since each switch of threads is slow."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Generic, TypeVar

from blixard.client.links.direct import client_closed_error

MAX_READ_AHEAD = 500
T = TypeVar("T")


class ReadAhead(Generic[T]):
    """Buffers a stream whose items are never None. Both methods run on the stream's event loop."""

    def __init__(self, stream: AsyncIterator[T]) -> None:
        self._stream = stream
        self._items: asyncio.Queue[T | None] = asyncio.Queue(MAX_READ_AHEAD)
        self._has_ended = False
        self._error: Exception | None = None

    async def fill(self) -> None:
        """Read the stream until it ends or fails. Run this as a background task."""
        try:
            async for item in self._stream:
                await self._items.put(item)
        except asyncio.CancelledError:
            self._error = client_closed_error()
            raise
        except Exception as error:  # noqa: BLE001 -- take() raises it after the items that preceded it
            self._error = error
        finally:
            self._has_ended = True
            if self._items.empty():
                self._items.put_nowait(None)  # Wake a waiting call.
            if isinstance(self._stream, AsyncGenerator):
                await self._stream.aclose()

    async def take(self) -> list[T]:
        """Wait for items and return all that have arrived. At the end, return none or raise the stream's error."""
        taken = [] if self._has_ended else [await self._items.get()]
        taken += [self._items.get_nowait() for _ in range(self._items.qsize())]
        items = [item for item in taken if item is not None]
        if not items and self._error is not None:
            raise self._error
        return items
