"""Schedules for recurring jobs: tick calculation and the handling of missed ticks."""

from __future__ import annotations

import datetime as dt
import enum
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.job import NewJob
from blixard.domain.rules.limits import (
    MAX_BACKFILL,
    MAX_CRON_LENGTH,
    MAX_JITTER_SECONDS,
    MAX_MISSED_TICKS,
    MAX_SCHEDULE_INTERVAL_SECONDS,
    WireInt,
)
from blixard.domain.spec import JobSpec, check_text
from blixard.domain.values.json_view import JsonView
from blixard.errors import Conflict, InvalidRequest, LimitExceeded

if TYPE_CHECKING:
    from zoneinfo import ZoneInfo

# cronsim and zoneinfo are imported lazily because VM guests import this module but lack those packages.
DEFAULT_MAX_MISSED = 100
SECOND = 1_000_000
MINUTE_SECONDS = 60
ON_TIME_SECONDS = 30
"""A tick counts as missed if the scheduler handles it more than this many seconds late."""
UNDECLARED = "a sync paused this schedule because it was no longer declared"
"""The ``problem`` of such a schedule. Every other change clears it, so it also records that no user has paused it."""
_JITTER_HINT = "reduce the jitter, or use timeout instead"
CRON_ALIASES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


class MissedPolicy(enum.StrEnum):
    """What to do with ticks that passed while no scheduler was running."""

    SKIP = "skip"
    ONCE = "once"
    """Run once, for the latest missed tick."""
    ALL = "all"
    """Run once for each of the latest ``max_missed`` ticks."""


class OverlapPolicy(enum.StrEnum):
    """What to do with a tick while the job from an earlier tick is unfinished."""

    ALLOW = "allow"
    SKIP = "skip"


