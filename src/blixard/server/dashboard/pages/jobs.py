"""The job list."""

from __future__ import annotations

import contextlib
import datetime as dt

import msgspec

from blixard.core.services.jobs.bulk import ALLOWED_STATES
from blixard.core.services.jobs.listings import Count, list_possible_states
from blixard.domain.identifiers.ids import check_id
from blixard.domain.identifiers.short_ids import JOB_ID
from blixard.domain.rules.batch import is_batch_id
from blixard.domain.state_machine import JobState, StateWord, count_jobs
from blixard.errors import InvalidRequest, NotFound
from blixard.protocol import routes
from blixard.protocol.bulk import BulkAction, get_bulk_route
from blixard.protocol.job_problems import JobProblem
from blixard.protocol.jobs import JobFilter, JobPage, JobView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.filter_box import check_unique_times, parse_filter, suggest_terms
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote
from blixard.server.dashboard.pages.jobs_hints import propose_filters
from blixard.server.dashboard.pages.jobs_search import FIRST_SLICE, continue_search
from blixard.server.dashboard.pages.jobs_tabs import Tab, build_queue_tabs, build_tabs, count_found
from blixard.server.dashboard.remedies import explain_waiting

ROWS = 50


async def show(request: PageRequest) -> Response:
    request.require(routes.JOBS)
    text = get_first(request.query, "filter").strip()
    if page_of_id := await _find_page_of_id(request, text):
        return request.redirect(page_of_id)
    cursor, newest = get_first(request.query, "cursor"), get_first(request.query, "newest")
    filter_error, page, newer, schedule = None, JobPage(jobs=[], cursor=None), Count(0), ""
    problem, search = None, None
    try:
        where = parse_filter(text, request.now)
        problem = await find_problem(request, where)
        if newest and not where.until:
            bound = dt.datetime.fromisoformat(newest)
            newer = await _count(request, msgspec.structs.replace(where, since=max(bound, where.since or bound)))
            where = msgspec.structs.replace(where, until=bound)
        page, search = await continue_search(request, where, ROWS)
        if not page.jobs and where.name:
            if where.name == text and await _find_job_id(request, text) == text:
                return request.redirect(f"jobs/{text}")
            schedule = await _find_schedule(request, where.name)
        check_unique_times(text)  # Last, so that the jobs are listed below the warning.
    except (InvalidRequest, NotFound) as error:
        filter_error = error
    except ValueError:
        raise InvalidRequest(f"invalid time {newest[:40]!r}", field="newest") from None
    tabs = await _list_tabs(request, text, page, problem, is_first=search.is_first and not newest) if search else []
    if search and not (where.is_search or search.is_running or search.is_continued):
        search = None
    path = f"jobs?filter={url_quote(text)}"
    for_all = [] if filter_error else bulk_actions(parse_filter(text, request.now))
    return request.render(
        "jobs.html",
        live_view=None if search else _live_view(path, cursor, page.jobs),  # A search is too costly to repeat.
        search=search,
        jobs=page.jobs,
        reasons=await explain_waiting(request, page.jobs),
        next_page=f"{path}&cursor={url_quote(page.cursor)}" if page.cursor else "",
        is_first=search.is_first if search else not cursor,
        newer=f"{newer.jobs}{'' if newer.is_exact else ' or more'}" if newer.jobs else "",
        filter=text,
        schedule=schedule,
        proposals=[] if page.jobs else await propose_filters(request, text),
        wrong=filter_error,
        problem=problem,
        tabs=tabs,
        queue_tabs=[] if filter_error else await _list_queue_tabs(request, text),
        words=suggest_terms(""),
        matching=None if filter_error else await _count_matching(request, text, tabs),
        are_ticked="ticked" in request.query,
        may_change=request.can(routes.BULK),
        for_some=[] if filter_error else selection_actions(parse_filter(text, request.now)),
        for_all=[action for action in for_all if request.can(get_bulk_route(action))],
    )


