"""Schedules and their next runs."""

from __future__ import annotations

import datetime as dt
import functools

from blixard.domain.schedule import Timing, lacks_timezone, next_tick
from blixard.protocol import routes
from blixard.protocol.schedules import MAX_RECENT_RUNS, RunScheduleRequest, SchedulesQuery, ScheduleView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote
from blixard.server.dashboard.pages.schedule import UNITS

ROWS = 50


async def show(request: PageRequest) -> Response:
    cursor = get_first(request.query, "cursor")
    page = await request.call(routes.SCHEDULES, query=SchedulesQuery(limit=ROWS, cursor=cursor or None))
    return request.render(
        "schedules.html",
        schedules=page.schedules,
        then={schedule.name: _second_tick(schedule) for schedule in page.schedules},
        next_page=f"schedules?cursor={url_quote(page.cursor)}" if page.cursor else "",
        most_runs=MAX_RECENT_RUNS,
        units=UNITS,
        may_change=request.can(routes.PAUSE_SCHEDULE),
    )


def _second_tick(schedule: ScheduleView) -> dt.datetime | None:
    """Return the tick after the next one, or None for interval schedules, where it is obvious."""
    if schedule.timing.cron is None or schedule.next_at is None or lacks_timezone(schedule.timing):
        return None
    tick = _tick_after(schedule.timing, int(schedule.next_at.timestamp() * 1e6))
    return None if tick is None else dt.datetime.fromtimestamp(tick / 1e6, tz=dt.UTC)


@functools.lru_cache(maxsize=1_000)
def _tick_after(timing: Timing, tick: int) -> int | None:
    return next_tick(timing, tick, anchor=0)


async def pause(request: PageRequest) -> Response:
    schedule = await request.call(routes.PAUSE_SCHEDULE, schedule=request.parameters["schedule"])
    return request.redirect_back("schedules", f"{schedule.name!r} is paused.")


async def resume(request: PageRequest) -> Response:
    schedule = await request.call(routes.RESUME_SCHEDULE, schedule=request.parameters["schedule"])
    return request.redirect_back("schedules", f"{schedule.name!r} was resumed.")


async def run(request: PageRequest) -> Response:
    reply = await request.call(routes.RUN_SCHEDULE, RunScheduleRequest(), schedule=request.parameters["schedule"])
    return request.redirect(f"jobs/{reply.id}", "The schedule submitted this job.")