class Timing(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """When a schedule fires: on a ``cron`` expression in ``timezone``, or at an interval of ``every`` seconds.

    A cron expression has five fields, or six with seconds first.
    """

    cron: str | None = None
    every: WireInt | None = None
    timezone: str = "UTC"

    def __str__(self) -> str:
        return f"every {self.every} s" if self.cron is None else f"{self.cron} ({self.timezone})"


class Schedule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A recurring job and its timing.

    ``job`` supplies the arguments, inputs and priority; ids and due times are derived from the ticks. ``jitter`` delays
    each job by a random time of up to that many seconds. ``source`` is the app that declared the schedule.
    """

    spec: JobSpec
    timing: Timing
    job: NewJob = msgspec.field(default_factory=NewJob)
    missed: MissedPolicy = MissedPolicy.ONCE
    max_missed: WireInt = DEFAULT_MAX_MISSED
    overlap: OverlapPolicy = OverlapPolicy.ALLOW
    jitter: float = 0.0
    source: str = ""


class ScheduleOrigin(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The source files that a schedule's code and inputs were copied from, so that ``host`` can detect changes.

    Paths are absolute. ``code`` is the script, the module or the file that defines the function. ``inputs`` maps paths
    in the job's directory to source files. ``read_at`` is the time of the copy, by the clock of ``host``; only files
    modified since then can differ.
    """

    host: str
    code: str | None = None
    include: tuple[str, ...] = ()
    inputs: dict[str, str] = {}
    read_at: dt.datetime | None = None


class ScheduleDeclaration(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The ``app`` and ``module`` that declared a schedule. ``file`` is the module's path on the host that synced it."""

    app: str
    module: str
    file: str | None = None


class DueTicks(msgspec.Struct, frozen=True, kw_only=True):
    """The ticks to ``run``, oldest first. ``latest`` is the last tick handled and ``next_at`` is the next one."""

    run: tuple[int, ...]
    latest: int
    next_at: int | None


def check_schedule(schedule: Schedule) -> None:
    """Raise ``InvalidRequest`` for the first invalid field. The spec and job are validated with other submissions."""
    check_timing(schedule.timing)
    if schedule.source:
        check_text("source", schedule.source)
    job = schedule.job
    if job.id is not None or job.run_at is not None:
        raise InvalidRequest(
            "a scheduled job cannot set id or run_at, which are derived from the scheduled time",
            field="job",
            hint="omit them",
        )
    check_policy_limits(schedule.max_missed, schedule.jitter)
    check_settings_apply(schedule)


def check_settings_apply(schedule: Schedule) -> None:
    """Raise ``InvalidRequest`` for a setting that would be ignored, or that would keep ticks from running."""
    if schedule.timing.cron is None and schedule.timing.timezone != "UTC":
        hint = "omit the time zone, or use a cron expression instead of an interval"
        raise InvalidRequest("a timezone applies only to a cron expression", field="timezone", hint=hint)
    if schedule.max_missed != DEFAULT_MAX_MISSED and schedule.missed is not MissedPolicy.ALL:
        hint = "set missed to `all`, or omit max_missed"
        raise InvalidRequest("max_missed applies only if missed is `all`", field="max_missed", hint=hint)
    if problem := _describe_excess_jitter(schedule):
        raise InvalidRequest(problem, field="jitter", hint=_JITTER_HINT)


def active_schedule_error(name: str) -> Conflict:
    return Conflict(
        f"schedule {name!r} already exists and is not paused",
        hint=f"omit paused, pass --replace, or run `blixard schedule pause {name}`",
    )


def describe_rejected_ticks(schedule: Schedule) -> list[str]:
    """Return a warning if a schedule that was stored before release 0.10 has too much jitter."""
    problem = _describe_excess_jitter(schedule)
    return [f"some ticks will be rejected: {problem}; {_JITTER_HINT}"] if problem else []


def _describe_excess_jitter(schedule: Schedule) -> str | None:
    total_timeout = schedule.spec.total_timeout
    if total_timeout is None or not schedule.jitter or (schedule.job.delay or 0) + schedule.jitter <= total_timeout:
        return None
    return (
        f"jitter ({schedule.jitter:g} s) can delay a job beyond its total_timeout ({total_timeout:g} s), which counts "
        "from submission"
    )


def check_policy_limits(max_missed: int, jitter: float) -> None:
    """Raise ``LimitExceeded`` if one of a schedule's numeric policies is out of range."""
    if not 1 <= max_missed <= MAX_MISSED_TICKS:
        raise LimitExceeded(
            f"max_missed must be between 1 and {MAX_MISSED_TICKS} (MAX_MISSED_TICKS), got {max_missed}",
            field="max_missed",
        )
    if not 0 <= jitter <= MAX_JITTER_SECONDS:
        raise LimitExceeded(
            f"jitter must be between 0 and {MAX_JITTER_SECONDS:g} s (MAX_JITTER_SECONDS), got {jitter:g}",
            field="jitter",
        )


def check_timing(timing: Timing) -> None:
    """Raise ``InvalidRequest`` unless exactly one of ``cron`` and ``every`` is set and can fire."""
    get_timezone(timing.timezone)
    if timing.cron is not None and len(timing.cron) > MAX_CRON_LENGTH:
        raise LimitExceeded(
            f"the cron expression is {len(timing.cron)} characters long; the limit is {MAX_CRON_LENGTH} "
            "(MAX_CRON_LENGTH)",
            field="timing.cron",
            hint="use ranges and steps instead of lists: 0-59, */5",
        )
    if (timing.cron is None) == (timing.every is None):
        raise InvalidRequest(
            "either cron or every is required",
            field="timing",
            hint='set exactly one: cron "0 3 * * *", or every 300 (seconds)',
        )
    if timing.every is not None:
        _check_interval(timing.every)
    elif next_tick(timing, 0, anchor=0) is None:
        raise _never_fires_error(timing.cron or "")


def _check_interval(every: int) -> None:
    if not 1 <= every <= MAX_SCHEDULE_INTERVAL_SECONDS:
        raise InvalidRequest(
            f"every must be between 1 and {MAX_SCHEDULE_INTERVAL_SECONDS} s (MAX_SCHEDULE_INTERVAL_SECONDS), got "
            f"{every}",
            field="timing.every",
            hint="the shortest interval is one second",
        )


def get_timezone(name: str) -> ZoneInfo:
    """Return the named time zone, or raise ``InvalidRequest`` with the closest match as a hint."""
    zone = _load_timezone(name)
    if zone is None:
        import difflib
        from zoneinfo import available_timezones

        close = difflib.get_close_matches(name[:80], available_timezones(), n=1)
        suggestion = f"did you mean {close[0]}? " if close else ""
        raise InvalidRequest(
            f"unknown time zone {name[:80]!r}",
            field="timing.timezone",
            hint=f"{suggestion}use an IANA name such as Europe/Berlin or UTC",
        )
    return zone


def lacks_timezone(timing: Timing) -> bool:
    """Return whether this host cannot load the time zone that a stored timing needs, as after a system upgrade."""
    return timing.cron is not None and _load_timezone(timing.timezone) is None


def _load_timezone(name: str) -> ZoneInfo | None:
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


def iter_ticks(timing: Timing, after: int, *, anchor: int) -> Iterator[int]:
    """Yield every tick later than ``after``, in order.

    Times are in microseconds since the epoch, and intervals are counted from ``anchor``. Cron follows the wall clock of
    its time zone. A fixed time that a DST transition skips fires as soon as the gap ends, and one that occurs twice
    fires on the first occurrence. Expressions with ``*`` in the minute or hour field, or with several seconds, follow
    elapsed time.
    """
    if timing.cron is None:
        assert timing.every is not None  # checked by check_timing
        step = timing.every * SECOND
        tick = anchor + ((after - anchor) // step + 1) * step
        while True:
            yield tick
            tick += step
    expression, second = _split_seconds_field(timing.cron)
    start = dt.datetime.fromtimestamp(after // SECOND - second, tz=get_timezone(timing.timezone))
    for moment in _cron_times(expression, start):
        tick = (int(moment.timestamp()) + second) * SECOND
        if tick > after:  # in a repeated DST hour, the first tick may be in the past
            yield tick


def next_tick(timing: Timing, after: int, *, anchor: int) -> int | None:
    """Return the first tick later than ``after``, or None if there is none within 50 years.

    Raise ``InvalidRequest`` if the timing is invalid.
    """
    return next(iter_ticks(timing, after, anchor=anchor), None)


def ticks_between(timing: Timing, since: int, until: int, *, anchor: int) -> list[int]:
    """Return the ticks in [since, until). Raise ``LimitExceeded`` if there are more than ``MAX_BACKFILL``."""
    if since < 0:
        raise InvalidRequest("since must not be before 1970", field="since")
    ticks: list[int] = []
    for tick in iter_ticks(timing, since - 1, anchor=anchor):
        if tick >= until:
            break
        if len(ticks) == MAX_BACKFILL:
            raise LimitExceeded(
                f"the range contains more than {MAX_BACKFILL} runs (MAX_BACKFILL)",
                field="until",
                hint="use several shorter ranges",
            )
        ticks.append(tick)
    return ticks


def due_ticks(schedule: Schedule, next_at: int, now: int, *, anchor: int) -> DueTicks:
    """Select the ticks to run between ``next_at``, which must be due, and ``now``.

    The cost depends on ``max_missed``, not on the length of the outage.
    """
    timing = schedule.timing
    late = now - ON_TIME_SECONDS * SECOND
    limit = schedule.max_missed if schedule.missed is MissedPolicy.ALL else 1
    if next_at >= late:
        due = _newest_ticks(timing, next_at, now, MAX_MISSED_TICKS, anchor)
        run = due
    else:
        due = _newest_ticks(timing, next_at, now, limit, anchor)
        run = due if schedule.missed is not MissedPolicy.SKIP else [tick for tick in due if tick >= late]
    latest = due[-1]
    return DueTicks(run=tuple(run), latest=latest, next_at=next_tick(timing, latest, anchor=anchor))


def _newest_ticks(timing: Timing, first: int, now: int, limit: int, anchor: int) -> list[int]:
    """Return the latest ``limit`` ticks in [first, now], doubling the search window until it contains enough."""
    step = MINUTE_SECONDS * SECOND
    while True:
        since = max(first, now - step)
        ticks: deque[int] = deque(maxlen=limit)
        seen = 0
        for tick in iter_ticks(timing, since - 1, anchor=anchor):
            if tick > now:
                break
            seen += 1
            ticks.append(tick)
        if seen >= limit or since == first:
            # A DST transition can shift a tick by an hour, but ``first`` is known to be due.
            return list(ticks) or [first]
        step *= 2


def find_long_step(cron: str) -> str | None:
    """Detect a cron step that exceeds its field's range and return the interval that was probably intended.

    For example, ``*/90`` in the minute field fires hourly. The result is in the format of ``blixard schedule add
    --every``.
    """
    fields = _split_seconds_field(cron)[0].split()[-5:]
    for field, longest, unit in zip(fields, (60, 24, 31), "mhd", strict=False):
        for part in field.split(","):
            step = part.partition("/")[2]
            if step.isascii() and step.isdecimal() and int(step) > longest:
                return f"{int(step)}{unit}"
    return None


def _split_seconds_field(cron: str) -> tuple[str, int]:
    """Split off a fixed seconds field, so that the rest follows standard cron rules for DST transitions."""
    text = CRON_ALIASES.get(cron.strip().lower(), cron)
    fields = text.split()
    if len(fields) == 6 and fields[0].isascii() and fields[0].isdecimal() and int(fields[0]) < MINUTE_SECONDS:
        return " ".join(fields[1:]), int(fields[0])
    return text, 0


def _cron_times(expression: str, start: dt.datetime) -> Iterator[dt.datetime]:
    from cronsim import CronSim, CronSimError

    try:
        yield from CronSim(expression, start)
    except CronSimError as error:
        if _is_well_formed(expression):
            raise _never_fires_error(expression) from None
        if expression.strip().startswith("@"):
            nicknames = ", ".join(CRON_ALIASES)
            raise InvalidRequest(
                f"unknown cron alias {expression.strip()[:80]!r}",
                field="timing.cron",
                hint=f"choose from {nicknames}",
            ) from None
        raise InvalidRequest(
            f"invalid cron expression {expression[:80]!r}: {str(error)[:1].lower()}{str(error)[1:]}",
            field="timing.cron",
            hint=(
                'use five fields (minute hour day-of-month month day-of-week), such as "0 3 * * *", or six '
                "with seconds first"
            ),
        ) from None
    except (OverflowError, RuntimeError, ValueError):  # after the year 9999
        return


def _is_well_formed(expression: str) -> bool:
    """Return whether the expression is valid apart from an impossible combination of day and month."""
    from cronsim import CronSim, CronSimError

    fields = expression.split()
    try:
        CronSim(" ".join([*fields[:-2], "*", *fields[-1:]]), dt.datetime(2026, 1, 1, tzinfo=dt.UTC))
    except CronSimError:
        return False
    return len(fields) in {5, 6}


def _never_fires_error(cron: str) -> InvalidRequest:
    return InvalidRequest(
        f"cron {cron[:80]!r} never fires: there is no such day",
        field="timing.cron",
        hint="check the day and month: February 29 is valid, but February 30 is not",
    )
