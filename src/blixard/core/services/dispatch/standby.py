"""Keeps the cost of a change in the store from growing with the number of waiting workers."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable

SMALL_FLEET = 8
"""Up to this many waiting syncs all watch the store."""
PAUSE_PER_SYNC = 0.005
MAX_PAUSE = 1.0
"""Less than ``PREFER_SECONDS``, so that a preferred worker sees a job before the others may take it."""


class Standby:
    """Of the waiting syncs that want the same jobs, the oldest watches the store, and the others pause between checks.

    When it leaves, the next takes over at once. A pause therefore delays only news for one particular worker, such as a
    cancellation.
    """

    def __init__(self) -> None:
        self._demands: dict[str, Hashable] = {}
        self._groups: dict[Hashable, dict[str, asyncio.Event]] = {}

    def join(self, session: str, demand: Hashable) -> bool:
        """Add a session's sync to those with the same ``demand``, and return whether it should ``pause``."""
        if self._demands.get(session) != demand:
            self.leave(session)
            self._demands[session] = demand
            self._groups.setdefault(demand, {})[session] = asyncio.Event()
        return len(self._demands) > SMALL_FLEET and next(iter(self._groups[demand])) != session

    def leave(self, session: str) -> None:
        if (demand := self._demands.pop(session, None)) is None:
            return
        group = self._groups[demand]
        del group[session]
        if group:
            next(iter(group.values())).set()
        else:
            del self._groups[demand]

    async def pause(self, session: str, seconds: float, interrupt: asyncio.Event) -> None:
        """Pause for at most ``seconds``, or until this sync takes over or ``interrupt`` is set."""
        events = self._groups[self._demands[session]][session], interrupt
        waits = [asyncio.ensure_future(event.wait()) for event in events]
        seconds = min(seconds, PAUSE_PER_SYNC * len(self._demands), MAX_PAUSE)
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()
