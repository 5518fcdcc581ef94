"""Implements ``map``, which runs one durable job per call and submits them in batches while results arrive."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Protocol, TypeVar

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.client.maps.former_maps import choose_former_map, describe_former_map, list_former_maps
from blixard.client.maps.map_notices import MapNotices
from blixard.client.maps.poll_throttle import PollThrottle
from blixard.client.maps.similar_maps import RequestedMap, Resumption
from blixard.client.maps.unlisted_results import fetch_unlisted
from blixard.client.results import index_in_batch
from blixard.client.submission import check_readable, submit_batch
from blixard.domain.image import Image
from blixard.domain.job import NewJob
from blixard.domain.job_io.headers import measure_headers
from blixard.domain.job_io.log import INPUTS_EVICTED, MESSAGE_PREFIX, WARM_EXIT
from blixard.domain.rules.batch import batch_job_id
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.domain.values.option_values import check_option_values
from blixard.errors import BlixardError, BlobNotFound, InvalidRequest, WaitTimedOut
from blixard.protocol.jobs import BatchResults, BatchView, JobResult
from blixard.sdk.awaiting.deadline import Deadline
from blixard.sdk.awaiting.waiting import MAX_GROUP, MAX_GROUPS, CompletionWatcher
from blixard.sdk.connection import ActiveWorkflow, current_workflow
from blixard.sdk.submitting.option_errors import translate_error_fields
from blixard.sdk.template import JobTemplate, PreparedSpec

R = TypeVar("R")
IGNORE_PROJECT_FILES = "ignore-project-files"
logger = logging.getLogger(__name__)
MAX_NAME_BYTES = 4_200
"""Maximum encoded size of a call whose only argument is a Linux path."""
WAIT_SECONDS = 20.0
SUBMITTING_SECONDS = 1.0
"""Long-poll timeout while jobs are still being submitted. It is short so that a failed submission is noticed soon."""
MAX_IN_FLIGHT = MAX_GROUP * MAX_GROUPS
"""Maximum number of jobs that a client can wait for concurrently."""
COUNT_SECONDS = 2.0
"""Timeout for counting the remaining jobs after a call has failed."""
MAX_STARTUP_EXCESS_SECONDS = 5.0
WARM_EXAMPLES = 3
_REPLACEMENT_NOTICES = tuple(f"{MESSAGE_PREFIX}this job's {start}" for start in (WARM_EXIT, INPUTS_EVICTED))
REFILL_SHARE = 4
"""The window is refilled only once a quarter of it is free, since one request per job would be slow."""


class FinishedCall(msgspec.Struct, frozen=True):
    """A finished call and the index of its input."""

    index: int
    result: JobResult


class MapSource(Protocol):
    """A running map. If it is abandoned, submitted jobs continue and no further jobs are submitted."""

    async def begin(self, client: AsyncClient) -> None:
        """Prepare the map without submitting anything."""

    async def run_background(self, client: AsyncClient) -> None:
        """Do the map's background work while results are consumed. Errors are raised from ``next_page``."""

    def refill(self) -> list[bytes]:
        """Read and encode the next inputs. Runs in the caller's thread."""

    async def next_page(self, client: AsyncClient, inputs: list[bytes], deadline: Deadline) -> list[FinishedCall]:
        """Return the calls that finished since the last page, or an empty list at the end. Raises ``WaitTimedOut``."""

    def record_yield(self) -> None:
        """Record that the caller has consumed one result."""

    async def describe_unfinished(self, client: AsyncClient) -> str:
        """Describe the unfinished jobs for a failed call's error, or return an empty string if there are none."""


