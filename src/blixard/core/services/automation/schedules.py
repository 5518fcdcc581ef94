"""Creates, changes and lists schedules. ``maintenance.scheduler`` submits their jobs."""

from __future__ import annotations

import datetime as dt
import itertools
import re
from collections.abc import Sequence

import msgspec

from blixard.core.services.changes import ChangeNotifier
from blixard.core.services.jobs.submissions import SubmissionService
from blixard.core.services.retention import RetentionPeriods
from blixard.core.services.views import check_page_limit, mask_environment, to_datetime, to_optional_datetime
from blixard.core.storage.repositories.schedules import ScheduleRepository, StoredSchedule
from blixard.core.storage.slices import map_in_turns
from blixard.domain.clock import Clock, to_microseconds
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.domain.rules.limits import MAX_SCHEDULES
from blixard.domain.schedule import (
    SECOND,
    UNDECLARED,
    OverlapPolicy,
    Schedule,
    active_schedule_error,
    check_schedule,
    describe_rejected_ticks,
    next_tick,
    ticks_between,
)
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import format_duration, plural
from blixard.errors import Conflict, ConstraintFailed, InvalidRequest, LimitExceeded, ScheduleNotFound, UnsafeRun
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.schedules import (
    MAX_RECENT_RUNS,
    BackfillReply,
    BackfillRequest,
    PutScheduleRequest,
    RunScheduleReply,
    RunScheduleRequest,
    SchedulePage,
    ScheduleRun,
    ScheduleState,
    ScheduleView,
)

MAX_RETRIES = 20
"""Retry limit for updates that race with a tick. Losing this many races in a row indicates a bug."""
_RUN = re.compile(r"[0-9a-z]{26}")


