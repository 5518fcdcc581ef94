"""Follow the job of `blixard run` from submission to exit code."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable

from blixard.cli.error_report import INTERRUPTED, OURS, TIMED_OUT, show_error
from blixard.cli.interrupts import Interrupt
from blixard.cli.output import note, print_line
from blixard.cli.run.follow import LOG_WAIT_SECONDS, PAUSE_SECONDS, LogFollower
from blixard.cli.streams import OutputClosed, write_error, write_out
from blixard.client.results import EXPLAIN_AFTER_SECONDS, describe_outcome, is_cancelled
from blixard.client.streams import StreamCursor
from blixard.domain.artifact import WORK_PREFIX
from blixard.domain.image import BUILDING_IMAGE
from blixard.domain.outcome import OutcomeKind
from blixard.domain.rules.limits import MIB
from blixard.domain.spec import MAX_OUTPUT_BYTES
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import format_duration, plural
from blixard.errors import (
    BlixardError,
    Conflict,
    Forbidden,
    NotSupportedHere,
    StoreGone,
    StorePaused,
    StreamRestarted,
    Unavailable,
)
from blixard.protocol.jobs import JobResult, LogEntry, ProgressView
lazy from blixard.cli.views.job_view import describe_why, format_progress
lazy from blixard.client.async_client import AsyncClient

PROGRESS_SECONDS = 3.0
"""Polling interval for the job's progress."""
BUILD_REMINDER_SECONDS = 30
"""Interval at which an unchanged step of an image's build is printed again."""
STDERR_TAIL_BYTES = 128 * 1024
"""Enough to recognize a traceback that the job printed itself, which is at most 64 KiB."""


class RunningJob:
    """Prints a submitted job's output and outcome."""

    def __init__(
        self,
        client: AsyncClient,
        job_id: str,
        explain: Callable[[str, str | None], str | None] = lambda output, hint: hint,
        *,
        is_generator: bool = False,
        is_ours: bool = True,
        quiet: bool = False,
    ) -> None:
        """Prepare to watch a job.

        ``explain`` derives a hint for a failed job from its recent output and its error's hint. With ``is_generator``,
        yielded values are printed. If ``is_ours`` is false, another process submitted the job, so it is never
        cancelled. ``quiet`` omits its progress, its retries and why it waits.
        """
        self._client = client
        self._job_id = job_id
        self._explain = explain
        self._is_generator = is_generator
        self._is_ours = is_ours
        self._report: Callable[[str], None] = (lambda _: None) if quiet else note
        self._stderr = b""
        """The tail of the job's standard error."""
        self._at_line_start = True
        self._follower = LogFollower(client, job_id, self._show, self._report_retry)

    async def watch(self, interrupt: Interrupt) -> int:
        """Wait for the job to finish and return its exit code. An interrupt cancels the job, then keeps waiting."""
        ending = asyncio.create_task(self._wait_for_result(), name="run: until end")
        interrupted = asyncio.create_task(interrupt.wait(), name="run: interrupt")
        try:
            await asyncio.wait({ending, interrupted}, return_when=asyncio.FIRST_COMPLETED)
            if interrupt.exit_code and not ending.done() and not self._is_ours:
                note(f"{self._job_id} was submitted by another process, so it is not cancelled")
                return INTERRUPTED
            if interrupt.exit_code and not ending.done():
                note(f"cancelling {self._job_id}; press Ctrl-C again to exit immediately")
                await self._cancel()
            result = await ending
        except OutputClosed, OSError, NotSupportedHere:
            # The output pipe is closed, or no local worker can run the job.
            await self._cancel()
            raise
        except StoreGone, StorePaused:
            raise
        except Unavailable:
            note(
                f"{self._job_id} is stored and will continue; "
                f"check on it later with `blixard job {self._job_id}` or `blixard logs`"
            )
            raise
        except Forbidden as error:
            show_error(f"{self._job_id} was submitted and will run, but its result cannot be read: {error}", error.hint)
            return OURS
        finally:
            ending.cancel()
            interrupted.cancel()
            await asyncio.gather(ending, interrupted, return_exceptions=True)
        self._print_outcome(result)
        await print_large_result(self._client, result)
        await self._report_work_files()
        code = job_exit_code(result)
        if code or self._follower.is_complete:
            return code
        show_error(
            f"the job completed, but some of its output is missing: at most {MAX_OUTPUT_BYTES // MIB} MiB is kept",
            f"write large output to a file in `out`, and fetch it with `blixard artifacts {self._job_id}`",
        )
        return OURS

    async def _report_work_files(self) -> None:
        """Say where the files are that the user may expect in the current directory."""
        try:
            listed = await self._client.artifacts(self._job_id)
        except BlixardError:
            return  # The exit code is the job's.
        if count := sum(each.name.startswith(WORK_PREFIX) for each in listed.artifacts):
            self._report(
                f"kept {plural(count, 'file')} of the job's working directory; "
                f"download with `blixard artifacts {self._job_id} --download .`"
            )

    async def _cancel(self) -> None:
        # The job may have just finished.
        with contextlib.suppress(Conflict):
            if self._is_ours:
                await self._client.cancel(self._job_id)

    async def _wait_for_result(self) -> JobResult:
        following = asyncio.create_task(self._follower.follow(), name="run: follow output")
        waiting = asyncio.create_task(self._client.result(self._job_id), name="run: wait for result")
        explaining = asyncio.create_task(self._explain_waiting(), name="run: explain")
        reporting = asyncio.create_task(self._report_progress(), name="run: progress")
        streaming = asyncio.create_task(self._print_stream(), name="run: print stream")
        # A generator's stream stops when the job finishes or the output pipe is closed.
        first = {following, waiting, streaming} if self._is_generator else {following, waiting}
        try:
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            for reading in (following, streaming):
                if reading.done():
                    reading.result()
            result = await waiting
            await streaming
        finally:
            tasks = (following, waiting, explaining, reporting, streaming)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await self._follower.finish(result.attempt)
        return result

    async def _print_stream(self) -> None:
        """Print the values that a generator yields until its job finishes."""
        if self._is_generator:
            await print_stream(self._client, self._job_id)

    async def _explain_waiting(self) -> None:
        """Explain once why the job does not run, if it is still pending after a while."""
        while True:
            await asyncio.sleep(EXPLAIN_AFTER_SECONDS)
            view = await self._client.why(self._job_id)
            if [reason.code for reason in view.reasons] not in (["not_waited_for"], ["worker_starts"]):
                break  # Keep waiting only while the worker is still starting.
        if view.state in {JobState.PENDING, JobState.BLOCKED} and view.reasons:
            self._report(describe_why(view))
            self._report(f"to unblock it: {view.reasons[0].unblock}")

    async def _report_retry(self, attempt: int) -> None:
        """Announce the next attempt after a failed one."""
        job = await self._client.job(self._job_id)
        while job.attempt == attempt and job.state.is_leased:  # The state changes just after the output ends.
            await asyncio.sleep(PAUSE_SECONDS)
            job = await self._client.job(self._job_id)
        if job.failures and not job.state.is_terminal:
            delay = (job.run_at - job.updated_at).total_seconds()
            when = f" in {format_duration(delay)}" if job.state is JobState.PENDING and delay > 0 else ""
            self._report(f"attempt {job.failures + 1} of {job.spec.retry.retries + 1}{when}")

    async def _report_progress(self) -> None:
        """Print the job's progress periodically."""
        shown: ProgressView | None = None
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            job = await self._client.job(self._job_id)
            if job.progress is None or job.progress == shown:
                continue
            if not job.progress.note.startswith(BUILDING_IMAGE):
                shown = job.progress
                self._report(f"{self._job_id}: {format_progress(shown)}")
            elif shown is None or _build_step(shown) != _build_step(job.progress):
                shown = job.progress
                self._report(f"{job.worker} is {shown.note}")

    def _show(self, entry: LogEntry) -> None:
        if entry.stream == "stderr":
            self._stderr = (self._stderr + entry.data)[-STDERR_TAIL_BYTES:]
            write_error(entry.data)
        else:
            write_out(entry.data)
        self._at_line_start = entry.data.endswith(b"\n")

    def _print_outcome(self, result: JobResult) -> None:
        if result.state is JobState.COMPLETED:
            if result.result is not None and bytes(result.result) != b"null":
                write_out(bytes(result.result) + b"\n")
            if result.not_kept is not None and (warning := result.not_kept.describe()).encode() not in self._stderr:
                note(warning)  # The log was too full to include this message.
            return
        if not self._at_line_start:
            note("")
        if result.error is not None and result.error.traceback and not self._has_shown(result.error.traceback):
            note(result.error.traceback.rstrip("\n"))
        ending = describe_outcome(result)
        output = f"{self._stderr.decode('utf-8', 'replace')}\n{ending}"
        show_error(ending, self._explain(output, result.error.hint if result.error else None))

    def _has_shown(self, traceback: str) -> bool:
        """Return whether the job already printed this traceback, as scripts do."""
        lines = [line.strip() for line in traceback.strip().splitlines()]
        written = self._stderr.decode("utf-8", "replace")
        return bool(lines) and lines[-1] in written and "Traceback (most recent call last)" in written