class StoredBatch:
    """A batch that was submitted earlier."""

    def __init__(self, template: JobTemplate, batch_id: str) -> None:
        self.batch_id = batch_id
        self._template = template
        self._position = 0
        self._remaining: set[int] | None = None
        """Indexes of the calls whose results are outstanding, or None until the size of the batch is known."""
        self._is_submitted = True
        self._failure: BaseException | None = None
        self._pace = PollThrottle()
        self._backoff = 0.0
        """Delay before the next request for results."""
        self._notices = MapNotices(logger.warning)
        self._logs_to_read = WARM_EXAMPLES if template.options.warm else 0
        self._startup_excess = 0.0
        """Seconds by which the jobs' startup time exceeds their run time."""

    async def begin(self, client: AsyncClient) -> None:
        del client

    async def run_background(self, client: AsyncClient) -> None:
        del client

    def refill(self) -> list[bytes]:
        return []

    def record_yield(self) -> None:
        return

    async def describe_unfinished(self, client: AsyncClient) -> str:
        if (workflow := current_workflow()) is not None:  # The map has ended, and its last page was the failure.
            workflow.raise_together(batch_job_id(self.batch_id, self._position - 1), [self.batch_id])
            return ""
        try:
            async with asyncio.timeout(COUNT_SECONDS):
                counts = (await client.batch(self.batch_id)).counts
        except (TimeoutError, BlixardError):  # do not mask the call's own error
            return ""
        remaining = sum(number for state, number in counts.items() if not state.is_terminal)
        if not remaining:
            return ""
        return (
            f"{remaining} of the map's jobs are unfinished: wait for them with `blixard wait {self.batch_id}`, or "
            f"cancel them with `blixard cancel {self.batch_id}`"
        )

    async def next_page(self, client: AsyncClient, inputs: list[bytes], deadline: Deadline) -> list[FinishedCall]:
        del inputs
        if current_workflow() is not None:
            page = await client.batch_results(self.batch_id, after=self._position, limit=MAX_BATCH_JOBS)
            self._position = page.position
            self._suggest_warm(page.results)
            return [FinishedCall(index_in_batch(result), result) for result in page.results]
        if self._remaining is None:
            self._remaining = set(range((await _await_with_deadline(client.batch(self.batch_id), deadline)).total))
        while self._remaining:
            if self._failure is not None:
                raise self._failure
            page = await self._poll(client, deadline)
            self._position = page.position
            results = page.results
            if page.done and not results:
                results = await _await_with_deadline(fetch_unlisted(client, self.batch_id, self._remaining), deadline)
            finished = [FinishedCall(index_in_batch(result), result) for result in results]
            fresh = [item for item in finished if item.index in self._remaining]
            self._remaining.difference_update(item.index for item in fresh)
            self._backoff = self._pace.next_delay(len(fresh), len(self._remaining))
            self._suggest_warm(page.results)
            await self._report_replacement(client, page.results)
            if fresh:
                return fresh
            if deadline.is_expired():
                raise _timeout_error(deadline)
            if self._remaining:
                batch = await _await_with_deadline(client.batch(self.batch_id), deadline)
                await _await_with_deadline(self._notices.check(client, batch, min(self._remaining)), deadline)
        return []

    def _suggest_warm(self, results: Sequence[JobResult]) -> None:
        options = self._template.options
        if options.image is not None and not options.warm and not options.input:
            self._startup_excess += sum(each.times.starting - each.times.running for each in results if each.times)
            if self._startup_excess > MAX_STARTUP_EXCESS_SECONDS:
                self._template.warn("the jobs spend most of their time importing libraries; try warm='fork'")

    async def _report_replacement(self, client: AsyncClient, results: Sequence[JobResult]) -> None:
        """Pass on why a warm process was replaced. A worker says so only once, in the log of one of its first jobs."""
        examples = results[: self._logs_to_read]
        self._logs_to_read -= len(examples)
        with contextlib.suppress(BlixardError, TimeoutError):  # The map itself is unaffected.
            for example in examples:
                page = await asyncio.wait_for(client.logs(example.id), COUNT_SECONDS)
                stderr = b"".join(entry.data for entry in page.entries if entry.stream == "stderr")
                for line in stderr.decode(errors="replace").splitlines():
                    if line.startswith(_REPLACEMENT_NOTICES) and line.isprintable():
                        self._template.warn(line.removeprefix(f"{MESSAGE_PREFIX}this job's "))

    async def _poll(self, client: AsyncClient, deadline: Deadline) -> BatchResults:
        """Return the results after the current position, long-polling if there are none yet."""
        wait = WAIT_SECONDS if self._is_submitted else SUBMITTING_SECONDS
        await _await_with_deadline(asyncio.sleep(self._backoff), deadline)
        remaining = deadline.remaining()
        wait = wait if remaining is None else min(wait, remaining)
        request = client.batch_results(self.batch_id, after=self._position, limit=MAX_BATCH_JOBS, wait=wait)
        return await _await_with_deadline(request, deadline)