def tick_job_id(schedule_id: str, tick: int) -> str:
    """Return the id of a tick's job. It is deterministic, so every process submits the same id."""
    timestamp = dt.datetime.fromtimestamp(tick // SECOND, tz=dt.UTC)
    return f"{schedule_id}.{timestamp:%Y-%m-%dT%H:%M:%SZ}"


def build_tick_request(stored: StoredSchedule, ids: list[str], delays: list[float] | None = None) -> SubmitRequest:
    """Build a submission with one job per id. ``delays`` are in seconds."""
    job, offsets = stored.schedule.job, delays or [0.0] * len(ids)
    jobs = [
        msgspec.structs.replace(job, id=job_id, delay=((job.delay or 0.0) + delay) or None)
        for job_id, delay in zip(ids, offsets, strict=True)
    ]
    return SubmitRequest(spec=stored.schedule.spec, jobs=jobs)


class ScheduleService:
    def __init__(
        self,
        schedules: ScheduleRepository,
        submissions: SubmissionService,
        changes: ChangeNotifier,
        clock: Clock,
        retention: RetentionPeriods,
    ) -> None:
        self._retention = retention
        self._schedules = schedules
        self._submissions = submissions
        self._changes = changes
        self._clock = clock

    async def put(self, namespace: str, name: str, request: PutScheduleRequest) -> ScheduleView:
        """Durably store a schedule. Idempotent.

        Raises ``InvalidRequest``, ``LimitExceeded``, ``BlobNotFound``, or ``Conflict`` if a different schedule has this
        name and ``replace`` is not set, or if the stored one is not the ``expected`` one.
        """
        check_id(name, field="name")
        check_schedule(request.schedule)
        spec = await self._submissions.resolve_image(namespace, request.schedule.spec)
        request = msgspec.structs.replace(request, schedule=msgspec.structs.replace(request.schedule, spec=spec))
        await self._submissions.check(namespace, SubmitRequest(spec=request.schedule.spec, jobs=[request.schedule.job]))
        for _ in range(MAX_RETRIES):
            found = await self._schedules.find(namespace, name)
            if request.expected and not (found and _is_equivalent(found.schedule, request.expected)):
                raise _contention_error(name)
            stored = await (self._add(namespace, name, request) if found is None else self._replace(found, request))
            if stored:
                self._changes.wake()  # wakes the scheduler of this process
                return await self.show(namespace, name)
        raise _contention_error(name)

    async def _add(self, namespace: str, name: str, request: PutScheduleRequest) -> bool:
        if await self._schedules.count(namespace) >= MAX_SCHEDULES:
            raise LimitExceeded(
                f"the limit of {MAX_SCHEDULES} schedules has been reached (MAX_SCHEDULES)", field="name"
            )
        now = self._clock.now()
        new = StoredSchedule(
            id=new_id("sch"),
            namespace=namespace,
            name=name,
            schedule=request.schedule,
            is_paused=request.paused,
            revision=1,
            next_at=None,
            last_tick=None,
            last_job=None,
            fired=0,
            skipped=0,
            problem=None,
            created_at=now,
            updated_at=now,
            origin=request.origin,
            declaration=request.declaration,
        )
        first = None if request.paused else next_tick(request.schedule.timing, now, anchor=new.anchor)
        return await self._schedules.add(msgspec.structs.replace(new, next_at=first))

    async def _replace(self, found: StoredSchedule, request: PutScheduleRequest) -> bool:
        schedule, is_same = request.schedule, _is_equivalent(found.schedule, request.schedule)
        if not (request.replace or is_same or _is_equivalent(*map(_drop_types, (found.schedule, schedule)))):
            raise _name_conflict_error(found, schedule)
        if request.paused and not found.is_paused and not request.replace:
            raise active_schedule_error(found.name)
        is_declared_again = request.declaration is not None and found.problem == UNDECLARED
        is_paused = request.paused or (found.is_paused and not is_declared_again)
        declaration = request.declaration or (found.declaration if is_same else None)
        if is_same and (is_paused, declaration) == (found.is_paused, found.declaration):
            return True
        changed = msgspec.structs.replace(
            found, schedule=schedule, origin=request.origin, declaration=declaration, is_paused=is_paused
        )
        return await self._update(found, changed)

    async def _update(self, old: StoredSchedule, new: StoredSchedule, problem: str | None = None) -> bool:
        now, timing = self._clock.now(), new.schedule.timing
        next_at = None if new.is_paused else next_tick(timing, now, anchor=old.anchor)
        if next_at is not None and old.next_at is not None and timing == old.schedule.timing:
            next_at = min(next_at, old.next_at)  # A tick that is already due must still fire.
        return await self._schedules.update(msgspec.structs.replace(new, next_at=next_at, problem=problem), now)

    async def schedules(self, namespace: str, *, limit: int = 100, cursor: str | None = None) -> SchedulePage:
        """Return up to ``limit`` (1 to 1,000) schedules after the name ``cursor``."""
        check_page_limit(limit)
        found = await self._schedules.list_after(namespace, cursor or "", limit)
        next_cursor = found[-1].name if len(found) == limit else None
        return SchedulePage(schedules=await self._build_views(namespace, found), cursor=next_cursor)

    async def list_failing(self, namespace: str, limit: int) -> list[ScheduleView]:
        """Return active schedules whose newest job failed or whose last tick created no job."""
        return await self._build_views(namespace, await self._schedules.list_failing(namespace, limit))

    async def _build_views(self, namespace: str, found: Sequence[StoredSchedule]) -> list[ScheduleView]:
        # Fetch extra runs, because the newest may be unfinished.
        runs = (
            await self._schedules.list_runs(namespace, [stored.id for stored in found], 2 * MAX_RECENT_RUNS)
            if found
            else {}
        )
        return await map_in_turns(lambda stored: schedule_view(stored, runs[stored.id]), found)

    async def show(self, namespace: str, name: str) -> ScheduleView:
        """Return one schedule. Raises ``ScheduleNotFound``."""
        return (await self._build_views(namespace, [await self._find(namespace, name)]))[0]

    async def export_request(self, namespace: str, name: str) -> PutScheduleRequest:
        """Return a request that recreates the schedule, with its environment unmasked. Raises ``ScheduleNotFound``."""
        found = await self._find(namespace, name)
        return PutScheduleRequest(
            schedule=found.schedule,
            paused=found.is_paused,
            replace=True,
            origin=found.origin,
            declaration=found.declaration,
        )

    async def pause(self, namespace: str, name: str, *, undeclared: bool = False) -> ScheduleView:
        """Pause a schedule until ``resume`` is called. Idempotent. Raises ``ScheduleNotFound``.

        With ``undeclared``, a sync that declares it also resumes it, unless it was already paused.
        """
        return await self._set_paused(namespace, name, is_paused=True, problem=UNDECLARED if undeclared else None)

    async def resume(self, namespace: str, name: str) -> ScheduleView:
        """Resume a schedule from its next tick. Idempotent. Raises ``ScheduleNotFound``.

        Use ``backfill`` to submit the ticks that were missed during the pause.
        """
        return await self._set_paused(namespace, name, is_paused=False)

    async def _set_paused(
        self, namespace: str, name: str, *, is_paused: bool, problem: str | None = None
    ) -> ScheduleView:
        for _ in range(MAX_RETRIES):
            found = await self._find(namespace, name)
            changed = msgspec.structs.replace(found, is_paused=is_paused)
            if (problem and found.is_paused) or await self._update(found, changed, problem):
                self._changes.wake()
                return await self.show(namespace, name)
        raise _contention_error(name)

    async def remove(self, namespace: str, name: str) -> None:
        """Delete a schedule but keep its jobs. Raises ``ScheduleNotFound``."""
        if not await self._schedules.remove(namespace, check_id(name, field="name")):
            raise ScheduleNotFound(name)

    async def run(self, namespace: str, name: str, request: RunScheduleRequest) -> RunScheduleReply:
        """Submit the schedule's job now, even if the schedule is paused. Raises ``ScheduleNotFound``."""
        if request.run is not None and not _RUN.fullmatch(request.run):
            raise InvalidRequest("run must be 26 lowercase letters and digits", field="run", hint="omit it")
        found = await self._find(namespace, name)
        job_id = f"{found.id}.run_{request.run or new_id('run').removeprefix('run_')}"
        await self._submit(namespace, found, [job_id])
        return RunScheduleReply(id=job_id)

    async def backfill(self, namespace: str, name: str, request: BackfillRequest) -> BackfillReply:
        """Submit the jobs of past ticks, including ticks skipped because of an overlap or a pause.

        If the schedule forbids overlap, they run one at a time, oldest first, after its unfinished jobs.
        Raises ``ScheduleNotFound``, ``LimitExceeded``, or ``UnsafeRun`` if a tick may run for the second time.
        """
        since, until = to_microseconds(request.since, "since"), to_microseconds(request.until, "until")
        if since >= until or until > self._clock.now():
            raise InvalidRequest("until must be later than since, and not in the future", field="until")
        found = await self._find(namespace, name)
        ticks = ticks_between(found.schedule.timing, since, until, anchor=found.anchor)
        if not request.allow_repeats:
            await self._check_repeats(found, ticks)
        ids = [tick_job_id(found.id, tick) for tick in ticks]
        after = None
        warnings: list[str] = []
        if found.schedule.overlap is OverlapPolicy.SKIP:
            after = await self._schedules.list_unfinished_runs(found, with_backfills=True)
            warnings += _describe_turn_deadlines(found.schedule) if ids and len(ids) + len(after) > 1 else []
        created = 0 if request.dry_run or not ids else await self._submit(namespace, found, ids, after)
        return BackfillReply(ids=ids, created=created, warnings=warnings or msgspec.UNSET)

    async def _check_repeats(self, found: StoredSchedule, ticks: Sequence[int]) -> None:
        """Refuse ticks whose jobs retention may have deleted, because a job is the only record of its tick."""
        retention = (await self._retention.load(local=True))["completed_retention"]
        kept_since = self._clock.now() - int(retention * SECOND)
        # A tick from before the schedule's creation may have run in an earlier backfill.
        doubtful = [tick for tick in ticks if max(tick, found.created_at) < kept_since]
        if doubtful:
            safe_since = to_datetime(doubtful[-1] + SECOND)
            raise UnsafeRun(
                f"{plural(len(doubtful), 'tick')} may have run already, and would run again: completed jobs are kept "
                f"for only {format_duration(retention)} (storage.completed_retention)",
                field="since",
                hint=f"start at {safe_since:%Y-%m-%dT%H:%M:%SZ} or later, or pass --allow-repeats (in Python: "
                "allow_repeats=True)",
            )

    async def _submit(
        self, namespace: str, found: StoredSchedule, ids: list[str], after: list[str] | None = None
    ) -> int:
        """Submit jobs if the schedule still exists, retrying if a concurrent tick changes its revision."""
        name = found.name
        for _ in range(MAX_RETRIES):
            try:
                guard = self._schedules.build_guard(found)
                return await self._submissions.submit_with_writes(
                    namespace, build_tick_request(found, ids), [guard], in_turn_after=after
                )
            except ConstraintFailed:
                reloaded = await self._find(namespace, name)
                if reloaded.revision == found.revision:
                    raise
                found = msgspec.structs.replace(reloaded, id=found.id)
        raise _contention_error(name)

    async def _find(self, namespace: str, name: str) -> StoredSchedule:
        found = await self._schedules.find(namespace, check_id(name, field="name"))
        if found is None:
            raise ScheduleNotFound(name)
        return found


def schedule_view(stored: StoredSchedule, runs: Sequence[ScheduleRun]) -> ScheduleView:
    """Return the view of a schedule. ``runs`` are its recent jobs, newest first."""
    ended = [run.state for run in runs if run.state.is_terminal][:MAX_RECENT_RUNS]
    schedule = stored.schedule
    state = ScheduleState.ACTIVE if stored.next_at is not None else ScheduleState.OVER
    return ScheduleView(
        name=stored.name,
        id=stored.id,
        namespace=stored.namespace,
        state=ScheduleState.PAUSED if stored.is_paused else state,
        timing=schedule.timing,
        spec=mask_environment(schedule.spec),
        job=schedule.job,
        missed=schedule.missed,
        max_missed=schedule.max_missed,
        overlap=schedule.overlap,
        jitter=schedule.jitter,
        source=schedule.source,
        next_at=to_optional_datetime(stored.next_at),
        last_tick=to_optional_datetime(stored.last_tick),
        last_job=stored.last_job,
        fired=stored.fired,
        skipped=stored.skipped,
        problem=stored.problem,
        created_at=to_datetime(stored.created_at),
        updated_at=to_datetime(stored.updated_at),
        last_run=runs[0] if runs else None,
        origin=stored.origin,
        declaration=stored.declaration,
        warnings=describe_rejected_ticks(schedule) or msgspec.UNSET,
        failures=len(list(itertools.takewhile(lambda state: state is JobState.FAILED, ended))),
    )


def _describe_turn_deadlines(schedule: Schedule) -> list[str]:
    """Return a warning for each time limit that a job uses up while it waits for its turn."""
    limits = {"total_timeout": schedule.spec.total_timeout, "expires": schedule.spec.expires}
    return [
        f"the ticks run one at a time, but {name} ({seconds:g} s) counts from now for all of them, so later ones may "
        "fail without running; backfill fewer ticks at a time, or use timeout instead"
        for name, seconds in limits.items()
        if seconds is not None
    ]


def _is_equivalent(one: Schedule, other: Schedule) -> bool:
    """Compare two schedules as normalized JSON, so that 1 and 1.0 are equal."""
    return _normalized_json(one) == _normalized_json(other)


def _drop_types(schedule: Schedule) -> Schedule:
    """Return the schedule without the types of its arguments, which are no part of its identity."""
    return msgspec.structs.replace(schedule, job=msgspec.structs.replace(schedule.job, types=None))


def _normalized_json(schedule: Schedule) -> bytes:
    return msgspec.json.encode(msgspec.json.decode(msgspec.json.encode(schedule), type=Schedule))


def _name_conflict_error(found: StoredSchedule, requested: Schedule) -> Conflict:
    """Build the error for a name conflict, with a specific message if only the code or inputs differ."""
    old = found.schedule
    as_stored = msgspec.structs.replace(
        requested,
        spec=msgspec.structs.replace(requested.spec, payload=old.spec.payload),
        job=msgspec.structs.replace(requested.job, inputs=old.job.inputs),
    )
    if type(old.spec.payload) is type(requested.spec.payload) and _is_equivalent(old, as_stored):
        return Conflict(
            f"schedule {found.name!r} runs a copy of {old.spec.name}, and the code or input files have changed since",
            hint="pass --replace to use the current versions",
        )
    return Conflict(
        f"a different schedule named {found.name!r} already exists", hint="choose another name, or pass --replace"
    )


def _contention_error(name: str) -> Conflict:
    return Conflict(f"schedule {name!r} is being modified concurrently", hint="try again")
