"""Group waiting jobs by their reason, for the overview."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

from blixard.core.services.jobs.backlog import DUE, Backlog, Part
from blixard.domain.backlog import Cause, WaitingClass
from blixard.protocol.troubles import FUNCTION_PAUSED
from blixard.server.dashboard.filters import word
from blixard.server.dashboard.page_request import PageRequest
from blixard.server.dashboard.remedies import Remedy, explain_waiting, find_remedy

MAX_EXPLAINED = 12
"""Number of placement classes whose next job is explained."""
MAX_DUE_GROUPS = 6
_DUE_NOW = "Due now"
_SECTIONS = {**dict.fromkeys(DUE, _DUE_NOW), Cause.UNKNOWN: "Too many to tell apart"}
_CAUSES = {
    Cause.READY: "Other reasons",
    Cause.HELD: "Their functions are paused",
    Cause.SCHEDULED: "Scheduled for later",
    Cause.RETRY: "Waiting to retry",
    Cause.SUSPENDED: "Sleeping, or waiting for a signal or children",
    Cause.LATER: "Scheduled for later, sleeping or waiting to retry",
    Cause.UNKNOWN: "Paused, or scheduled for later",
    Cause.BLOCKED: "Waiting for other jobs",
}
_LIMITS = {"limit_concurrency": "A concurrency limit is reached", "limit_rate": "A rate limit is reached"}
_TITLES = {
    **_LIMITS,
    **dict.fromkeys(("", "queue", "sticky", "preferred", "avoids_worker"), "Waiting for a free slot"),
    "paused": "The queue is paused",
    "quota": "The namespace's quota is used up",
    "slots_wait": "All slots are held by jobs that wait for other jobs",
}
"""Replacements for the reasons whose texts describe one job."""


class Group(msgspec.Struct, kw_only=True):
    """The jobs that wait for one reason. ``example`` is the id of one, whose page has the details."""

    title: str
    section: str = _DUE_NOW
    is_exact: bool = True
    terms: str = "state:pending"
    """The closest filter of the job list."""
    remedy: Remedy | None = None
    example: str = ""
    queues: Counter[str] = msgspec.field(default_factory=Counter)
    keys: Counter[str] = msgspec.field(default_factory=Counter)

    @property
    def jobs(self) -> int:
        return self.queues.total()


async def group_waiting(request: PageRequest, backlog: Backlog) -> list[Group]:
    """Return groups that add up to all waiting jobs. Due jobs come first, and then the larger groups."""
    ready = [part.placement for part in backlog.parts if part.cause is Cause.READY]
    by_class = await _explain_classes(request, sorted(ready, key=lambda placement: -placement.ready))
    groups: dict[object, Group] = {}
    by_cause: dict[tuple[Cause, str], Group] = {}
    for part in backlog.parts:
        group = by_class.get(part.placement.id) if part.cause is Cause.READY else None
        if group is None:
            cause = (part.cause, part.function)
            group = by_cause.get(cause) or by_cause.setdefault(cause, _describe_cause(request, backlog, part))
        group = groups.setdefault((group.title, group.remedy), group)
        group.queues[part.placement.queue] += part.jobs
        if part.placement.key:
            group.keys[part.placement.key] += part.jobs
    others = groups.pop((_CAUSES[Cause.READY], None), Group(title=_CAUSES[Cause.READY]))
    ranked = sorted(groups.values(), key=lambda group: -group.jobs)
    due = [group for group in ranked if group.section == _DUE_NOW]
    for group in due[MAX_DUE_GROUPS:]:
        others.queues += group.queues
        others.keys += group.keys
    later = [group for group in ranked if group.section != _DUE_NOW]
    return [group for group in (*due[:MAX_DUE_GROUPS], others, *later) if group.jobs]


def _describe_cause(request: PageRequest, backlog: Backlog, part: Part) -> Group:
    remedy = find_remedy(request, FUNCTION_PAUSED) if part.cause is Cause.HELD else None
    if part.function:
        terms = f"state:pending name:{word(part.function)}"
        is_exact = part.function not in backlog.undercounted
        return Group(title=f"Function {part.function!r} is paused", is_exact=is_exact, terms=terms, remedy=remedy)
    terms = "state:blocked" if part.cause is Cause.BLOCKED else "state:pending"
    return Group(
        title=_CAUSES[part.cause], section=_SECTIONS.get(part.cause, "Not due yet"), terms=terms, remedy=remedy
    )


async def _explain_classes(request: PageRequest, classes: Sequence[WaitingClass]) -> dict[int, Group]:
    """Return an empty group for each class whose reason is known. ``classes`` starts with the largest.

    The classes of a lane differ only in their keys, so they share every reason except a limit.
    """
    plane = request.context.plane
    largest_of_lane = {placement.lane: placement.id for placement in reversed(classes)}
    chosen = sorted(classes, key=lambda placement: largest_of_lane[placement.lane] != placement.id)[:MAX_EXPLAINED]
    examples = {job_id: placement for placement in chosen if (job_id := await plane.backlog.find_next(placement))}
    jobs = await plane.queries.find(request.access.namespace, list(examples))
    by_class = {}
    by_lane = {}
    for job_id, reason in (await explain_waiting(request, jobs)).items():
        placement = examples[job_id]
        group = Group(title=_TITLES.get(reason.code, reason.text), remedy=reason.remedy, example=job_id)
        by_class[placement.id] = group
        others = Group(title="Waiting for a limit or a free slot", remedy=reason.remedy)
        by_lane[placement.lane] = others if reason.code in _LIMITS else group
    return {placement.id: by_lane[placement.lane] for placement in classes if placement.lane in by_lane} | by_class