class BatchMap(StoredBatch):
    """A map whose inputs are all known in advance. It is stored as one batch, so it can be resumed."""

    def __init__(self, template: JobTemplate, arguments: Sequence[bytes], *, resume: bool | str) -> None:
        super().__init__(template, "")
        self._arguments = arguments
        self._resume = resume
        self._headers = template.hooks.make_headers(len(arguments))
        self._prepared: PreparedSpec
        self._batch: BatchView
        self._remaining = set(range(len(arguments)))
        self._is_submitted = False

    async def begin(self, client: AsyncClient) -> None:
        self._template.check_allows_many()
        prepared = self._prepared = await self._template.prepare(client)
        spec = prepared.spec
        requested = RequestedMap(
            spec=spec,
            total=len(self._arguments),
            calls=lambda: self._arguments,
            inputs=prepared.inputs,
            sources=[f"input {item.path[1]} {item.job}".encode() for item in prepared.model.results],
            sequence=prepared.model.sequence,
        )
        identity = await requested.compute_identity(client)
        image = self._template.options.image
        if self._resume and isinstance(image, Image) and image.local_files and spec.image and spec.image.requirements:
            parts = list(requested.iter_parts())
            bundle = self._template.bundle_code().bundle
            maps = await asyncio.to_thread(
                list_former_maps, spec, bundle, parts, lambda older: describe_former_map(older, image, image, parts)
            )
            if former := await choose_former_map(client, identity, maps):
                identity = former.identity
                if former.changed_at is not None:
                    self._template.warn(
                        f"this map was started without {former.ignored}; run without resume=True to recompute it"
                    )
            if bundle is not None and bundle.project is not None:
                requested = msgspec.structs.replace(requested, project=bundle)
        if self._resume:
            how = Resumption(
                template=prepared.model,
                names=None if self._template.connection.is_in_process else _iter_string_inputs(self._arguments),
                ignores_files=self._resume == IGNORE_PROJECT_FILES,
                warn=self._template.warn,
                fresh_hint="omit resume to recompute everything",
                ignore_option=f"resume={IGNORE_PROJECT_FILES!r}",
            )
            self._batch = await requested.resume(client, identity, how)
        else:
            self._batch = await requested.start(client, identity)
        self.batch_id = self._batch.id

    async def submit_all(self, client: AsyncClient) -> None:
        """Durably submit the remaining jobs."""
        await self._submit(client)

    async def run_background(self, client: AsyncClient) -> None:
        try:
            await check_readable(client)
            await self._submit(client)
        except asyncio.CancelledError:
            self._failure = InvalidRequest(
                "the app was closed while its map was running", hint="rerun the map with resume=True to continue"
            )
            raise
        except Exception as error:  # noqa: BLE001 -- re-raised by ``next_page``
            self._failure = error
        finally:
            self._is_submitted = True

    async def _submit(self, client: AsyncClient) -> None:
        try:
            await self._submit_remaining(client)
        except BlobNotFound:  # Like ``AppConnection.retry_with_uploads``, but resubmit only the remaining jobs.
            self._template.connection.clear_upload_cache()
            self._prepared = await self._template.prepare(client)
            self._batch = await client.batch(self.batch_id)
            await self._submit_remaining(client)

    async def _submit_remaining(self, client: AsyncClient) -> None:
        self._prepared, overhead = self._prepared.with_headers(self._headers), measure_headers(self._headers)
        with translate_error_fields():
            await submit_batch(
                client,
                self._prepared.spec,
                self._batch,
                lambda index: len(self._arguments[index]) + overhead,
                lambda numbers: self._make_jobs(client, numbers),
                self._notices.report_quota,
            )

    async def _make_jobs(self, client: AsyncClient, numbers: range) -> list[NewJob]:
        return await self._prepared.jobs(client, self._arguments[numbers.start : numbers.stop])


class WorkflowMap(StoredBatch):
    """A map inside a workflow. Every replay resumes it."""

    def __init__(self, workflow: ActiveWorkflow, template: JobTemplate, arguments: Sequence[bytes]) -> None:
        super().__init__(template, "")
        self.name = template.name
        self.total = len(arguments)
        self._workflow = workflow
        self._arguments = arguments

    async def begin(self, client: AsyncClient) -> None:
        del client
        self.batch_id = self.batch_id or await self._workflow.submit_map(self._template, self._arguments)

    async def submit_all(self, client: AsyncClient) -> None:
        del client


