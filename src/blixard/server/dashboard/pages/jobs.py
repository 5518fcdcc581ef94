"""The job list and its bulk actions."""

from __future__ import annotations

import contextlib
import datetime as dt
import time

import msgspec

from blixard.core.services.jobs.bulk import ALLOWED_STATES, DEFAULT_STATES
from blixard.domain.identifiers.ids import check_id
from blixard.domain.identifiers.short_ids import JOB_ID
from blixard.domain.state_machine import REOPENABLE, STAGES, TERMINAL, UNFINISHED, JobState, count_jobs
from blixard.domain.text.quantities import plural
from blixard.errors import BlixardError, InvalidRequest, NotFound
from blixard.protocol import routes
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.job_problems import JobProblem
from blixard.protocol.jobs import JobFilter, JobPage, JobView, StatsView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.filter_box import parse_filter, suggest_terms
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote
from blixard.server.dashboard.remedies import explain_waiting

ROWS = 50
BULK_SECONDS = 2.0
"""Time budget of one bulk change request. The next request continues the work."""
PREVIEW_SECONDS = 0.05
"""Time budget for counting the matching jobs when no counter covers the filter."""
DONE = {BulkAction.RETRY: "retried", BulkAction.CANCEL: "cancelled"}
SHORTCUTS = (
    ("All", "", tuple(JobState)),
    *((word.capitalize(), f"state:{word}", word.states) for word in STAGES),
)
"""The label and filter of each shortcut, with the states that it counts."""


async def show(request: PageRequest) -> Response:
    text = get_first(request.query, "filter").strip()
    if text.startswith(("id:", "job_", "map_", "sch_")) or JOB_ID.fullmatch(text):
        job_id = check_id(text.removeprefix("id:").strip())
        return request.redirect(f"jobs/{job_id}")
    cursor, newest = get_first(request.query, "cursor"), get_first(request.query, "newest")
    filter_error, page, newer, schedule = None, JobPage(jobs=[], cursor=None), 0, ""
    problem = None
    try:
        where = parse_filter(text, request.now)
        problem = await _find_problem(request, where)
        if newest and not where.until:
            bound = dt.datetime.fromisoformat(newest)
            newer = await _count(request, msgspec.structs.replace(where, since=max(bound, where.since or bound)))
            where = msgspec.structs.replace(where, until=bound)
        page = await request.call(routes.JOBS, query=routes.JobsQuery.page(where, ROWS, cursor or None))
        if not page.jobs and where.name:
            if where.name == text and await _is_job_id(request, text):
                return request.redirect(f"jobs/{text}")
            schedule = await _find_schedule(request, where.name)
    except (InvalidRequest, NotFound) as error:
        filter_error = error
    except ValueError:
        raise InvalidRequest(f"invalid time {newest[:40]!r}", field="newest") from None
    stats = await request.call(routes.STATS)
    path = f"jobs?filter={url_quote(text)}"
    return request.render(
        "jobs.html",
        live_view=_live_view(path, cursor, page.jobs),
        jobs=page.jobs,
        reasons=await explain_waiting(request, page.jobs),
        next_page=f"{path}&cursor={url_quote(page.cursor)}" if page.cursor else "",
        is_first=not cursor,
        newer=f"{newer}{' or more' if newer > ROWS else ''}" if newer else "",
        filter=text,
        schedule=schedule,
        wrong=filter_error,
        problem=problem,
        shortcuts=[(label, terms, count_jobs(stats.jobs, states)) for label, terms, states in SHORTCUTS],
        words=suggest_terms(""),
        matching=None if filter_error else _count_all(parse_filter(text, request.now), stats, problem),
        are_ticked="ticked" in request.query,
        may_change=request.can(routes.BULK),
        for_some=[] if filter_error else selection_actions(parse_filter(text, request.now)),
        for_all=[] if filter_error else bulk_actions(parse_filter(text, request.now)),
    )


def selection_actions(where: JobFilter) -> list[tuple[BulkAction, str]]:
    """Return the actions available for selected jobs, with labels. Retrying a delayed job runs it now."""
    states = _possible_states(where)
    actions = [(BulkAction.CANCEL, "Cancel")] if states & set(UNFINISHED) else []
    if states & {JobState.PENDING, *REOPENABLE}:
        actions.insert(0, (BulkAction.RETRY, "Retry" if states & set(REOPENABLE) else "Run now"))
    return actions


def bulk_actions(where: JobFilter) -> list[BulkAction]:
    """Return the actions that can be applied to all jobs that match a filter."""
    states = _possible_states(where)
    return [
        action
        for action, allowed in ALLOWED_STATES.items()
        if states & set(allowed) and set(where.states) <= set(allowed)
    ]


def _possible_states(where: JobFilter) -> set[JobState]:
    """Return the states in which a job can match a filter."""
    states = set(where.states or JobState)
    if where.error is not None or where.problem is not None:
        return states & {JobState.FAILED}
    return states & TERMINAL if where.ended_since is not None else states


def _count_all(where: JobFilter, stats: StatsView, problem: JobProblem | None) -> int | None:
    """Return the number of matching jobs if counters can provide it, otherwise None."""
    if problem is not None:
        return problem.jobs if where == JobFilter(states=where.states, problem=problem.id) else None
    if where != JobFilter(states=where.states, queue=where.queue):
        return None
    counts = stats.jobs if where.queue is None else stats.queues.get(where.queue, {})
    return count_jobs(counts, set(where.states or JobState))


