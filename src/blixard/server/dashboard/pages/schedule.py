"""The page of a schedule, with its runs and next ticks, and the forms to create and edit schedules."""

from __future__ import annotations

import datetime as dt
import itertools
from typing import TypeVar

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
from blixard.domain.text.spec_text import describe_call, describe_options
from blixard.errors import Conflict, InvalidRequest
from blixard.protocol import routes
from blixard.protocol.schedules import PutScheduleRequest, ScheduleState, ScheduleView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.forms.job_fields import explain_fixed_arguments, read_arguments, read_command
from blixard.server.dashboard.forms.versions import UNCHANGED, check_version
from blixard.server.dashboard.page_request import PageRequest, get_first, parse_int_field, url_quote
from blixard.server.dashboard.pages.job_runs import to_bars

Policy = TypeVar("Policy", MissedPolicy, OverlapPolicy)
RUNS = 20
TICKS = 3
UNITS = {"seconds": 1, "minutes": 60, "hours": 3_600, "days": 86_400}


async def show(request: PageRequest) -> Response:
    name, may_change = request.parameters["schedule"], request.can(routes.PUT_SCHEDULE)
    # Read first, so that the form never has a newer version than it shows.
    stored = (
        await request.context.plane.schedules.export_request(request.access.namespace, name) if may_change else None
    )
    schedule = await request.call(routes.SCHEDULE, schedule=name)
    jobs = (await request.call(routes.JOBS, query=routes.JobsQuery(schedule=schedule.name, limit=RUNS))).jobs
    job, spec = schedule.job, schedule.spec
    return request.render(
        "schedule.html",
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
        definition=stored and stored.schedule,
        argv=spec.payload.argv if isinstance(spec.payload, CommandPayload) else None,
        fixed_arguments=explain_fixed_arguments(spec.payload, job.arguments_blob),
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
    """Apply the edited fields to a schedule."""
    request.require(routes.PUT_SCHEDULE)
    name, fields = request.parameters["schedule"], await request.form()
    stored = await request.context.plane.schedules.export_request(request.access.namespace, name)
    old = stored.schedule
    check_version(fields, old, "the schedule")
    spec, job = old.spec, old.job
    if "command" in fields:
        spec = read_command(get_first(fields, "command"), spec)
    if "arguments" in fields:
        arguments = read_arguments(get_first(fields, "arguments"), spec.payload, job.types)
        job = msgspec.structs.replace(job, arguments=arguments)
    missed = _read_policy(fields, "missed", old.missed)
    new = msgspec.structs.replace(
        old,
        spec=spec,
        job=job,
        timing=_read_timing(fields, old.timing),
        overlap=_read_policy(fields, "overlap", old.overlap),
        missed=missed,
        max_missed=old.max_missed if missed in {MissedPolicy.ALL, old.missed} else DEFAULT_MAX_MISSED,
    )
    if new != old:
        body = msgspec.structs.replace(stored, schedule=new, expected=old)
        await request.call(routes.PUT_SCHEDULE, body, schedule=name)
    return request.redirect(f"schedules/{url_quote(name)}", UNCHANGED if new == old else "Schedule updated.")


async def create(request: PageRequest) -> Response:
    """Store a new schedule that runs a command."""
    fields = await request.form()
    name, spec = get_first(fields, "name").strip(), read_command(get_first(fields, "command"))
    schedule = Schedule(spec=spec, timing=_read_timing(fields, Timing()), job=NewJob())
    try:
        view = await request.call(routes.PUT_SCHEDULE, PutScheduleRequest(schedule=schedule), schedule=name)
    except Conflict as error:
        raise Conflict(error.message, hint="choose another name, or edit the existing schedule") from error
    return request.redirect(f"schedules/{url_quote(view.name)}", "Schedule created.")


async def remove(request: PageRequest) -> Response:
    await request.call(routes.REMOVE_SCHEDULE, schedule=request.parameters["schedule"])
    return request.redirect("schedules", "Schedule removed. Its jobs are kept.")


def _read_policy(fields: dict[str, list[str]], name: str, old: Policy) -> Policy:
    try:
        return type(old)(get_first(fields, name, old))
    except ValueError:
        raise InvalidRequest("choose one of the options", field=name) from None


def _read_timing(fields: dict[str, list[str]], old: Timing) -> Timing:
    """Return ``old`` with the edited fields. A new cron expression replaces an interval, and the reverse."""
    old_number, old_unit = _to_largest_unit(old.every)
    cron = get_first(fields, "cron", old.cron or "").strip() or None
    number = parse_int_field({"every": [str(old_number)]} | fields, "every")
    every = None if number is None else number * UNITS.get(get_first(fields, "unit", old_unit), 1)
    if cron and every is not None:
        cron, every = (None, every) if cron == old.cron else (cron, None if every == old.every else every)
    if cron and every is not None:
        raise InvalidRequest(
            "both a cron expression and an interval are set", field="cron", hint="clear one of the two fields"
        )
    if cron is None and every is None:
        raise InvalidRequest(
            "a cron expression or an interval is required", field="cron", hint="for example: 0 3 * * *"
        )
    timezone = get_first(fields, "timezone", old.timezone).strip() or "UTC"
    is_left_over = cron is None and old.cron is not None and timezone == old.timezone
    return Timing(cron=cron, every=every, timezone="UTC" if is_left_over else timezone)
