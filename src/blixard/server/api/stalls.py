"""Measures how long the event loop is blocked, by how late a timer fires."""

from __future__ import annotations

import asyncio
from collections import deque
from time import monotonic

SAMPLE_SECONDS = 0.25
"""A stall can be longer than measured by this much. A shorter interval would keep an idle server busy."""
WINDOW_SECONDS = 120.0
"""Longer than common scrape intervals, so that a scrape sees every stall."""


class StallMonitor:
    def __init__(self) -> None:
        self._delays: deque[tuple[float, float]] = deque()

    @property
    def longest(self) -> float:
        """The longest delay within the window, in seconds."""
        return max((delay for _, delay in self._delays), default=0.0)

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            due_at = monotonic() + SAMPLE_SECONDS
            await asyncio.sleep(SAMPLE_SECONDS)
            now = monotonic()
            self._delays.append((now, max(0.0, now - due_at)))
            while self._delays[0][0] < now - WINDOW_SECONDS:
                self._delays.popleft()
