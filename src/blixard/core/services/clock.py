"""Clocks and random numbers backed by the operating system."""

from __future__ import annotations

import random
import sys
import time

MAX_STEP_SECONDS = 2.0
if sys.platform == "linux":
    _BOOT_CLOCK = time.CLOCK_BOOTTIME
elif sys.platform == "darwin":
    _BOOT_CLOCK = time.CLOCK_MONOTONIC  # Unlike ``time.monotonic``, it advances while a Mac sleeps.
else:
    _BOOT_CLOCK = None


class SystemClock:
    def now(self) -> int:
        return time.time_ns() // 1_000

    def monotonic(self) -> float:
        return time.monotonic()

    def boottime(self) -> float:
        return time.monotonic() if _BOOT_CLOCK is None else time.clock_gettime(_BOOT_CLOCK)

    def random(self) -> float:
        return random.random()  # noqa: S311 -- used for retry jitter, not for security


class ColocatedClock(SystemClock):
    """The clock of a worker that runs on the same host as its only control plane.

    The two are suspended together and usually paused together (``docker pause``). As in the rescuer, a gap between
    readings is therefore capped: it counts for at most ``MAX_STEP_SECONDS``. If only the worker was paused, its
    next sync reports the lost leases.
    """

    def __init__(self) -> None:
        self._seen_at = self.monotonic()
        self._elapsed = 0.0

    def boottime(self) -> float:
        now = self.monotonic()
        self._elapsed += min(now - self._seen_at, MAX_STEP_SECONDS)
        self._seen_at = now
        return self._elapsed
