"""Decide when a step of the system's clock is accepted, and whether this node's time is fit for maintenance."""

from __future__ import annotations

import contextlib
import datetime as dt
import math

from blixard.core.services.core import Core
from blixard.core.services.guards.delay_rewinder import DelayRewinder
from blixard.core.services.guards.guarded_clock import (
    DOUBT_SECONDS,
    LARGE_STEP,
    MIN_STEP,
    SECOND,
    ClockStep,
    GuardedClock,
)
from blixard.core.services.guards.pruning_delay import DELAY, PruningDelay
from blixard.core.services.views import to_datetime
from blixard.domain.text.quantities import format_duration
from blixard.errors import BlixardError, ConfigError, StoreFull
from blixard.protocol.troubles import CLOCK_JUMPED, Trouble
from blixard.system.platforms import IS_MACOS
from blixard.telemetry import Logger, LogThrottle

_HOW_TO_SET = "in System Settings" if IS_MACOS else "with `timedatectl set-ntp true`"
FACT = "clock_step"
"""The large step that the leader doubts, for its successor and for the other processes of its host."""
RELEASE_YEAR = 2026
EARLIEST_TIME = int(dt.datetime(RELEASE_YEAR, 1, 1, tzinfo=dt.UTC).timestamp()) * SECOND
PEER_WAIT_SECONDS = 5.0
"""How long a starting node waits for the time of the others, which may be starting too."""
LEADER_LAG_SECONDS = 10.0
"""A leader accepts a step after its followers, so that none stores the previous time once the delays have moved."""
STEP_DOWN_SECONDS = 60.0
"""Minimum interval between a node's attempts to step down, each of which interrupts writes."""
END_DOUBT = (
    f"correct the clock {_HOW_TO_SET}; if it is right, wait {DOUBT_SECONDS / 60:g} minutes or restart `blixard serve`"
)
_log = Logger("blixard.clock")


def check_year(now: int) -> None:
    """Raise ``ConfigError`` if the time precedes the year of this release, as on a host whose clock is not set yet."""
    if now < EARLIEST_TIME:
        raise ConfigError(
            f"the system's clock says {to_datetime(now):%Y-%m-%d}, but this release is from {RELEASE_YEAR}",
            hint=f"set the clock, for example {_HOW_TO_SET}, and start again; a test can set "
            "maintenance.time_guard to false",
        )


def describe_step(step: ClockStep) -> str:
    direction = "ahead" if step.size > 0 else "back"
    return f"system's clock has jumped {direction} by {format_duration(abs(step.size) / SECOND)}"


async def find_doubted_step(core: Core) -> ClockStep | None:
    """Return the step of this host's clock that this process or the one that runs maintenance doubts, if any."""
    if not isinstance(core.clock, GuardedClock):
        return None
    return core.clock.find_step() or await _find_followed_step(core)


async def _find_followed_step(core: Core) -> ClockStep | None:
    """Return the stored step if this process has the new time. It lapses, because its writer may have exited."""
    step = await core.repositories.store_facts.find(FACT, ClockStep, local=True)
    return step if step is not None and abs(core.clock.now() - step.at - step.size) < DELAY else None


