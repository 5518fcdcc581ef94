"""Delay automatic pruning after the time has leapt ahead or a retention period has become shorter."""

from __future__ import annotations

import asyncio
import contextlib

from msgspec.structs import replace

from blixard.core.services.core import ControlPlaneConfig, Core
from blixard.core.services.guards.guarded_clock import LARGE_STEP, MIN_STEP, SECOND, ClockStep, GuardedClock
from blixard.core.services.retention import FACT, Delay, Periods, PruningRecord
from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.maintenance import Retention
from blixard.domain.text.quantities import format_duration, plural
from blixard.errors import Unavailable
from blixard.protocol.troubles import PRUNING_DELAYED, Trouble
from blixard.telemetry import Logger

DELAY = 3600 * SECOND
HEARTBEAT = 3600 * SECOND
"""Interval at which an idle store is written, so that a restart is not mistaken for a long outage."""
UPDATE_SECONDS = 60.0
MAX_CHECKED_AT_START = 1_000
"""Number of jobs that a count may check while startup or the maintenance loop waits for it."""
_log = Logger("blixard.retention")


class PruningDelay:
    """The process that prunes jobs maintains the record. The others only read it, because their settings may differ."""

    def __init__(self, core: Core, clock: GuardedClock) -> None:
        self._core = core
        self._clock = clock
        self._repositories = core.repositories
        self._periods = core.retention.latest
        self._lock = asyncio.Lock()
        self._next_update = 0.0
        self._new_delay: Delay | None = None
        """A delay that this process has begun, until it leads and can put it in the record."""
        self._unsaved: PruningRecord | None = None
        """The record while it cannot be stored, so that a delay also ends on a full disk."""
        self._uncounted: PruningRecord | None = None
        """The record, if its delay lacks the count."""

    async def start(self, *, is_server: bool) -> None:
        """Check the store before this process runs jobs. Long breaks are normal in embedded mode, and delay nothing."""
        with contextlib.suppress(Unavailable):
            record = await self._load()
            if is_server:
                await self._check_downtime(record)
            is_standalone = self._core.database.staleness() is None
            if is_standalone and (is_server or record is None):
                await self.update()

    async def _check_downtime(self, record: PruningRecord | None) -> None:
        # Jobs and sessions may have been written with the same wrong time, whereas the record follows a correction.
        written_at = record.written_at if record else await self._repositories.clock.find_last_write()
        now = self._clock.now()
        downtime = now - written_at
        # A similar break does not renew an unfinished delay, or a server run briefly every week would never prune.
        previous = record.for_time.downtime if record and record.for_time else 0
        if written_at and downtime > max(LARGE_STEP, 2 * previous):
            reason = f"the server started {format_duration(downtime / SECOND)} after the store's last write"
            self._new_delay = Delay(now + DELAY, reason, downtime=downtime)
            self._clock.may_be_ahead = True

    def begin_after_step(self, step: ClockStep) -> None:
        """Begin a delay for an accepted step. One that is shorter than an hour delays pruning by its own length."""
        if step.size > 0:
            reason = f"the clock has jumped ahead by {format_duration(step.size / SECOND)}"
            self._new_delay = Delay(self._clock.now() + min(step.size, DELAY), reason)

    async def update_if_due(self) -> None:
        if self._clock.monotonic() >= self._next_update:
            await self.update()

    async def update(self) -> None:
        """Begin and end delays in the record."""
        async with self._lock:
            stored = await self._load()
            self._periods = self._core.retention.resolve(stored)
            now = self._clock.now()
            record = await self._check_retention(stored or await self._make_first_record(now), now)
            delays = _select_active(self._clock.now(), record.for_time, self._new_delay)
            record = replace(record, for_time=max(delays, key=lambda delay: delay.until, default=None))
            if record != stored or self._unsaved or abs(now - record.written_at) > HEARTBEAT:
                await self._save(replace(record, written_at=now))
            self._new_delay = None
            self._uncounted = record if record.for_retention and record.for_retention.lacks_count else None
            self._report(record)
        self._next_update = self._clock.monotonic() + UPDATE_SECONDS

    async def count_deletions(self) -> dict[str, int]:
        """Add the number of affected jobs to the delay of a shorter period. This takes seconds in a large store."""
        counted = self._uncounted
        if counted is None or (delay := counted.for_retention) is None:
            return {}
        shorter, previous = _build_retentions(counted.periods, delay)
        maintenance = self._repositories.maintenance
        count = await maintenance.count_expired(shorter) - await maintenance.count_expired(previous)
        async with self._lock:
            record = await self._load()
            if record is not None and record.for_retention == delay:  # `prune` may have ended it meanwhile.
                delay = _add_count(delay, count)
                await self._save(replace(record, for_retention=delay))
                _log.warning(delay.reason)
            self._uncounted = None
        return {}

    async def _make_first_record(self, now: int) -> PruningRecord:
        """Assume that the defaults applied so far if the store has jobs that these periods would not have left.

        Periods under an hour are probably mistakes, so for them any finished job counts. If there are too many jobs
        to check, the safe assumption is that some have expired.
        """
        defaults = ControlPlaneConfig().periods
        if not self._list_shorter(defaults):
            return PruningRecord(self._periods)
        is_brief = min(self._periods.values()) * SECOND < DELAY
        at = now + DELAY if is_brief else await self._repositories.clock.find_last_write() - DELAY
        count = await self._count_few(_build_retention(self._periods, at))
        return PruningRecord(self._periods if count == 0 else defaults)

    async def _check_retention(self, record: PruningRecord, now: int) -> PruningRecord:
        delay = record.for_retention
        if self._list_shorter(record.periods):
            if delay is None or self._list_shorter(delay.periods) or _is_from_future(delay, now):
                return replace(record, for_retention=await self._begin_delay(record.periods, now + DELAY))
            if now < delay.until:
                return record
        return replace(record, periods=self._periods, for_retention=None)

    def _list_shorter(self, previous: Periods) -> list[str]:
        return [name for name, seconds in self._periods.items() if seconds < previous.get(name, 0)]

    async def _begin_delay(self, previous: Periods, until: int) -> Delay:
        changes = " and ".join(
            f"storage.{name} went from {format_duration(previous[name])} to {format_duration(self._periods[name])}"
            for name in self._list_shorter(previous)
        )
        delay = Delay(until, changes, self._periods, lacks_count=True)
        after, before = [await self._count_few(retention) for retention in _build_retentions(previous, delay)]
        return delay if after is None or before is None else _add_count(delay, after - before)

    async def _count_few(self, retention: Retention) -> int | None:
        try:
            return await self._repositories.maintenance.count_few_expired(retention, MAX_CHECKED_AT_START)
        except Unavailable:  # Maintenance waits for this delay.
            return None

    async def end(self) -> None:
        """End the delays after an explicit ``prune``, except that of periods which it has not applied."""
        async with self._lock:
            self._new_delay = None
            if (stored := await self._load()) is None:
                return
            record = replace(stored, for_time=None)
            delay = record.for_retention
            applied = self._core.retention.resolve(stored)
            if delay is not None and all(applied.get(name, 0) <= kept for name, kept in delay.periods.items()):
                record = replace(record, periods=delay.periods, for_retention=None)
            if record != stored:
                await self._save(record)

    async def has_shorter_periods(self) -> bool:
        """Return whether ``prune`` would apply a shorter retention period than the one that was last applied."""
        record = await self._load()
        self._periods = self._core.retention.resolve(record)
        return record is not None and bool(self._list_shorter(record.periods))

    async def is_active(self) -> bool:
        """Return whether pruning is delayed, and update the alert."""
        async with self._lock:
            record = await self._load(local=True)
            return record is not None and self._report(record)

    def _report(self, record: PruningRecord) -> bool:
        now = self._clock.now()
        delays = _select_active(now, record.for_time)
        if record.for_retention is not None and now < record.for_retention.until:
            delays.append(record.for_retention)
        if not delays:
            self._core.guard_alerts.clear(PRUNING_DELAYED)
            return False
        until = to_datetime(max(delay.until for delay in delays))
        reasons = ", and ".join(delay.reason for delay in delays)
        prune = "`blixard prune`"
        if record.for_retention in delays:
            prune += ", which applies a shorter period only if it is set explicitly"
        alert = Trouble(
            code=PRUNING_DELAYED,
            text=f"Automatic pruning waits until {until:%Y-%m-%d %H:%M} UTC, because {reasons}",
            unblock=f"correct the clock or the setting if it is wrong; otherwise wait, or run {prune}",
        )
        self._core.guard_alerts.report(alert)
        return True

    async def _load(self, *, local: bool = False) -> PruningRecord | None:
        return self._unsaved or await self._repositories.store_facts.find(FACT, PruningRecord, local=local)

    async def _save(self, record: PruningRecord) -> None:
        try:
            await self._repositories.store_facts.put(FACT, record)
            self._unsaved = None
        except Unavailable:
            if self._core.database.staleness() is not None:  # Another node may write the record meanwhile.
                raise
            self._unsaved = record


def _build_retention(periods: Periods, at: int) -> Retention:
    return Retention(
        completed_before=at - int(periods["completed_retention"] * SECOND),
        failed_before=at - int(periods["failed_retention"] * SECOND),
        now=at,
    )


def _build_retentions(previous: Periods, delay: Delay) -> tuple[Retention, Retention]:
    """Return what expires at the end of a delay, with and without the periods that it shortens."""
    shorter = {name: min(seconds, delay.periods.get(name, seconds)) for name, seconds in previous.items()}
    return _build_retention(shorter, delay.until), _build_retention(previous, delay.until)


def _select_active(now: int, *delays: Delay | None) -> list[Delay]:
    return [delay for delay in delays if delay is not None and now < delay.until and not _is_from_future(delay, now)]


def _is_from_future(delay: Delay, now: int) -> bool:
    """Return whether the clock has been set back since the delay began."""
    return delay.until > now + DELAY + MIN_STEP


def _add_count(delay: Delay, count: int) -> Delay:
    return replace(delay, reason=f"{delay.reason}, which will delete {plural(count, 'more job')}", lacks_count=False)
