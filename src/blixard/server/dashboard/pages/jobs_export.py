"""Export the jobs that match a filter, and autocomplete the filter."""

from __future__ import annotations

import codecs
import contextlib
import csv
import datetime as dt
import io
import re
from collections.abc import AsyncIterator, Iterable
from typing import NamedTuple

import msgspec

from blixard.core.services.jobs.job_queries import IdPage
from blixard.domain.job import Job
from blixard.domain.payload import CommandPayload
from blixard.domain.rules.limits import MAX_LIST_JOBS, MIB
from blixard.domain.text.terminal_text import escape_controls
from blixard.errors import InvalidRequest, NotFound
from blixard.protocol import routes
from blixard.protocol.jobs import JobFilter, JobView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.filter_box import AGES, SUGGESTED, parse_filter, suggest_terms
from blixard.server.dashboard.filters import word
from blixard.server.dashboard.page_request import SECURITY_HEADERS, PageRequest, get_first

MAX_SUGGESTIONS = 10
_FORMULA = re.compile(r'[\s"\u200b\ufeff]*[=+@\uff1d\uff0b\uff0d\uff20-]')
"""Matches the start of a spreadsheet formula, including full-width signs."""
_SUBCELL = re.compile(r"[^;\t\n]+")
"""Matches the parts that a CSV reader with another delimiter would treat as cells, ignoring mid-line quotes."""
_PLAIN = re.compile(r"[\w.:/@+-]+")
COLUMNS = (
    *("id", "name", "call", "state", "queue", "schedule", "batch", "tags", "created", "started", "ended", "seconds"),
    *("attempt", "exit_code", "error", "message", "worker", "arguments"),
)
MAX_CELL_LENGTH = 16_000
"""Excel's cells hold 32,767 UTF-16 units. The rest of a longer one would start a new cell, possibly with a formula."""
CUT = "… (cut: the JSON export has the whole text)"
MAX_EMBEDDED_BYTES = 64 * MIB
"""Larger arguments are exported only as the digest of their blob."""
_NULL = msgspec.Raw(b"null")


class ExportedJob(NamedTuple):
    view: JobView
    stored: Job
    arguments: msgspec.Raw


async def export(request: PageRequest) -> Response:
    """Stream all matching jobs as CSV or JSON."""
    request.require(routes.JOB)
    where, kind = parse_filter(get_first(request.query, "filter"), request.now), get_first(request.query, "as", "csv")
    if kind not in {"csv", "json"}:
        raise InvalidRequest(f"unknown format {kind[:40]!r}", field="as", hint="choose csv or json")
    page = await _list(request, where, None)  # raise errors before streaming starts
    return Response(
        content_type="text/csv; charset=utf-8" if kind == "csv" else "application/json",
        headers=[*SECURITY_HEADERS, (b"content-disposition", f'attachment; filename="jobs.{kind}"'.encode())],
        chunks=(write_csv if kind == "csv" else write_json)(_iter_slices(request, where, page)),
    )


async def _list(request: PageRequest, where: JobFilter, cursor: str | None) -> IdPage:
    queries = request.context.plane.queries
    return await queries.list_id_page(request.access.namespace, where, limit=MAX_LIST_JOBS, cursor=cursor)


async def _iter_slices(request: PageRequest, where: JobFilter, page: IdPage) -> AsyncIterator[list[ExportedJob]]:
    """Yield the jobs in slices. Each has at most one whose arguments are a blob, which bounds the memory."""
    while True:
        async for found in request.context.plane.queries.find_in_slices(request.access.namespace, page.ids):
            jobs = []
            for view, job in found:
                if job.arguments_blob is None:
                    jobs.append(ExportedJob(view, job, job.arguments))
                else:
                    yield [*jobs, ExportedJob(view, job, await _read_arguments(request, job.arguments_blob))]
                    jobs = []
            yield jobs
        if page.cursor is None:
            return
        page = await _list(request, where, page.cursor)


async def _read_arguments(request: PageRequest, digest: str) -> msgspec.Raw:
    """Return the JSON in a blob, or null if it is too large, gone or not JSON."""
    blobs = request.context.plane.blobs
    with contextlib.suppress(NotFound, msgspec.DecodeError, RecursionError):
        if (await blobs.ensure(digest)).size <= MAX_EMBEDDED_BYTES:
            return msgspec.Raw(msgspec.json.format(await blobs.get(digest), indent=-1))
    return _NULL


