"""A server that gives prepared responses."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Mapping

from blixard.protocol.transport.connections import (
    CHUNK_BYTES,
    ConnectionBroken,
)


@dataclasses.dataclass
class Canned:
    """An answer with a status; ``is_broken``: its body never comes."""

    status: int
    is_broken: bool = False
    reason: str = ""
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    is_closed: bool = False
    body: bytes = b"body"

    async def read(self) -> bytes:
        if self.is_broken:
            raise ConnectionBroken("cut")
        return self.body

    async def iter_chunks(self, size: int = CHUNK_BYTES) -> AsyncIterator[bytes]:
        del size
        yield await self.read()

    async def close(self) -> None:
        self.is_closed = True