def selection_actions(where: JobFilter) -> list[BulkAction]:
    """Return the actions available for selected jobs."""
    states = list_possible_states(where)
    return [action for action in (BulkAction.RETRY, BulkAction.CANCEL) if states & set(ALLOWED_STATES[action])]


def bulk_actions(where: JobFilter) -> list[BulkAction]:
    """Return the actions that can be applied to all jobs that match a filter."""
    states = list_possible_states(where)
    return [
        action
        for action, allowed in ALLOWED_STATES.items()
        if states & set(allowed) and set(where.states) <= set(allowed)
    ]


async def _list_tabs(
    request: PageRequest, text: str, page: JobPage, problem: JobProblem | None, *, is_first: bool
) -> list[Tab]:
    where = parse_filter(text, request.now)
    counts = count_found(where, page.jobs, is_complete=is_first and page.cursor is None)
    if problem is not None and (failed := await count_all(request, where, problem)) is not None:
        counts[StateWord.FAILED] = Count(failed)
    elif not where.is_search and not Count.total(counts.values()).is_exact:
        counted = await request.context.plane.queries.lister.count_stages(request.access.namespace, where)
        counts = {stage: count if count.is_exact else max(count, counts[stage]) for stage, count in counted.items()}
    return build_tabs(text, where, counts)


async def _list_queue_tabs(request: PageRequest, text: str) -> list[Tab]:
    where = parse_filter(text, request.now)
    if where != JobFilter(states=where.states, queue=where.queue):  # Counters cannot answer other terms.
        return []
    return build_queue_tabs(text, where, await request.call(routes.STATS))


async def _count_matching(request: PageRequest, text: str, tabs: list[Tab]) -> int | None:
    exact = next((tab.count.jobs for tab in tabs if tab.is_current and tab.count.is_exact), None)
    return await count_all(request, parse_filter(text, request.now), None) if exact is None else exact


async def count_all(request: PageRequest, where: JobFilter, problem: JobProblem | None) -> int | None:
    """Return the number of matching jobs if counters can provide it, otherwise None."""
    request.require(routes.STATS)
    if problem is not None:
        return problem.jobs if where == JobFilter(states=where.states, problem=problem.id) else None
    counts = await request.context.plane.queries.lister.read_counters(request.access.namespace, where)
    return None if counts is None else count_jobs(counts, set(where.states or JobState))


async def _find_page_of_id(request: PageRequest, text: str) -> str:
    """Return the page of the job or batch that a filter identifies. A name, such as ``map_tiles``, may start alike."""
    if text.startswith("id:") or JOB_ID.fullmatch(text):
        found = check_id(text.removeprefix("id:").strip())
    else:
        found = await _find_job_id(request, text) if text.startswith(("job_", "map_", "sch_")) else ""
    return found and f"{'batches' if is_batch_id(found) else 'jobs'}/{found}"


async def _find_job_id(request: PageRequest, text: str) -> str:
    """Return the id of the job that has this id or abbreviation. Submitters may choose ids that look like names."""
    with contextlib.suppress(NotFound, InvalidRequest):
        return (await request.call(routes.JOB, job_id=check_id(text))).id
    return ""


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
    # In a list that is sorted by end time, any row can be the newest job.
    boundary = max(job.created_at for job in jobs) + dt.timedelta(microseconds=1)
    return f"{path}&newest={url_quote(boundary.isoformat())}"


async def _count(request: PageRequest, where: JobFilter) -> Count:
    """Count the matching jobs, up to ``ROWS + 1``."""
    page = await request.context.plane.queries.list_id_page(
        request.access.namespace, where, limit=ROWS + 1, cursor=None, budget=FIRST_SLICE
    )
    return Count(len(page.ids), is_exact=page.cursor is None)


async def find_problem(request: PageRequest, where: JobFilter) -> JobProblem | None:
    """Return the problem that the filter refers to, if any. Raises ``NotFound``."""
    if where.problem is None:
        return None
    request.require(routes.JOB_PROBLEMS)
    return await request.context.plane.job_problems.find(request.access.namespace, where.problem)