class ClockGuard:
    def __init__(self, core: Core, clock: GuardedClock) -> None:
        self.delay = PruningDelay(core, clock)
        self._rewinder = DelayRewinder(core)
        self._core = core
        self._clock = clock
        self._facts = core.repositories.store_facts
        self._cluster = core.cluster
        self._was_leader = False
        self._peer_deadline = math.inf
        self._log_throttle = LogThrottle()
        self._next_step_down = -math.inf
        self._compared_step: ClockStep | None = None
        self._stored_step: ClockStep | None = None

    async def check_leadership(self) -> bool:
        """Handle any step, and return whether to run the leader's passes. Called before each round of maintenance."""
        self._clock.holds_steps = True
        is_leader = await self._core.database.is_leader()
        try:
            self._was_leader = await self._check(is_leader=is_leader)
        except BlixardError as error:
            self._was_leader = False
            if is_leader and self._log_throttle.admit(type(error)):
                _log.warning("the check of the clock failed and will be retried", error=str(error))
        self._report_step()
        return self._was_leader

    async def _check(self, *, is_leader: bool) -> bool:
        if not await self._wait_for_peers():
            return False
        step = self._clock.find_step()
        # Other nodes may have stepped too, and a single comparison can be distorted by a pause.
        if step != self._compared_step or self._cluster.clocks.error:
            await self._cluster.compare_clocks()
            if step != self._compared_step and self._cluster.clocks.error:
                self._compared_step = step
                return False
            self._compared_step = step
        if error := self._cluster.clocks.error:
            self._clock.correct(int(error * SECOND))
            if is_leader:
                self._step_down(error)
            return False
        if is_leader and not self._was_leader:
            await self._take_over(step)
        if step is not None and self._is_acceptable(step, is_leader=is_leader):
            await self._accept(step, is_leader=is_leader)
            step = None
        if self._clock.find_step() is None:
            await self._rewinder.observe()
        if is_leader:
            await self._rewinder.apply()
            await self._store(step if step is not None and step.is_large else None)
            await self.delay.update_if_due()
        return is_leader

    async def _wait_for_peers(self) -> bool:
        """Return whether the clock has been compared with a majority since the start, or that has timed out."""
        now = self._clock.monotonic()
        self._peer_deadline = min(self._peer_deadline, now + PEER_WAIT_SECONDS)
        if now < self._peer_deadline:
            clocks = await self._cluster.compare_clocks()
            if not (clocks.has_majority or clocks.error):
                return False
            self._peer_deadline = now
        return True

    def _step_down(self, error: float) -> None:
        if self._clock.monotonic() >= self._next_step_down:
            self._next_step_down = self._clock.monotonic() + STEP_DOWN_SECONDS
            self._cluster.step_down(f"its clock differs from the majority's by {abs(error):,.0f} s")

    async def _take_over(self, own_step: ClockStep | None) -> None:
        """Complete a step that the previous leader or process doubted, if this process has the new time."""
        step = await self._facts.find(FACT, ClockStep)
        self._stored_step = step
        if step is not None and own_step is None:
            elapsed = self._clock.now() - step.at
            has_lasted = elapsed > step.size - MIN_STEP if step.size > 0 else elapsed < -MIN_STEP
            if has_lasted:
                await self._move_delays(step, step.at + LARGE_STEP)
                self.delay.begin_after_step(step)
        await self.delay.update()

    def _is_acceptable(self, step: ClockStep, *, is_leader: bool) -> bool:
        clocks = self._cluster.clocks
        if not clocks.has_majority or self._clock.system.now() < EARLIEST_TIME:
            return False
        lag = LEADER_LAG_SECONDS if is_leader and clocks.peers else 0
        return not step.is_large or clocks.is_confirmed or self._clock.get_step_age() >= DOUBT_SECONDS + lag

    async def _accept(self, step: ClockStep, *, is_leader: bool) -> None:
        if is_leader:
            await self._move_delays(step, self._clock.now())
        until = self._clock.now()
        self._clock.accept(step)
        self.delay.begin_after_step(step)
        _log.warning("accepted a step of the system's clock", seconds=round(step.size / SECOND))
        if is_leader:
            await self.delay.update()
            await self._move_delays(step, until)  # for what was stored during the first call

    async def _move_delays(self, step: ClockStep, until: int) -> None:
        since = max(step.at, until - abs(step.size) + 1)  # A moved time must lie outside, or it would move again.
        with contextlib.suppress(StoreFull):  # A lasting doubt would keep pruning from freeing the disk.
            await self._core.repositories.clock.move_times(since, until, step.size)

    async def _store(self, step: ClockStep | None) -> None:
        if step != self._stored_step:
            with contextlib.suppress(StoreFull):
                await (self._facts.delete(FACT) if step is None else self._facts.put(FACT, step))
                self._stored_step = step

    async def holds_pruning(self) -> bool:
        """Return whether the time or a retention period has changed too recently for automatic deletion."""
        if not self._clock.holds_steps and await self._follows_doubted_step():
            return True
        if await self.delay.is_active() or self._clock.find_step() is not None:
            return True
        clocks = self._cluster.clocks
        return bool(clocks.error) or clocks.may_be_ahead

    async def _follows_doubted_step(self) -> bool:
        return await _find_followed_step(self._core) is not None or bool(self._clock.get_recent_advance())

    async def refresh_alerts(self) -> None:
        self._report_step()
        await self.delay.is_active()

    def _report_step(self) -> None:
        step = self._clock.find_step()
        clocks = self._cluster.clocks
        # The alert about skew describes a node that follows the majority.
        if step is None or clocks.error or (clocks.has_majority and not step.is_large):
            self._core.guard_alerts.clear(CLOCK_JUMPED)
            return
        text = f"The {describe_step(step)}, so jobs keep the previous time and nothing is pruned"
        self._core.guard_alerts.report(Trouble(code=CLOCK_JUMPED, text=text, unblock=END_DOUBT))