class WindowMap:
    """A map that reads its inputs lazily, with at most ``size`` submitted jobs whose results are unconsumed."""

    def __init__(self, template: JobTemplate, calls: Iterable[Sequence[object]], size: int) -> None:
        self._template = template
        self._calls = iter(calls)
        self._size = size
        self._headers = template.hooks.make_headers(None)
        self._index_of: dict[str, int] = {}
        self._submitted = 0
        self._consumed = 0
        self._is_exhausted = False
        self._watcher = CompletionWatcher()
        self._notices = MapNotices(logger.warning)

    async def begin(self, client: AsyncClient) -> None:
        await check_readable(client)

    async def run_background(self, client: AsyncClient) -> None:
        await self._watcher.watch(client)

    def record_yield(self) -> None:
        self._consumed += 1

    async def describe_unfinished(self, client: AsyncClient) -> str:
        del client
        if not self._index_of:
            return ""
        return (
            f"{len(self._index_of)} of the map's jobs are unfinished: list them with `blixard jobs --name "
            f"{self._template.name}`"
        )

    def refill(self) -> list[bytes]:
        capacity = self._size - (self._submitted - self._consumed)
        if self._is_exhausted or (self._index_of and capacity * REFILL_SHARE < self._size):
            return []
        taken = [self._template.encode(call, {}) for call in islice(self._calls, capacity)]
        self._is_exhausted = len(taken) < capacity
        return taken

    async def next_page(self, client: AsyncClient, inputs: list[bytes], deadline: Deadline) -> list[FinishedCall]:
        if inputs:
            ids = await self._template.submit(client, inputs, self._notices.report_quota, self._headers)
            self._index_of.update({job_id: self._submitted + offset for offset, job_id in enumerate(ids)})
            self._submitted += len(ids)
            self._watcher.add(ids)
        if not self._index_of:
            return []
        results = await self._watcher.next_finished(deadline)
        if not results:
            raise _timeout_error(deadline)
        return [FinishedCall(self._index_of.pop(result.id), result) for result in results]


def _iter_string_inputs(arguments: Sequence[bytes]) -> Iterator[tuple[int, str]]:
    """Yield the inputs that are strings, since these may be file names, each with its index."""
    for index, data in enumerate(arguments):
        if data.startswith(b'[["') and len(data) <= MAX_NAME_BYTES:
            yield index, str(msgspec.json.decode(data)[0][0])


async def _await_with_deadline(request: Awaitable[R], deadline: Deadline) -> R:
    """Await ``request``. Raises ``WaitTimedOut`` if the server does not respond before the deadline."""
    try:
        return await deadline.wait_for(request)
    except TimeoutError:
        raise _timeout_error(deadline) from None


def _timeout_error(deadline: Deadline) -> WaitTimedOut:
    return WaitTimedOut(f"the map did not finish within {deadline.seconds:g} s; its jobs keep running")


class InputOrder:
    """Yields finished calls in input order, buffering those that finish early."""

    def __init__(self) -> None:
        self._early: dict[int, FinishedCall] = {}
        self._expected = 0

    def sort(self, page: list[FinishedCall]) -> Iterator[FinishedCall]:
        self._early.update((item.index, item) for item in page)
        while (item := self._early.pop(self._expected, None)) is not None:
            self._expected += 1
            yield item


class CompletionOrder:
    def sort(self, page: list[FinishedCall]) -> Iterator[FinishedCall]:
        return iter(page)


def check_window(size: object) -> int:
    """Validate and return ``max_in_flight``. Raises ``InvalidRequest``."""
    if (workflow := current_workflow()) is not None:
        workflow.refuse("max_in_flight")
    check_option_values({"max_in_flight": size})
    if isinstance(size, bool) or not isinstance(size, int) or not 1 <= size <= MAX_IN_FLIGHT:
        raise InvalidRequest(
            f"max_in_flight must be an integer between 1 and {MAX_IN_FLIGHT}, got {size!r}",
            field="max_in_flight",
            hint="omit max_in_flight to submit all inputs at once",
        )
    return size


def check_timeout(timeout: object) -> None:
    if timeout is None:
        return
    if (workflow := current_workflow()) is not None:
        workflow.refuse("timeout")
    check_option_values({"timeout": timeout})
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0:
        raise InvalidRequest(
            f"timeout must be a non-negative number of seconds, got {timeout!r}",
            field="timeout",
            hint="omit timeout to wait indefinitely",
        )
