"""Turn due ticks into jobs, exactly once, however many schedulers run.

One transaction inserts the tick's job and advances the schedule, and it fails if the schedule has changed. A deposed
leader, a concurrent process or a crash therefore cannot duplicate or lose a tick.
"""

from __future__ import annotations

import msgspec

from blixard.core.services.automation.schedules import build_tick_request, tick_job_id
from blixard.core.services.jobs.submissions import SubmissionService
from blixard.core.services.maintenance.config import SchedulerConfig
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.core.storage.repositories.schedules import ScheduleRepository, ScheduleUpdate, StoredSchedule
from blixard.core.storage.slices import PASS_SECONDS
from blixard.domain.clock import Clock
from blixard.domain.rules.error_reasons import ErrorReason, has_reason
from blixard.domain.schedule import DueTicks, OverlapPolicy, due_ticks, lacks_timezone
from blixard.errors import BlixardError, CallerError, ConstraintFailed, StoreFull, Unavailable
from blixard.telemetry import Logger


class Scheduler:
    def __init__(
        self,
        schedules: ScheduleRepository,
        submissions: SubmissionService,
        jobs: JobRepository,
        clock: Clock,
        config: SchedulerConfig,
    ) -> None:
        self._schedules = schedules
        self._submissions = submissions
        self._jobs = jobs
        self._clock = clock
        self._config = config
        self._log = Logger("scheduler")

    async def run_once(self) -> dict[str, int]:
        """Process due ticks for up to ``PASS_SECONDS``, and return the numbers of ticks fired and skipped.

        A tick stays due if the disk is full, ``MAX_CLASSES`` is reached or its time zone is missing. The error is then
        raised after the other schedules.
        """
        counts = {"ticks_fired": 0, "ticks_skipped": 0}
        refused: dict[str, BlixardError] = {}
        worked = 0.0  # Refused ticks do not count: they come first in every pass, and would starve the others.
        for _ in range(self._config.max_steps):
            now = self._clock.now()
            next_at = await self.next_at()
            if next_at is None or next_at > now:
                break
            listed = await self._schedules.list_due(now, self._config.step + len(refused))
            due = [stored for stored in listed if stored.id not in refused]
            if not due:
                break
            for stored in due:
                if lacks_timezone(stored.schedule.timing):
                    refused[stored.id] = await self._report_missing_timezone(stored)
                    continue
                started = self._clock.monotonic()
                try:
                    advance = await self._fire(stored, now)
                except StoreFull as error:
                    refused[stored.id] = error
                    continue
                if advance is not None:
                    counts["ticks_fired"] += advance.fired
                    counts["ticks_skipped"] += advance.skipped
                worked += self._clock.monotonic() - started
                if worked >= PASS_SECONDS:
                    return counts
        if refused:
            raise next(iter(refused.values()))
        return counts

    async def next_at(self) -> int | None:
        """Return the time of the next tick, or None if no schedule is active."""
        return await self._schedules.next_at()

    async def _report_missing_timezone(self, stored: StoredSchedule) -> Unavailable:
        zone = stored.schedule.timing.timezone
        problem = f"the server cannot load the time zone {zone}; install it, or give the schedule another one"
        await self._schedules.set_problem(stored, problem)
        return Unavailable(f"schedule {stored.name!r} cannot fire: {problem}")

    async def _fire(self, stored: StoredSchedule, now: int) -> ScheduleUpdate | None:
        """Process a schedule's due ticks. Return None if another process got there first."""
        assert stored.next_at is not None  # the schedule is due
        due = due_ticks(stored.schedule, stored.next_at, now, anchor=stored.anchor)
        run = await self._drop_overlapping_ticks(stored, due)
        advance = ScheduleUpdate(
            last_tick=due.latest,
            next_at=due.next_at,
            last_job=tick_job_id(stored.id, run[-1]) if run else None,
            fired=len(run),
            skipped=len(due.run) - len(run),
        )
        try:
            await self._store(stored, run, advance)
        except ConstraintFailed:
            if await self._is_unchanged(stored):
                raise
            return None
        except CallerError as error:
            if has_reason(error, ErrorReason.MAX_CLASSES):
                raise StoreFull(error.message, hint=error.hint) from error
            return await self._skip_ticks(stored, len(due.run), advance, error)
        return advance

    async def _store(self, stored: StoredSchedule, run: list[int], advance: ScheduleUpdate) -> None:
        now = self._clock.now()
        writes = [self._schedules.build_guard(stored), self._schedules.advance(stored, advance, now)]
        if not run:
            await self._schedules.apply(writes)
            return
        delays = [self._clock.random() * stored.schedule.jitter for _ in run]
        request = build_tick_request(stored, [tick_job_id(stored.id, tick) for tick in run], delays)
        ahead = []
        if stored.schedule.overlap is OverlapPolicy.SKIP:
            ahead = await self._schedules.list_unfinished_runs(stored, with_backfills=False)
        await self._submissions.submit_with_writes(stored.namespace, request, writes, in_turn_after=ahead or None)

    async def _drop_overlapping_ticks(self, stored: StoredSchedule, due: DueTicks) -> list[int]:
        run = list(due.run)
        if stored.schedule.overlap is OverlapPolicy.ALLOW or not run:
            return run
        results = await self._jobs.results(stored.namespace, [stored.last_job] if stored.last_job else [])
        return [] if any(not result.state.is_terminal for result in results) else run[-1:]

    async def _skip_ticks(
        self, stored: StoredSchedule, ticks: int, advance: ScheduleUpdate, error: CallerError
    ) -> ScheduleUpdate | None:
        """Record the error on the schedule and skip to the next tick, because a retry would also be rejected."""
        self._log.warning("a schedule's job was rejected", schedule=stored.name, error=error.message)
        skipped = msgspec.structs.replace(advance, last_job=None, fired=0, skipped=ticks, problem=error.message)
        try:
            await self._store(stored, [], skipped)
        except ConstraintFailed:
            return None
        return skipped

    async def _is_unchanged(self, stored: StoredSchedule) -> bool:
        found = await self._schedules.find(stored.namespace, stored.name)
        return found is not None and (found.id, found.revision) == (stored.id, stored.revision)
