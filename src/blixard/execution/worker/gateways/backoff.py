"""Backoff between retries of calls to the control plane."""

from __future__ import annotations

import asyncio

from blixard.domain.clock import Clock

INITIAL_SECONDS = 0.05
MAX_SECONDS = 1.0
"""Kept short so that a worker notices a recovered server well within its lease, which is ten seconds by default."""
MAX_SESSION_DELAY = 10.0
STABLE_SESSION_SECONDS = 30.0
"""A session that has lasted this long resets the delay."""


class Backoff:
    """Exponential backoff with jitter, so that workers do not all retry at the same moment."""

    def __init__(self, clock: Clock, max_seconds: float = MAX_SECONDS) -> None:
        self._max_seconds = max_seconds
        self._clock = clock
        self._next = INITIAL_SECONDS

    async def pause(self) -> None:
        seconds = self._next * (0.5 + self._clock.random() / 2)
        self._next = min(self._next * 2, self._max_seconds)
        await asyncio.sleep(seconds)


class SessionBackoff:
    """Delays each new session for longer while sessions keep being lost, as when two servers share an address."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._backoff = Backoff(clock, MAX_SESSION_DELAY)
        self._opened_at = clock.monotonic()
        self._was_lost = False

    def record_loss(self) -> None:
        self._was_lost = True

    async def wait_to_open(self) -> None:
        if self._clock.monotonic() - self._opened_at >= STABLE_SESSION_SECONDS:
            self._backoff = Backoff(self._clock, MAX_SESSION_DELAY)
        elif self._was_lost:
            await self._backoff.pause()
        self._was_lost = False
        self._opened_at = self._clock.monotonic()
