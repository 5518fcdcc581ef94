"""Messages and routes for concurrency limits, rate limits, queues and paused functions."""

from __future__ import annotations

import datetime as dt
from typing import Annotated

import msgspec

from blixard.domain.job_limits import LimitRule
from blixard.domain.spec import DEFAULT_QUEUE
from blixard.domain.state_machine import JobState
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, READ_SCOPE, Route

MAX_LISTED_QUEUES = 10_000

_SHOWN_NAMES = 10


class LimitView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A concurrency or rate limit and its usage.

    ``queue`` is the queue that it applies to, or null for a limit that jobs refer to by name. ``keys`` is the number of
    keys in use, and ``running`` is the number of jobs that count toward them.
    """

    name: str
    queue: str | None
    rule: LimitRule
    keys: int
    running: int


class QueueView(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """The status of a queue. ``counts`` holds its job counts by state. ``paused_at`` is set while it is paused."""

    name: str
    paused_at: dt.datetime | None
    counts: dict[JobState, int]
    limit: LimitRule | None = None


class FunctionName(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The name of a function's jobs, as listings show it. Scripts and commands have such a name too."""

    name: str


class PausedFunction(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A function whose jobs are accepted, but do not start.

    ``also_held`` lists names that Blixard has derived for the same function. ``not_held`` lists the function's other
    names, which need pauses of their own.
    """

    name: str
    paused_at: dt.datetime
    also_held: tuple[str, ...] = ()
    not_held: tuple[str, ...] = ()

    def describe_other_names(self) -> list[str]:
        """Return a sentence for each list of other names that is not empty."""
        lists = {"also holds its jobs named": self.also_held, "does not hold its jobs named": self.not_held}
        return [
            f"The pause of {self.name} {verb} {', '.join(names[:_SHOWN_NAMES])}"
            + (f" and {len(names) - _SHOWN_NAMES:,} more." if len(names) > _SHOWN_NAMES else ".")
            for verb, names in lists.items()
            if names
        ]


class DemandQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The queue whose demand is requested."""

    queue: str = DEFAULT_QUEUE


class DemandView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The number of a queue's jobs that are running or could start now. It excludes those that a limit holds back."""

    queue: str
    demand: int


class QueuesQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Queues are sorted by name. For the next page, pass the last name as ``after``. ``contains`` filters by name."""

    after: str = ""
    contains: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_LISTED_QUEUES)] = MAX_LISTED_QUEUES


SET_LIMIT = Route(
    name="set_limit",
    summary="Create or update a named limit",
    method="PUT",
    path="/limits/{limit}",
    request=LimitRule,
    reply=LimitView,
    served_by="limits.set",
    scopes=ADMIN_SCOPE,
    example={"concurrency": 4, "rate": "10/s"},
)
LIMITS = Route(
    name="limits",
    summary="List limits",
    method="GET",
    path="/limits",
    request=NOTHING,
    reply=list[LimitView],
    served_by="limits.limits",
    scopes=READ_SCOPE,
)
REMOVE_LIMIT = Route(
    name="remove_limit",
    summary="Delete a limit; jobs that reference it run unrestricted",
    method="DELETE",
    path="/limits/{limit}",
    request=NOTHING,
    reply=NOTHING,
    served_by="limits.remove",
    scopes=ADMIN_SCOPE,
    status=204,
)
QUEUES = Route(
    name="queues",
    summary="List queues with their job counts by state",
    method="GET",
    path="/queues",
    request=NOTHING,
    reply=list[QueueView],
    served_by="limits.queues",
    scopes=READ_SCOPE,
    query=QueuesQuery,
)
DEMAND = Route(
    name="demand",
    summary="Count a queue's running and claimable jobs, for autoscalers",
    method="GET",
    path="/demand",
    request=NOTHING,
    reply=DemandView,
    served_by="demand.get",
    scopes=READ_SCOPE,
    query=DemandQuery,
)
PAUSE_QUEUE = Route(
    name="pause_queue",
    summary="Pause a queue",
    method="POST",
    path="/queues/{queue}/pause",
    request=NOTHING,
    reply=QueueView,
    served_by="limits.pause",
    scopes=ADMIN_SCOPE,
)
RESUME_QUEUE = Route(
    name="resume_queue",
    summary="Resume a queue",
    method="POST",
    path="/queues/{queue}/resume",
    request=NOTHING,
    reply=QueueView,
    served_by="limits.resume",
    scopes=ADMIN_SCOPE,
)
SET_QUEUE_LIMIT = Route(
    name="set_queue_limit",
    summary="Set a queue's limit",
    method="PUT",
    path="/queues/{queue}/limit",
    request=LimitRule,
    reply=LimitView,
    served_by="limits.set_queue",
    scopes=ADMIN_SCOPE,
    example={"rate": "100/m", "burst": 10},
)
REMOVE_QUEUE_LIMIT = Route(
    name="remove_queue_limit",
    summary="Remove a queue's limit",
    method="DELETE",
    path="/queues/{queue}/limit",
    request=NOTHING,
    reply=NOTHING,
    served_by="limits.remove_queue",
    scopes=ADMIN_SCOPE,
    status=204,
)
PAUSED_FUNCTIONS = Route(
    name="paused_functions",
    summary="List the paused functions",
    method="GET",
    path="/paused-functions",
    request=NOTHING,
    reply=list[PausedFunction],
    served_by="function_pauses.paused",
    scopes=READ_SCOPE,
)
PAUSE_FUNCTION = Route(
    name="pause_function",
    summary="Pause the jobs of one name in every queue, including later submissions",
    method="POST",
    path="/paused-functions",
    request=FunctionName,
    reply=PausedFunction,
    served_by="function_pauses.pause",
    scopes=ADMIN_SCOPE,
    example={"name": "greet"},
)
RESUME_FUNCTION = Route(
    name="resume_function",
    summary="Resume a paused function",
    method="POST",
    path="/paused-functions/resume",
    request=FunctionName,
    reply=NOTHING,
    served_by="function_pauses.resume",
    scopes=ADMIN_SCOPE,
    status=204,
    example={"name": "greet"},
)
