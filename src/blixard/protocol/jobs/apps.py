"""Messages and routes for the state of installed apps and their outboxes."""

from __future__ import annotations

import datetime as dt
from typing import Annotated

import msgspec

from blixard.domain.spec import DEFAULT_QUEUE
from blixard.domain.values.json_view import JsonView
from blixard.protocol.jobs import JobView
from blixard.protocol.route import NOTHING, READ_SCOPE, SUBMIT_SCOPE, Route

MAX_ERROR_LENGTH = 2_000
HEARTBEAT_SECONDS = 60.0
"""How often a relay repeats a report that has not changed."""
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]


class OutboxReport(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The state of an outbox, as its relay sees it. ``name`` is a Django database or an SQLAlchemy table.

    ``waiting`` rows have not been submitted yet, and the first was added at ``oldest_at``. ``rejected`` rows stay until
    they are retried or deleted. ``error`` is the reason why the relay is failing.
    """

    app: str
    name: str
    waiting: _Count = 0
    rejected: _Count = 0
    oldest_at: Annotated[dt.datetime, msgspec.Meta(tz=True)] | None = None
    error: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_LENGTH)] | None = None


class OutboxView(OutboxReport, frozen=True, kw_only=True):
    """The latest report about an outbox. If it ``is_stale``, no relay is running, and more rows may be waiting."""

    reported_at: dt.datetime
    is_stale: bool

    def get_wait(self, now: dt.datetime) -> float:
        """Return how many seconds the oldest row has waited, or 0 if none is waiting."""
        return max(0.0, (now - self.oldest_at).total_seconds()) if self.oldest_at else 0.0


class AppView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """An installed app, with the names of its connected workers."""

    name: str
    workers: list[str]
    outboxes: list[OutboxView]


class BacklogQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The installed app and the queue whose jobs are counted."""

    app: str = ""
    queue: str = DEFAULT_QUEUE


class BacklogView(msgspec.Struct, JsonView, frozen=True):
    """The number of pending jobs, including those that are not due yet."""

    pending: int


class TaskJobsQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Selects the job with the id ``task``, and those that add a colon and a suffix, as a Celery task's retries do."""

    task: str = ""


TASK_JOBS = Route(
    name="task_jobs",
    summary="List up to 1,000 unfinished jobs of a Celery task",
    method="GET",
    path="/task-jobs",
    request=NOTHING,
    reply=list[JobView],
    query=TaskJobsQuery,
    served_by="apps.task_jobs",
    scopes=READ_SCOPE,
)
APP_BACKLOG = Route(
    name="app_backlog",
    summary="Count the pending jobs of an installed app in one queue",
    method="GET",
    path="/backlog",
    request=NOTHING,
    reply=BacklogView,
    query=BacklogQuery,
    served_by="apps.backlog",
    scopes=READ_SCOPE,
)
APPS = Route(
    name="apps",
    summary="List installed apps with their workers and outboxes",
    method="GET",
    path="/apps",
    request=NOTHING,
    reply=list[AppView],
    served_by="apps.apps",
    scopes=READ_SCOPE,
)
REPORT_OUTBOX = Route(
    name="report_outbox",
    summary="Report the state of an installed app's outbox",
    method="PUT",
    path="/outboxes",
    request=OutboxReport,
    reply=NOTHING,
    served_by="apps.report",
    scopes=SUBMIT_SCOPE,
    status=204,
    audit_writes=False,
    example={"app": "shop", "name": "default", "waiting": 3},
)
