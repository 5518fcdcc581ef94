"""Read and follow job output."""

from __future__ import annotations

import asyncio
from functools import partial

import msgspec

from blixard.core.services.jobs.job_queries import JobQueryService
from blixard.core.services.views import to_datetime
from blixard.core.storage.files.log_frames import Read, has_end_marker, make_frame
from blixard.core.storage.files.log_lines import find_lines, find_offset_by_time, read_lines, read_lines_before
from blixard.core.storage.files.logs import LogPage, LogStore, loss_marker, scan_log
from blixard.domain.clock import Clock
from blixard.domain.job import Job
from blixard.domain.job_io.log import LogLines, LogRecord
from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import LogEntry, LogPageView

MAX_LINES = 1_000
"""Maximum number of lines per page, or of matches per search step."""
CONTEXT_LINES = 20
"""Lines of context shown before a linked position."""
SEARCH_SECONDS = 0.05
"""CPU time budget for one search step."""


class LineQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A selection of lines from a job's output. The default is the tail.

    ``text`` selects matching lines, starting at ``offset``. Without it, the lines start at ``offset``, end at
    ``before``, or surround the offset ``around`` or the time ``at`` (microseconds since the epoch).
    """

    offset: int | None = None
    before: int | None = None
    around: int | None = None
    at: int | None = None
    text: str = ""
    max_lines: int = MAX_LINES


class LogPart(msgspec.Struct, frozen=True, kw_only=True):
    """Lines from an attempt's output. ``is_over`` is true once the attempt has finished."""

    attempt: int
    is_over: bool
    lines: LogLines


class _MissingOutput(msgspec.Struct, frozen=True):
    """Output missing from the end of a log. ``mark`` replaces everything after ``intact_size`` bytes."""

    intact_size: int
    mark: LogRecord


class JobLogService:
    def __init__(self, queries: JobQueryService, logs: LogStore, clock: Clock) -> None:
        self._queries = queries
        self._logs = logs
        self._clock = clock

    async def read(
        self, namespace: str, job_id: str, *, attempt: int | None = None, offset: int = 0, wait: float = 0.0
    ) -> LogPageView:
        """Return an attempt's output from ``offset``, waiting up to ``wait`` seconds if there is none yet.

        ``attempt`` defaults to the latest. In the result, ``ended`` marks the last page of a finished attempt. Raises
        ``JobNotFound`` or ``InvalidRequest``.
        """
        if not 0 <= wait <= MAX_WAIT_SECONDS or offset < 0:
            raise InvalidRequest(
                f"wait must be between 0 and {MAX_WAIT_SECONDS:g} s, and offset must not be negative", field="wait"
            )
        wanted = _resolve_attempt(await self._queries.find_by_id(namespace, job_id), attempt)
        deadline = self._clock.monotonic() + wait
        while True:
            # Read the state before the log, or the last output of a finished attempt could be missed.
            job = await self._queries.find_by_id(namespace, job_id)
            if attempt is None and not wanted:
                wanted = job.metadata.attempt  # the first attempt may have just started
            is_over = _has_finished(job, wanted)
            page = (
                await self._logs.read(namespace, job.id, wanted, offset)
                if wanted
                else LogPage(entries=(), next_offset=0)
            )
            if is_over and not (page.entries or page.ended) and (loss := await self._find_missing_output(job, wanted)):
                page = LogPage(entries=(loss.mark,), next_offset=page.next_offset, ended=True)
            left = deadline - self._clock.monotonic()
            if page.entries or page.ended or is_over or left <= 0:
                return _page_view(page, wanted, ended=page.ended or (is_over and not page.entries))
            await self._wait(job, offset, left)

    async def read_lines(self, namespace: str, job_id: str, query: LineQuery, *, attempt: int | None = None) -> LogPart:
        """Return lines of an attempt's output for display, in time independent of the output's size.

        ``attempt`` defaults to the latest. Raises ``JobNotFound`` or ``InvalidRequest``.
        """
        job = await self._queries.find_by_id(namespace, job_id)  # Read the state before the log, as in ``read``.
        number = _resolve_attempt(job, attempt)
        is_over = _has_finished(job, number)
        loss = await self._find_missing_output(job, number) if is_over else None
        lines = await self._logs.inspect((namespace, job.id, number), partial(_find_lines, query, loss))
        return LogPart(attempt=number, is_over=is_over, lines=lines)

    async def _find_missing_output(self, job: Job, attempt: int) -> _MissingOutput | None:
        """Detect output that is missing from the end of a finished attempt's log."""
        key = (job.namespace, job.id, attempt)
        written = await self._queries.find_output(job, attempt)
        if not written or await self._logs.inspect(key, has_end_marker):
            return None
        left = await self._logs.inspect(key, lambda read, _: scan_log(read))
        if (missing := abs(written) - left.output) <= 0:
            return None
        mark = loss_marker(missing, is_restored=written < 0)
        return _MissingOutput(left.size, LogRecord(job.metadata.updated_at, "stderr", mark))

    async def _wait(self, job: Job, offset: int, left: float) -> None:
        """Wait until the job's latest attempt starts, writes output or finishes."""
        attempt = job.metadata.attempt
        if not attempt:
            await self._queries.wait_for_attempt(job, wait=left)
            return
        waits = [
            asyncio.ensure_future(self._logs.wait(job.namespace, job.id, attempt, offset, left)),
            asyncio.ensure_future(self._queries.wait_for_attempt(job, wait=left)),
        ]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waits:
                task.cancel()
            await asyncio.gather(*waits, return_exceptions=True)


def _resolve_attempt(job: Job, attempt: int | None) -> int:
    """Return the requested attempt number, or the latest. Raises ``InvalidRequest`` if it does not exist."""
    newest = job.metadata.attempt
    wanted = newest if attempt is None else attempt
    if not 0 <= wanted <= newest:
        raise InvalidRequest(
            f"job {job.id!r} has {plural(newest, 'attempt')}; there is no attempt {wanted}", field="attempt"
        )
    return wanted


def _find_lines(query: LineQuery, loss: _MissingOutput | None, read: Read, size: int) -> LogLines:
    if loss is not None:
        mark = make_frame(loss.mark)
        read, size = partial(_read_with_suffix, read, loss.intact_size, mark), loss.intact_size + len(mark)
    if query.text:
        return find_lines(read, size, query.offset or 0, query.text, query.max_lines, SEARCH_SECONDS)
    if query.offset is not None:
        return read_lines(read, size, query.offset, query.max_lines)
    around = find_offset_by_time(read, size, query.at) if query.at is not None else query.around
    if around is None or around >= size:
        return read_lines_before(read, size, size if query.before is None else query.before, query.max_lines)
    return read_lines(read, size, read_lines_before(read, size, around, CONTEXT_LINES).start, query.max_lines)


def _read_with_suffix(read: Read, size: int, suffix: bytes, start: int, length: int) -> bytes:
    """Read from a file as if ``suffix`` followed its first ``size`` bytes."""
    return read(start, min(length, max(0, size - start))) + suffix[max(0, start - size) : max(0, start + length - size)]


def _has_finished(job: Job, attempt: int) -> bool:
    current = attempt == job.metadata.attempt
    return job.state.is_terminal if current and attempt == 0 else not (current and job.state.is_leased)


def _page_view(page: LogPage, attempt: int, *, ended: bool) -> LogPageView:
    entries = [LogEntry(at=to_datetime(record.at), stream=record.stream, data=record.data) for record in page.entries]
    return LogPageView(attempt=attempt, entries=entries, offset=page.next_offset, ended=ended, dropped=page.dropped)