def _build_step(progress: ProgressView) -> tuple[str, float]:
    return progress.note.partition(": ")[2], progress.done // BUILD_REMINDER_SECONDS


async def print_stream(client: AsyncClient, job_id: str) -> None:
    """Print each value of a job's stream as a JSON line, until the job finishes.

    A terminal shows a restart. A program that reads the lines could not tell, so it gets ``StreamRestarted``.
    """
    cursor = StreamCursor(_show_restart if sys.stdout.isatty() else None)
    while not cursor.has_ended:
        try:
            page = await client.stream(job_id, after=cursor.after, since=cursor.since, wait=LOG_WAIT_SECONDS)
        except StreamRestarted as error:
            cursor.restart(StreamRestarted(error.message, hint=f"discard them, and run `blixard stream {job_id}`"))
            continue
        cursor.advance(page)
        for value in page.values:
            print_line(bytes(value).decode())


def _show_restart() -> None:
    print_line("-- The job has withdrawn some of the values above. The stream starts again. --")


async def print_large_result(client: AsyncClient, result: JobResult) -> None:
    """Print a result that is stored as a blob."""
    if result.state is JobState.COMPLETED and result.result_blob is not None:
        async for part in client.stream_blob(result.result_blob):
            write_out(part)
        print_line("")


def job_exit_code(result: JobResult) -> int:
    """Return the job's own exit code, or 124 (timeout), 125 (worker lost), 130 (cancelled) or 128+n (signal n)."""
    if result.state is JobState.COMPLETED:
        return result.exit_code or 0
    if is_cancelled(result):
        return INTERRUPTED
    if result.outcome in {OutcomeKind.TIMED_OUT, OutcomeKind.EXPIRED}:
        return TIMED_OUT
    if result.outcome is OutcomeKind.LOST:
        return OURS
    return result.exit_code or 1