async def write_csv(slices: AsyncIterator[list[ExportedJob]]) -> AsyncIterator[bytes]:
    """Yield a header and one row per job. Text that looks like a formula is prefixed with an apostrophe."""
    yield codecs.BOM_UTF8 + _encode_csv_rows([COLUMNS])  # Without the mark, Excel assumes a legacy encoding.
    async for jobs in slices:
        yield _encode_csv_rows(_to_row(job) for job in jobs)


async def write_json(slices: AsyncIterator[list[ExportedJob]]) -> AsyncIterator[bytes]:
    """Yield a JSON array with one job per line."""
    before = b"[\n"
    async for jobs in slices:
        if jobs:
            yield before + b",\n".join(map(_to_json, jobs))
            before = b",\n"
    yield b"\n]\n" if before == b",\n" else b"[]\n"


def _to_json(job: ExportedJob) -> bytes:
    stored = job.stored
    whole = {"payload": stored.spec.payload, "arguments": job.arguments, "arguments_blob": stored.arguments_blob}
    return msgspec.json.encode(job.view)[:-1] + b"," + msgspec.json.encode(whole)[1:]


def _encode_csv_rows(rows: Iterable[Iterable[object]]) -> bytes:
    text = io.StringIO()
    csv.writer(text, quoting=csv.QUOTE_NONNUMERIC).writerows([_format_cell(value) for value in row] for row in rows)
    return text.getvalue().encode(errors="replace")


def _format_cell(value: object) -> object:
    if isinstance(value, dt.datetime):
        return value.isoformat()
    if isinstance(value, str):
        text = _SUBCELL.sub(_escape_formula, escape_controls(value[: MAX_CELL_LENGTH + 1]))
        return text if len(text) <= MAX_CELL_LENGTH else text[:MAX_CELL_LENGTH] + CUT
    return value


def _escape_formula(cell: re.Match[str]) -> str:
    return f"'{cell[0]}" if _FORMULA.match(cell[0]) else cell[0]


def _to_row(exported: ExportedJob) -> tuple[object, ...]:
    job, error = exported.view, exported.view.error
    tags = msgspec.json.encode(job.tags).decode() if job.tags else ""
    return (
        *(job.id, job.name, job.call, job.state.value, job.queue, job.schedule, job.batch, tags),
        *(job.created_at, job.started_at, job.finished_at, job.duration, job.attempt, job.exit_code),
        *((error.type, error.message) if error else (None, None)),
        *(job.worker, _format_arguments(exported)),
    )


def _format_arguments(job: ExportedJob) -> str:
    """Return the arguments as JSON. Those of a command start with the part that its payload has."""
    payload, arguments = job.stored.spec.payload, bytes(job.arguments)
    if isinstance(payload, CommandPayload):
        with contextlib.suppress(msgspec.DecodeError):
            more = msgspec.json.decode(arguments, type=list[str] | None) or ()
            arguments = msgspec.json.encode([*payload.argv, *more])
    return "" if arguments == b"null" else arguments.decode(errors="replace")


async def suggest(request: PageRequest) -> Response:
    """Return completions for the last term of the filter, each as a full filter string."""
    before, space, last = get_first(request.query, "filter")[:1_000].rpartition(" ")
    key, colon, value = last.partition(":")
    suggestions = [] if colon and key in SUGGESTED else suggest_terms(last)
    if colon and key in {"since", "until", "ended", "ended-until"}:
        suggestions = [f"{key}:{age}" for age in AGES if age.startswith(value)]
    if kind := SUGGESTED.get(key if colon else "name"):
        request.require(routes.JOBS)
        jobs = request.context.plane.queries
        found = await jobs.suggest(
            request.access.namespace, kind, (value if colon else last).strip('"'), MAX_SUGGESTIONS
        )
        suggestions += [
            f"{key if colon else 'name'}:{each if _PLAIN.fullmatch(each) else word(each)}" for each in found
        ]
    return Response(
        body=msgspec.json.encode([f"{before}{space}{each}" for each in suggestions[: 2 * MAX_SUGGESTIONS]]),
        content_type="application/json",
        headers=SECURITY_HEADERS,
    )
