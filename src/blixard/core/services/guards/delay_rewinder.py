"""Give delays and retries their length again after a clock that was ahead has been set back."""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from blixard.core.services.core import Core
from blixard.core.services.guards.clock_skew import AGREEMENT_SECONDS, MAX_CLOCK_DIFFERENCE_SECONDS
from blixard.core.services.guards.guarded_clock import MIN_STEP, SECOND
from blixard.core.storage.repositories.maintenance.clock import Rewind
from blixard.errors import StoreFull

REPEAT_SECONDS = 15.0
"""A rewind is repeated after this time, since a node stores the old time until it next compares the clocks."""


class DelayRewinder:
    """Compares only times that this process has read and a majority has shared.

    A restart or a single node's clock therefore moves nothing. Followers observe too, because they may lead next.
    """

    def __init__(self, core: Core) -> None:
        self._clock = core.clock
        self._cluster = core.cluster
        self._repository = core.repositories.clock
        self._offset: int | None = None
        """The difference between the time and the uptime at ``_seen_at``."""
        self._seen_at = 0
        self._since = 0
        """The last step forward, or else the first observation."""
        self._has_advanced = False
        self._rewind: Rewind | None = None
        self._runs: list[float] = []
        """The monotonic times at which the rewind has yet to be applied."""

    async def observe(self) -> None:
        """Record the time, and plan a rewind if it has stepped back. No step may be in doubt."""
        now = self._clock.now()
        offset = now - int(self._clock.boottime() * SECOND)
        size = 0 if self._offset is None else offset - self._offset
        if size < -MIN_STEP and self._cluster.clocks.has_majority:
            await self._cluster.compare_clocks()  # The last comparison may precede the step.
        if not self._cluster.clocks.has_majority:
            return
        if self._offset is None:
            self._since = now
        elif size < -MIN_STEP:
            self._record_step_back(now, size)
        elif size > MIN_STEP:
            self._record_step_forward(now, size)
        self._offset = offset
        self._seen_at = now

    def _record_step_back(self, now: int, size: int) -> None:
        skews = [abs(peer.skew) for peer in self._cluster.clocks.peers if abs(peer.skew) <= AGREEMENT_SECONDS]
        margin = int((MAX_CLOCK_DIFFERENCE_SECONDS + max(skews, default=0)) * SECOND)
        # If the clock was already ahead at the start, earlier processes may have stored future times too.
        since = self._since if self._has_advanced else min(self._since, now)
        until = now - size + MIN_STEP
        self._plan(
            Rewind(since=since, sleeps_since=since, until=until, size=size, at=self._seen_at + size, margin=margin)
        )
        self._since += size

    def _record_step_forward(self, now: int, size: int) -> None:
        last = self._rewind
        at = self._seen_at + size
        if last is not None and abs(last.size + size) <= MIN_STEP:
            # The step back was the mistake, and the delays that it moved would now end early.
            sleeps_since = last.sleeps_since + last.size
            until = now - size
            self._plan(replace(last, since=last.at, sleeps_since=sleeps_since, until=until, size=size, at=at))
        self._since = at
        self._has_advanced = True

    def _plan(self, rewind: Rewind) -> None:
        now = self._clock.monotonic()
        self._rewind = rewind
        self._runs = [now, now + REPEAT_SECONDS]

    async def apply(self) -> None:
        """Move the delays if that is due. Only the leader may, since its time decides which jobs start."""
        now = self._clock.monotonic()
        if self._rewind is not None and self._runs and self._runs[0] <= now:
            with contextlib.suppress(StoreFull):  # Maintenance must continue, so that pruning can free the disk.
                await self._repository.rewind_delays(self._rewind, self._clock)
                self._runs = [due for due in self._runs if due > now]
