"""The page of a schedule, with its runs and next ticks, and the forms to create and edit schedules."""

from __future__ import annotations

import datetime as dt
import itertools
import shlex

import msgspec

from blixard.domain.job import NewJob
from blixard.domain.payload import CommandPayload
from blixard.domain.schedule import (
    DEFAULT_MAX_MISSED,
    MissedPolicy,
    OverlapPolicy,
    Schedule,
    Timing,
    iter_ticks,
    lacks_timezone,
)
from blixard.domain.spec import JobSpec
from blixard.domain.text.spec_text import describe_call, describe_options
from blixard.errors import Conflict, InvalidRequest
from blixard.protocol import routes
from blixard.protocol.schedules import PutScheduleRequest, ScheduleState, ScheduleView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first, parse_int_field, read_json, url_quote
from blixard.server.dashboard.pages.job_runs import to_bars

RUNS = 20
TICKS = 3
UNITS = {"seconds": 1, "minutes": 60, "hours": 3_600, "days": 86_400}


async def show(request: PageRequest) -> Response:
    schedule = await request.call(routes.SCHEDULE, schedule=request.parameters["schedule"])
    jobs = (await request.call(routes.JOBS, query=routes.JobsQuery(schedule=schedule.name, limit=RUNS))).jobs
    job, spec = schedule.job, schedule.spec
    may_change = request.can(routes.PUT_SCHEDULE)
    return request.render(
        "schedule.html",
        live_view=f"schedules/{url_quote(schedule.name)}",
        schedule=schedule,
        call=describe_call(spec.payload, None if job.arguments_blob else bytes(job.arguments)),
        options=[(name, value) for name, value in describe_options(spec) if value],
        ticks=_next_ticks(schedule),
        jobs=jobs,
        runs=to_bars(jobs),
        may_change=may_change,
        units=UNITS,
        every=_to_largest_unit(schedule.timing.every),
        overlaps=OverlapPolicy,
        misses=MissedPolicy,
        command=shlex.join(spec.payload.argv) if isinstance(spec.payload, CommandPayload) else None,
    )


def _next_ticks(schedule: ScheduleView) -> list[dt.datetime]:
    if schedule.state is not ScheduleState.ACTIVE or schedule.next_at is None:
        return []
    if lacks_timezone(schedule.timing):
        return [schedule.next_at]
    first_tick = int(schedule.next_at.timestamp() * 1e6)
    others = itertools.islice(iter_ticks(schedule.timing, first_tick, anchor=first_tick), TICKS - 1)
    return [schedule.next_at, *(dt.datetime.fromtimestamp(tick / 1e6, tz=dt.UTC) for tick in others)]


def _to_largest_unit(every: int | None) -> tuple[int | str, str]:
    """Express an interval in the largest unit that divides it evenly."""
    fitting = [(every // size, unit) for unit, size in UNITS.items() if every and every % size == 0]
    return fitting[-1] if fitting else ("", "minutes")


async def update(request: PageRequest) -> Response:
    """Update a schedule from the form, keeping the settings that the form does not show."""
    request.require(routes.PUT_SCHEDULE)
    name, fields = request.parameters["schedule"], await request.form()
    stored = await request.context.plane.schedules.export_request(request.access.namespace, name)
    old = stored.schedule
    spec, job = old.spec, old.job
    if "command" in fields:
        spec = msgspec.structs.replace(spec, payload=CommandPayload(argv=_read_command(fields)))
    if "arguments" in fields:
        job = msgspec.structs.replace(job, arguments=read_json(get_first(fields, "arguments"), "arguments"))
    missed = MissedPolicy(get_first(fields, "missed", old.missed))
    new = msgspec.structs.replace(
        old,
        spec=spec,
        job=job,
        timing=_read_timing(fields, old.timing),
        overlap=OverlapPolicy(get_first(fields, "overlap", old.overlap)),
        missed=missed,
        max_missed=old.max_missed if missed is MissedPolicy.ALL else DEFAULT_MAX_MISSED,  # The form has no such field.
    )
    await request.call(routes.PUT_SCHEDULE, msgspec.structs.replace(stored, schedule=new), schedule=name)
    return request.redirect(f"schedules/{url_quote(name)}", "Schedule updated.")


async def create(request: PageRequest) -> Response:
    """Store a new schedule that runs a command."""
    fields = await request.form()
    name, argv = get_first(fields, "name").strip(), _read_command(fields)
    spec = JobSpec(name=argv[0].rpartition("/")[2] or name, payload=CommandPayload(argv=argv))
    schedule = Schedule(spec=spec, timing=_read_timing(fields), job=NewJob())
    try:
        view = await request.call(routes.PUT_SCHEDULE, PutScheduleRequest(schedule=schedule), schedule=name)
    except Conflict as error:
        raise Conflict(error.message, hint="choose another name, or edit the existing schedule") from error
    return request.redirect(f"schedules/{url_quote(view.name)}", "Schedule created.")


async def remove(request: PageRequest) -> Response:
    await request.call(routes.REMOVE_SCHEDULE, schedule=request.parameters["schedule"])
    return request.redirect("schedules", "Schedule removed. Its jobs are kept.")


def _read_command(fields: dict[str, list[str]]) -> tuple[str, ...]:
    try:
        argv = tuple(shlex.split(get_first(fields, "command")))
    except ValueError as error:
        raise InvalidRequest(f"cannot parse the command: {error}", field="command") from None
    if not argv:
        raise InvalidRequest("the command is empty", field="command", hint="for example: ./backup --all")
    return argv


def _read_timing(fields: dict[str, list[str]], old: Timing | None = None) -> Timing:
    """Parse a cron expression or an interval; if both are given, use the changed one. Raises ``InvalidRequest``."""
    cron, number_of_units = get_first(fields, "cron").strip(), parse_int_field(fields, "every")
    every = None if number_of_units is None else number_of_units * UNITS.get(get_first(fields, "unit"), 1)
    if cron and every is not None and old is not None:
        cron, every = ("", every) if cron == old.cron else (cron, None if every == old.every else every)
    if cron and every is not None:
        raise InvalidRequest(
            "both a cron expression and an interval are set", field="cron", hint="clear one of the two fields"
        )
    if cron:
        return Timing(cron=cron, timezone=get_first(fields, "timezone").strip() or "UTC")
    if every is None:
        raise InvalidRequest(
            "a cron expression or an interval is required", field="cron", hint="for example: 0 3 * * *"
        )
    return Timing(every=every)
