"""Failed jobs, grouped by name and error, with actions for each group."""

from __future__ import annotations

from blixard.protocol import routes
from blixard.protocol.job_problems import IgnoreProblemRequest
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote

ROWS = 25


async def show(request: PageRequest) -> Response:
    search, cursor = get_first(request.query, "search").strip(), get_first(request.query, "cursor")
    ignored = "ignored" in request.query
    query = routes.JobProblemsQuery(search=search, ignored=ignored, limit=ROWS, cursor=cursor or None)
    page = await request.call(routes.JOB_PROBLEMS, query=query)
    path = f"problems?search={url_quote(search)}{'&ignored=1' if ignored else ''}"
    return request.render(
        "problems.html",
        problems=page.problems,
        open=page.open,
        ignored=page.ignored,
        shows_ignored=ignored,
        search=search,
        is_first=not cursor,
        first_page=path,
        next_page=f"{path}&cursor={url_quote(page.cursor)}" if page.cursor else "",
        may_retry=request.can(routes.BULK),
        may_ignore=request.can(routes.IGNORE_PROBLEM),
    )


async def ignore(request: PageRequest) -> Response:
    """Ignore a problem for a week."""
    await request.call(routes.IGNORE_PROBLEM, IgnoreProblemRequest(), problem=request.parameters["problem"])
    return request.redirect_back("problems", "The problem is ignored for 7 days.")


async def unignore(request: PageRequest) -> Response:
    """Stop ignoring a problem."""
    await request.call(routes.IGNORE_PROBLEM, IgnoreProblemRequest(seconds=0), problem=request.parameters["problem"])
    return request.redirect_back("problems", "The problem is no longer ignored.")
