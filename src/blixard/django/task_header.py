"""Carries the values of ``using()`` to a task's attempts and results, in a header of its job.

The job's own options cannot do that: a running job does not know them, and a retry changes its start time.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping

import msgspec
from django.conf import settings
from django.utils import timezone

from blixard.django.framework import Task, set_fields

_HEADER = "blixard-task"


class _Enqueued(msgspec.Struct, frozen=True):
    at: dt.datetime
    backend: str
    priority: int
    queue_name: str
    run_after: dt.datetime | None


def make_headers(task: Task, declared: Task, now: dt.datetime) -> dict[str, str]:
    """Return the header, unless the task is the declared one and has no context to put it in."""
    if task == declared and not task.takes_context:
        return {}
    enqueued = _Enqueued(now, task.backend, int(task.priority), str(task.queue_name), task.run_after)
    # The hook is for subclasses of datetime, such as those of freezegun and Pendulum.
    return {_HEADER: msgspec.json.encode(enqueued, enc_hook=dt.datetime.isoformat).decode()}


def restore_task(declared: Task, headers: Mapping[str, str]) -> tuple[Task, dt.datetime | None]:
    """Return a copy of a task as it was enqueued, and the time of that if it is known."""
    task = declared.using()  # Passing the values would validate them against today's settings.
    if _HEADER not in headers:
        return task, None
    enqueued = msgspec.json.decode(headers[_HEADER], type=_Enqueued)
    set_fields(task, priority=enqueued.priority, queue_name=enqueued.queue_name, run_after=enqueued.run_after)
    if enqueued.backend in getattr(settings, "TASKS", ()):  # Each signal looks it up, and a deploy may have removed it.
        set_fields(task, backend=enqueued.backend)
    return task, enqueued.at


def to_django_time(moment: dt.datetime | None) -> dt.datetime | None:
    return moment if moment is None or settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())
