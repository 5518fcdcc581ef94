"""Estimate job durations per function from the jobs that a worker has run."""

from __future__ import annotations

import math

PREFETCH_SECONDS = 0.5
"""Seconds of work to prefetch per free slot. A sync under load takes tens of milliseconds, so this covers about ten."""
LONG_SECONDS = 5.0
"""The estimate for an unseen function. It also caps every sample, so that an outlier's effect fades."""
WINDOW = 50
"""The window of the moving average, in jobs."""


class JobDurations:
    """The moving mean and standard deviation of one function's job durations."""

    __slots__ = ("_count", "_mean", "_square")

    def __init__(self) -> None:
        self._count = 0
        self._mean = 0.0
        self._square = 0.0

    def record(self, seconds: float) -> None:
        seconds = min(max(seconds, 0.0), LONG_SECONDS)
        self._count = min(self._count + 1, WINDOW)
        self._mean += (seconds - self._mean) / self._count
        self._square += (seconds * seconds - self._square) / self._count

    @property
    def estimate(self) -> float:
        """The estimated duration of the next job in seconds. A spec that mixes short and long jobs counts as long."""
        if not self._count or self._mean + self._deviation > PREFETCH_SECONDS:
            return LONG_SECONDS
        return self._mean

    def count_within(self, seconds: float) -> float:
        """Return how many consecutive jobs are likely to finish within ``seconds``.

        Solves ``n * mean + sqrt(n) * stddev = seconds`` for ``n``.
        """
        if not self._count or self._mean <= 0:
            return math.inf if self._count else 0.0
        deviation = self._deviation
        return ((math.sqrt(deviation * deviation + 4 * self._mean * seconds) - deviation) / (2 * self._mean)) ** 2

    @property
    def _deviation(self) -> float:
        return math.sqrt(max(self._square - self._mean * self._mean, 0.0))