async def _is_job_id(request: PageRequest, text: str) -> bool:
    """Return whether a job has this id. Submitters may choose ids that look like names."""
    with contextlib.suppress(NotFound, InvalidRequest):
        return (await request.call(routes.JOB, job_id=check_id(text))).id == text
    return False


async def _find_schedule(request: PageRequest, name: str) -> str:
    """Return ``name`` if a schedule has it. Scheduled jobs are named after what they run, not the schedule."""
    with contextlib.suppress(NotFound, InvalidRequest):
        return (await request.call(routes.SCHEDULE, schedule=name)).name
    return ""


def _live_view(path: str, cursor: str, jobs: list[JobView]) -> str:
    """Return the URL of the live block, pinned to the visible rows.

    New jobs are only counted, since inserting them would move rows while the user is clicking.
    """
    if cursor or not jobs:
        return f"{path}&cursor={url_quote(cursor)}" if cursor else path
    boundary = jobs[0].created_at + dt.timedelta(microseconds=1)
    return f"{path}&newest={url_quote(boundary.isoformat())}"


async def _count(request: PageRequest, where: JobFilter) -> int:
    """Count the matching jobs, up to ``ROWS + 1``."""
    ids, _ = await request.context.plane.queries.list_id_page(
        request.access.namespace, where, limit=ROWS + 1, cursor=None
    )
    return len(ids)


async def apply_to_selected(request: PageRequest) -> Response:
    """Retry or cancel the selected jobs. A failure for one job does not affect the others."""
    fields = await request.form()
    action = _parse_action(get_first(fields, "action"))
    ids = fields.get("id", [])
    back = f"jobs?filter={url_quote(get_first(fields, 'filter'))}"
    if not ids:
        return request.redirect(back, "No job was selected.")
    done, failure = 0, ""
    for job_id in ids[:ROWS]:
        try:
            if action is BulkAction.RETRY:
                await request.call(routes.RETRY, job_id=job_id)
            else:
                await request.call(routes.CANCEL, job_id=job_id)
            done += 1
        except BlixardError as error:
            failure = error.message
    message = f"{plural(done, 'job')} {DONE[action]}."
    return request.redirect(
        back, f"{message} {len(ids) - done} could not be changed: {failure}" if failure else message
    )


async def preview_all(request: PageRequest) -> Response:
    """Show how many jobs a bulk action would affect, and ask for confirmation."""
    action, text = _parse_action(get_first(request.query, "action")), get_first(request.query, "filter")
    where, matched = _build_filter(request, text), 0
    problem = await _find_problem(request, where)
    cursor: str | None = None
    samples: list[JobView] = []
    deadline = time.monotonic() + PREVIEW_SECONDS
    while True:
        reply = await request.call(routes.BULK, _build_request(action, where, cursor, dry_run=True))
        matched += sum(reply.matched.values())
        samples = samples or reply.samples
        cursor = reply.cursor
        if cursor is not None:
            effective = msgspec.structs.replace(where, states=where.states or DEFAULT_STATES[action])
            counted = _count_all(effective, await request.call(routes.STATS), problem)
            if counted is not None:
                matched, cursor = counted, None
        if cursor is None or time.monotonic() > deadline:
            break
    return request.render(
        "jobs_all.html",
        action=action,
        filter=text,
        matched=matched,
        is_more=cursor is not None,
        samples=samples,
        problem=problem,
    )


async def _find_problem(request: PageRequest, where: JobFilter) -> JobProblem | None:
    """Return the problem that the filter refers to, if any. Raises ``NotFound``."""
    if where.problem is None:
        return None
    request.require(routes.JOB_PROBLEMS)
    return await request.context.plane.job_problems.find(request.access.namespace, where.problem)


async def apply_to_all(request: PageRequest) -> Response:
    """Apply a bulk action in steps. Every two seconds, a progress page is returned that continues the work."""
    fields = await request.form()
    action, text = _parse_action(get_first(fields, "action")), get_first(fields, "filter")
    # Bound the filter by the time of the first step, so that jobs submitted since are not affected.
    started = get_first(fields, "started") or request.now.isoformat()
    where, cursor = _build_filter(request, text, started), get_first(fields, "cursor") or None
    changed = int(get_first(fields, "changed", "0")[:12])
    deadline = time.monotonic() + BULK_SECONDS
    while True:
        reply = await request.call(routes.BULK, _build_request(action, where, cursor))
        changed += reply.changed
        cursor = reply.cursor
        if cursor is None:
            # The changed jobs no longer belong to the problem, so its job list would be empty.
            path = "problems" if where.problem is not None else f"jobs?filter={url_quote(text)}"
            return request.redirect(path, f"{plural(changed, 'job')} {DONE[action]}.")
        if time.monotonic() > deadline:
            break
    return request.render(
        "jobs_progress.html",
        action=action,
        filter=text,
        changed=changed,
        cursor=cursor,
        started=started,
        done=DONE[action],
    )


def _parse_action(name: str) -> BulkAction:
    try:
        return BulkAction(name)
    except ValueError:
        raise InvalidRequest(f"unknown bulk action {name!r}", field="action") from None


def _build_filter(request: PageRequest, text: str, until: str = "") -> JobFilter:
    return parse_filter(text if not until or "until:" in text else f"{text} until:{until}", request.now)


def _build_request(action: BulkAction, where: JobFilter, cursor: str | None, *, dry_run: bool = False) -> BulkRequest:
    return BulkRequest(action=action, where=where, everything=True, dry_run=dry_run, cursor=cursor)
