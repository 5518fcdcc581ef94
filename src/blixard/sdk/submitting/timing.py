"""Parses the ``schedule`` option."""

from __future__ import annotations

import datetime as dt

from blixard.domain.schedule import Timing, check_timing
from blixard.errors import InvalidRequest

Moment = str | int | float | dt.timedelta
"""A cron expression, or an interval in seconds or as a ``timedelta``."""


def parse_timing(schedule: object, timezone: str = "UTC", *, check: bool = True) -> Timing:
    """Parse and validate a schedule's timing. Raises ``InvalidRequest``, naming the invalid option."""
    if isinstance(schedule, dt.timedelta):
        schedule = schedule.total_seconds()
    if isinstance(schedule, str):
        timing = Timing(cron=schedule, timezone=timezone)
    elif isinstance(schedule, int | float) and not isinstance(schedule, bool) and schedule % 1 == 0:
        timing = Timing(every=int(schedule))
    else:
        raise InvalidRequest(
            f"invalid schedule: {schedule!r}",
            field="schedule",
            hint='use a cron expression such as "0 3 * * *", or a whole number of seconds such as 300',
        )
    try:
        if check:
            check_timing(timing)
    except InvalidRequest as error:
        field = "timezone" if error.field == "timing.timezone" else "schedule"
        raise type(error)(error.message, field=field, hint=error.hint) from None
    return timing
