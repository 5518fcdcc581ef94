"""Fill a page of jobs in slices, one per request. The URL carries the cursor, the totals and the jobs found so far."""

from __future__ import annotations

import msgspec

from blixard.core.services.jobs.job_queries import Budget
from blixard.domain.identifiers.ids import check_id
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.jobs import JobFilter, JobPage, SearchReport
from blixard.server.dashboard.page_request import PageRequest, get_first

FIRST_SLICE = Budget(seconds=0.05)
"""The user sees nothing until this slice has ended."""
LATER_SLICE = Budget(jobs=100_000)
MAX_FOUND_LENGTH = 2_000
"""Total length of the ids in a URL. A search that finds more ends its page early."""


class Search(msgspec.Struct, frozen=True, kw_only=True):
    report: SearchReport
    is_running: bool
    """Whether the page has room for more results, and more jobs remain."""
    is_first: bool
    is_continued: bool
    """Whether earlier requests have worked on this page."""
    cursor: str | None


def read_report(fields: dict[str, list[str]]) -> SearchReport:
    """Return the totals that the previous request passed on. Raises ``InvalidRequest``."""
    counts = {name: get_first(fields, name, "0")[:12] for name in SearchReport.__struct_fields__}
    try:
        return msgspec.convert(counts, SearchReport, strict=False)
    except msgspec.ValidationError:
        raise InvalidRequest("the progress of the search is invalid", hint="start the search again") from None


async def continue_search(request: PageRequest, where: JobFilter, rows: int) -> tuple[JobPage, Search]:
    """Search the next jobs, and return them together with those that earlier requests found."""
    request.require(routes.JOBS)
    cursor = get_first(request.query, "cursor") or None
    ids = [check_id(job_id) for job_id in request.query.get("found", [])[: rows - 1]]
    queries = request.context.plane.queries
    jobs = await queries.find(request.access.namespace, ids)
    is_continued = "checked" in request.query
    budget = LATER_SLICE if is_continued else FIRST_SLICE
    page = await queries.jobs(request.access.namespace, where, limit=rows - len(jobs), cursor=cursor, budget=budget)
    jobs += page.jobs
    has_room = len(jobs) < rows and sum(len(job.id) for job in jobs) <= MAX_FOUND_LENGTH
    search = Search(
        report=read_report(request.query).add(page.search),
        is_running=has_room and page.cursor is not None,
        is_first=cursor is None or "first" in request.query,
        is_continued=is_continued,
        cursor=page.cursor,
    )
    return JobPage(jobs=jobs, cursor=page.cursor), search
