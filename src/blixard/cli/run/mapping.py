"""Run a map: submit the batch's remaining jobs while collecting results."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from blixard.cli.run.follow import LogFollower
from blixard.cli.run.map_inputs import MapInput, MapInputs
from blixard.cli.run.ordered_lines import OrderedLines
from blixard.cli.views.progress import ProgressDisplay, Tally, count_running
from blixard.client.async_client import AsyncClient
from blixard.client.maps.map_notices import MapNotices
from blixard.client.maps.poll_throttle import PollThrottle
from blixard.client.maps.unlisted_results import fetch_unlisted
from blixard.client.results import describe_outcome, fetch_result_bytes, index_in_batch, to_missing_result_failure
from blixard.client.submission import PLAIN, make_job, submit_batch
from blixard.domain.job import NewJob
from blixard.domain.job_io.headers import measure_headers
from blixard.domain.job_io.log import MESSAGE_PREFIX
from blixard.domain.outcome import AttemptError
from blixard.domain.payload import Encoding, FunctionPayload
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import BlixardError, BlobNotFound, InvalidRequest, NotFound, StoreUnavailable
from blixard.protocol.jobs import BatchView, JobResult, LogEntry
from blixard.protocol.transport.transfers import transfer_all

"""Maximum number of concurrent file uploads."""
RESULTS_WAIT_SECONDS = 20.0
COUNT_SECONDS = 1.0
"""Polling interval for the number of running jobs."""
WARNINGS_SECONDS = 2.0
"""Timeout for collecting warnings from the logs after a map finishes."""
WARM_EXAMPLES = 8
"""Number of logs to read for a warm function. Only one of its first jobs reports why it cannot stay warm."""
TRACEBACKS_SHOWN = 3
FAILURES_SHOWN = 20


class MapRun:
    """One run of a map, which may resume work that an earlier process started."""

    def __init__(
        self,
        client: AsyncClient,
        spec: JobSpec,
        inputs: MapInputs,
        batch: BatchView,
        view: ProgressDisplay,
        *,
        as_json: bool,
        template: NewJob = PLAIN,
        concurrency: int | None = None,
        keeps_order: bool = False,
    ) -> None:
        """``concurrency`` limits concurrency by capping the number of submitted but unfinished jobs."""
        self._client = client
        self._spec = spec
        self._is_typed = isinstance(spec.payload, FunctionPayload) and spec.payload.encoding is Encoding.TYPED
        self._inputs = inputs
        self._batch = batch
        self._view = view
        self._write: Callable[[MapInput, JobResult, bytes], bytes] = write_json if as_json else write_text
        self._states = bytearray(len(inputs))
        self._failures = 0
        self._hints: set[str] = set()
        self._example: JobResult | None = None
        """The first job that lost files, or else the first that completed."""
        self._warm_examples: list[JobResult] = []
        self._template = template
        self._shared_size = measure_headers(template.headers) + len(msgspec.json.encode(template.inputs))
        self._concurrency = concurrency
        self._keeps_order = keeps_order
        self._ordered: OrderedLines | None = None
        self._progressed = asyncio.Event()
        """Set whenever a page of results has been processed."""
        self._notices = MapNotices(view.warn)
        before = batch.counts.get(JobState.COMPLETED, 0)
        self.tally = Tally(total=len(inputs), before=before)

    async def run(self) -> Tally:
        """Run the map and return once all results are printed. Safe to cancel at any time."""
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            if self._keeps_order:
                self._ordered = stack.enter_context(contextlib.closing(OrderedLines(len(self._inputs))))
            counting = group.create_task(self._count_running(), name="map: count")
            submitting = group.create_task(self._submit_remaining(), name="map: submit")
            await self._collect_results()
            await submitting
            counting.cancel()
        await self._report_warnings()
        return self.tally

    async def _report_warnings(self) -> None:
        """Print Blixard's warnings, such as lost files, from a few sample jobs. They most likely apply to all."""
        examples = {job.id: job.attempt for job in (self._example, *self._warm_examples) if job is not None}
        logs = {job_id: list[LogEntry]() for job_id in examples}
        with contextlib.suppress(BlixardError, TimeoutError):  # The map itself has succeeded.
            async with asyncio.timeout(WARNINGS_SECONDS):
                for job_id, attempt in examples.items():
                    await LogFollower(self._client, job_id, logs[job_id].append).finish(attempt)
        warnings: dict[str, str] = {}
        for job_id, entries in logs.items():
            stderr = b"".join(entry.data for entry in entries if entry.stream == "stderr").decode("utf-8", "replace")
            for line in stderr.splitlines():
                if line.startswith(MESSAGE_PREFIX):
                    warnings.setdefault(line.removeprefix(MESSAGE_PREFIX), job_id)
        for warning, job_id in warnings.items():
            self._view.warn(f"{job_id}: {warning}")

    async def _submit_remaining(self) -> None:
        await submit_batch(
            self._client,
            self._spec,
            self._batch,
            self._job_size,
            self._make_jobs,
            self._notices.report_quota,
            self._wait_for_slot,
        )

    def _job_size(self, index: int) -> int:
        """Return a job's size in bytes, including its file.

        A request is sent only after its jobs' files are uploaded, so large files go into smaller requests.
        """
        item = self._inputs[index]
        size = len(item.line) + self._shared_size
        with contextlib.suppress(OSError):  # A missing file is reported by the upload.
            return size + (os.path.getsize(item.line) if item.file else 0)  # noqa: PTH202 - called for each line
        return size

    async def _wait_for_slot(self, index: int) -> int:
        """Wait until job ``index`` may be submitted, and return the exclusive end of the allowed range."""
        if self._concurrency is None:
            return len(self._inputs)
        while (end := self.tally.ended + self._concurrency) <= index:
            self._progressed.clear()
            await self._progressed.wait()
        return end

    async def _make_jobs(self, numbers: range) -> list[NewJob]:
        return await transfer_all([self._inputs[number] for number in numbers], self._make_job)

    async def _make_job(self, item: MapInput) -> NewJob:
        arguments = item.typed_arguments if self._is_typed else item.arguments
        shared = self._template.inputs
        if item.input_file is None or item.input_file in shared:
            return await make_job(self._client, arguments, self._template, inputs=shared)
        digest = await self._client.put_blob(Path(item.line))
        if digest != item.file:
            raise InvalidRequest(
                f"{item.line} has changed since the map started",
                field="list",
                hint="rerun the command to start a new map with the changed files",
            )
        return await make_job(self._client, arguments, self._template, inputs=(*shared, item.input_file))

    async def _collect_results(self) -> None:
        position, done, throttle = 0, False, PollThrottle()
        while not done or self.tally.ended < self.tally.total:
            try:
                page = await self._client.batch_results(
                    self._batch.id, after=position, limit=MAX_BATCH_JOBS, wait=RESULTS_WAIT_SECONDS
                )
            except NotFound:
                if self.tally.ended < self.tally.total:
                    raise
                return  # Jobs were deleted after their results were shown.
            position, done, results = page.position, page.done, page.results
            if done and not results:
                unlisted = (index for index, kind in enumerate(self._states) if not kind)
                results = await fetch_unlisted(self._client, self._batch.id, unlisted)
            await self._show_results(results)
            if self._concurrency is None:  # With a concurrency cap, pausing would delay the next submissions.
                await asyncio.sleep(throttle.next_delay(len(page.results), self.tally.total - self.tally.ended))

    async def _show_results(self, results: Sequence[JobResult]) -> None:
        lines = []
        for result, value in await transfer_all(results, self._fetch):
            index = index_in_batch(result)
            item = self._inputs[index]
            self._update_tally(index, result)
            if result.times is not None:
                self.tally.start_seconds += result.times.starting
                self.tally.run_seconds += result.times.running
            line = self._write(item, result, value or b"null")
            if self._ordered is None:
                lines.append(line)
            else:
                self._ordered.add(index, line)
            if result.state is JobState.COMPLETED:
                if self._example is None or (result.not_kept and not self._example.not_kept):
                    self._example = result
                if self._spec.warm and len(self._warm_examples) < WARM_EXAMPLES:
                    self._warm_examples.append(result)
            else:
                self._report_failure(item, result)
        blocks = [b"".join(lines)] if self._ordered is None else iter(self._ordered.take, b"")
        for block in filter(None, blocks):
            # Print in a thread, so that a slow reader cannot delay responses to the worker.
            await asyncio.to_thread(self._view.print, block.decode("utf-8", "replace").removesuffix("\n"))
        self._progressed.set()
        self._view.show(self.tally)

    async def _fetch(self, result: JobResult) -> tuple[JobResult, bytes | None]:
        """Return the job's result and value. If the value cannot be read, only this job counts as failed."""
        try:
            return result, await fetch_result_bytes(self._client, result)
        except (BlobNotFound, StoreUnavailable) as error:
            return to_missing_result_failure(result, error), None

    def _update_tally(self, index: int, result: JobResult) -> None:
        """Update the tally with the job's current state. A job that is retried meanwhile is reported twice."""
        for kind, change in ((self._states[index], -1), (_KINDS.index(result.state), 1)):
            match _KINDS[kind]:
                case JobState.COMPLETED:
                    self.tally.completed += change
                case JobState.FAILED:
                    self.tally.failed += change
                case JobState.CANCELLED:
                    self.tally.cancelled += change
        self._states[index] = _KINDS.index(result.state)

    def _report_failure(self, item: MapInput, result: JobResult) -> None:
        self._failures += 1
        if self._failures > FAILURES_SHOWN:
            return
        if self._failures <= TRACEBACKS_SHOWN and result.error is not None and result.error.traceback:
            self._view.warn(f"{item.line}:\n{result.error.traceback.rstrip()}")
        else:
            self._view.warn(f"{item.line}: {describe_outcome(result)}")
        hint = None if result.error is None else result.error.hint or _text_argument_hint(result.error)
        if result.error is not None and hint:
            names = filter(None, result.error.message.split("'")[1::2])  # Quoted values vary between jobs.
            kind = functools.reduce(lambda hint, name: hint.replace(name, ""), names, hint)
            if kind not in self._hints:
                self._hints.add(kind)
                self._view.warn(f"hint: {hint}")
        if self._failures == FAILURES_SHOWN:
            self._view.warn(
                f"further failures are not shown; list them with `blixard jobs --state failed --batch {self._batch.id}`"
            )

    async def _count_running(self) -> None:
        while True:
            view = await self._client.batch(self._batch.id)
            self.tally.running = count_running(view.counts)
            self._view.show(self.tally)
            first = self._states.find(_KINDS.index(JobState.PENDING))
            if first >= 0:
                await self._notices.check(self._client, view, first)
            await asyncio.sleep(COUNT_SECONDS)


_KINDS = (JobState.PENDING, JobState.COMPLETED, JobState.FAILED, JobState.CANCELLED)


def write_json(item: MapInput, result: JobResult, value: bytes) -> bytes:
    """Return a JSON line with the job's input, id, state and result, plus its error and timings if present.

    Only functions that run in their own process have timings.
    """
    line: dict[str, object] = {"input": item.line, "id": result.id, "state": result.state}
    if result.times is not None:
        line["times"] = result.times
    line["result"] = msgspec.Raw(value)
    if result.error is not None:
        line["error"] = result.error
    return msgspec.json.encode(line) + b"\n"


def write_text(item: MapInput, result: JobResult, value: bytes) -> bytes:
    """Return the input and result as a tab-separated line. Failed jobs are reported on standard error instead."""
    if result.state is not JobState.COMPLETED:
        return b""
    return item.line.encode() + b"\t" + value + b"\n"


def _text_argument_hint(error: AttemptError) -> str | None:
    """Return a hint if the error shows that the function expects a number."""
    if error.type == "TypeError" and re.search(r"\bstr\b", error.message):
        return (
            "the function receives each line as text; convert it with int(line) or float(line), or annotate the "
            "parameter and pass --typed"
        )
    return None
