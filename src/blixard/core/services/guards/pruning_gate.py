"""The gate in front of everything that deletes stored data automatically. An explicit ``prune`` bypasses it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence


class PruningGate:
    """Open unless one of the ``holds`` returns true."""

    def __init__(self, holds: Sequence[Callable[[], Awaitable[bool]]]) -> None:
        self._holds = holds

    async def is_open(self) -> bool:
        """Return whether data may be deleted now. Raises ``Unavailable`` if the store cannot be read."""
        for is_held in self._holds:
            if await is_held():
                return False
        return True

    async def is_closed(self) -> bool:
        return not await self.is_open()
