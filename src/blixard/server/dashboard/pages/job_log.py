"""A job's output: the tail on the job's page, and the full log on a separate page."""

from __future__ import annotations

import datetime as dt
from collections.abc import AsyncIterator, Iterable

import msgspec

from blixard.core.services.jobs.job_logs import LineQuery
from blixard.domain.job_io.log import strip_ansi, to_single_line
from blixard.domain.outcome import EXIT_CODE
from blixard.errors import InvalidRequest, Unavailable
from blixard.protocol import routes
from blixard.protocol.jobs import JobDetail, JobView, LogPageView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.log_lines import RenderedLine, render_lines
from blixard.server.dashboard.page_request import SECURITY_HEADERS, PageRequest, get_first, parse_int_field, url_quote

LAST_LINES = 200
"""Number of lines initially shown on the job's page."""
SHORT_LINES = 40
"""Number of lines shown when two runs are compared."""
MAX_TEXT = 200


class RenderedLog(msgspec.Struct, frozen=True, kw_only=True):
    """A range of lines from an attempt's log.

    - ``start``, ``behind``: the offsets from which to load earlier and later lines.
    - ``begins``, ``ends``: there are no earlier lines, and currently no later ones.
    - ``is_over``: the attempt will write no more output.
    - ``base``: the URL of the full log page.
    """

    attempt: int
    lines: list[RenderedLine]
    start: int
    behind: int
    size: int
    begins: bool
    ends: bool
    is_over: bool
    base: str
    text: str = ""


async def read_tail(request: PageRequest, job_id: str) -> RenderedLog:
    """Return the last lines of the newest attempt for the job's page."""
    return await _read(request, job_id, LineQuery(max_lines=LAST_LINES), None, base=f"{url_quote(job_id)}/log")


async def _read(
    request: PageRequest, job_id: str, selection: LineQuery, attempt: int | None, *, base: str
) -> RenderedLog:
    request.require(routes.LOGS)
    if request.is_live:  # The page's script loads the other lines.
        selection = LineQuery(max_lines=1)
    part = await request.context.plane.logs.read_lines(request.access.namespace, job_id, selection, attempt=attempt)
    return RenderedLog(
        attempt=part.attempt,
        lines=list(render_lines(part.lines, selection.text)),
        start=part.lines.start,
        behind=part.lines.behind,
        size=part.lines.size,
        begins=part.lines.begins or bool(selection.text),
        ends=part.lines.ends,
        is_over=part.is_over,
        base=base,
        text=selection.text,
    )


async def read_last_lines(request: PageRequest, jobs: Iterable[JobView]) -> dict[str, str]:
    """Map each job that failed with an exit code to its last output line, since the code alone explains little."""
    found: dict[str, str] = {}
    request.require(routes.LOGS)
    for job in jobs:
        if job.error is not None and job.error.type == EXIT_CODE:
            try:
                part = await request.context.plane.logs.read_lines(
                    request.access.namespace, job.id, LineQuery(max_lines=5)
                )
            except Unavailable:  # there is no leader
                break
            texts = (to_single_line(line.data.decode(errors="replace")) for line in reversed(part.lines.lines))
            found[job.id] = next((text for text in texts if text), "")
    return found


async def read_tail_text(request: PageRequest, job_id: str) -> str:
    """Return the last lines of a job's output as text."""
    part = await request.context.plane.logs.read_lines(
        request.access.namespace, job_id, LineQuery(max_lines=SHORT_LINES)
    )
    return "".join(strip_ansi(line.data.decode(errors="replace")) for line in part.lines.lines)


async def show(request: PageRequest) -> Response:
    """Show the end of the log, or the part that the query selects."""
    job = await request.call(routes.JOB, job_id=request.parameters["job_id"])
    attempt = parse_int_field(request.query, "attempt")
    log = await _read(request, job.id, _line_selection(request, job, attempt), attempt, base="log")
    return request.render(
        "job_log.html",
        live_view=None if log.text else request.live_view,  # A search is too costly to repeat.
        job=job,
        log=log,
        chosen=parse_int_field(request.query, "at"),
        time=get_first(request.query, "time"),
        is_at_end=not {"at", "from", "before", "find", "time"}
        & {name for name, (value, *_) in request.query.items() if value},
    )


async def lines(request: PageRequest) -> Response:
    """Return more lines for the page's script."""
    job_id, attempt = request.parameters["job_id"], parse_int_field(request.query, "attempt")
    base = f"{url_quote(job_id)}/log" if "short" in request.query else "log"
    log = await _read(request, job_id, _line_selection(request, None, attempt), attempt or None, base=base)
    return request.render("log_lines.html", is_fragment=True, log=log)


def _line_selection(request: PageRequest, job: JobDetail | None, attempt: int | None) -> LineQuery:
    return LineQuery(
        offset=parse_int_field(request.query, "from"),
        before=parse_int_field(request.query, "before"),
        around=parse_int_field(request.query, "at"),
        at=_parse_time(request, job, attempt) if job else None,
        text=get_first(request.query, "find").strip()[:MAX_TEXT],
    )


def _parse_time(request: PageRequest, job: JobDetail, attempt: int | None) -> int | None:
    """Return the first time during the attempt that matches the requested time of day.

    The ``zone`` parameter is the browser's UTC offset in minutes.
    """
    text, zone = get_first(request.query, "time").strip(), get_first(request.query, "zone") or "0"
    if not text or not job.attempts:
        return None
    try:
        clock = dt.time.fromisoformat(text)
        offset = dt.timezone(dt.timedelta(minutes=int(zone[:5])))
    except ValueError:
        raise InvalidRequest(
            f"invalid time of day {text[:40]!r}", field="time", hint="write 14:05 or 14:05:30"
        ) from None
    started_at = next(
        (each.claimed_at for each in job.attempts if each.attempt == attempt), job.attempts[-1].claimed_at
    )
    moment = dt.datetime.combine(started_at.astimezone(offset).date(), clock.replace(tzinfo=None), tzinfo=offset)
    if moment < started_at - dt.timedelta(minutes=1):
        moment += dt.timedelta(days=1)
    return int(moment.timestamp() * 1e6)


async def download(request: PageRequest) -> Response:
    """Return the output of an attempt so far as a download."""
    attempt, job_id = parse_int_field(request.query, "attempt"), request.parameters["job_id"]
    page = await request.call(routes.LOGS, query=routes.LogsQuery(attempt=attempt), job_id=job_id)

    async def iter_chunks(page: LogPageView) -> AsyncIterator[bytes]:
        while page.entries:
            yield b"".join(entry.data for entry in page.entries)
            if page.ended:
                return
            query = routes.LogsQuery(attempt=page.attempt, offset=page.offset)
            page = await request.call(routes.LOGS, query=query, job_id=job_id)

    name = url_quote(f"{job_id}.{page.attempt}.log")
    headers = [*SECURITY_HEADERS, (b"content-disposition", f"attachment; filename*=UTF-8''{name}".encode())]
    return Response(200, content_type="text/plain; charset=utf-8", headers=headers, chunks=iter_chunks(page))
