"""The clients of a workflow. What they change is a command in its journal, and what they return is an observation."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import TypeVar, cast

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.client.blocking import EXPLAINED, Client
from blixard.client.links.job_link import JobLink
from blixard.domain.job_io.workflow_call import BLOB_PAGE_BYTES, KNOWN_PER_PAGE, WorkflowCall
from blixard.domain.rules.batch import batch_job_id, parent_batch_id
from blixard.domain.rules.workflow_children import unsupported_feature_error
from blixard.domain.state_machine import REOPENABLE, JobState
from blixard.errors import InvalidRequest, InvalidTransition, StoreUnavailable
from blixard.job.calls import run_blocking
from blixard.protocol.jobs import (
    ArtifactList,
    BatchResults,
    BatchView,
    CancelReply,
    JobDetail,
    JobResult,
    ProgressView,
    SignalReply,
    SignalRequest,
    StreamPage,
    WaitReply,
)
from blixard.protocol.jobs.published import PublishedPage
from blixard.sdk.replay.attempt import IN_STEP
from blixard.sdk.replay.failures import Failures
from blixard.sdk.replay.journal import Observation
from blixard.sdk.replay.scheduler import WorkflowScheduler, block
from blixard.sdk.replay.waits import Wait

R = TypeVar("R")
MAX_POLL_DELAY = 3600.0


class BlockingWorkflowClient(Client):
    """Runs each call in the caller's thread and task, because another thread would make their order unpredictable."""

    def __init__(self, client: WorkflowClient) -> None:
        super().__init__(lambda: client)

    def _call(self, work: Callable[[AsyncClient], Coroutine[None, None, R]]) -> R:
        try:
            return block(work(self._connect()))
        except EXPLAINED as error:
            raise error.with_traceback(None) from error.__cause__

    def ask(self, work: Callable[[AsyncClient], Coroutine[None, None, R]], *, waits: bool = False) -> R:
        del waits
        return self._call(work)

    async def call_async(self, work: Callable[[AsyncClient], Coroutine[None, None, R]]) -> R:
        return await work(self._connect())

    def start(self, work: Callable[[AsyncClient], Coroutine[None, None, None]]) -> asyncio.Task[None]:
        """Run the work to its end: a workflow's maps do nothing in the background. ``stop`` ignores the result."""
        return cast("asyncio.Task[None]", self._call(work))


class WorkflowClient(AsyncClient):
    def __init__(self, scheduler: WorkflowScheduler, failures: Failures) -> None:
        super().__init__(JobLink(scheduler.attempt.ask))
        self._scheduler = scheduler
        self._attempt = scheduler.attempt
        self._journal = scheduler.journal
        self._failures = failures
        self._owners: dict[str, str] = {}
        """The child whose result each blob is."""
        self._signals: Counter[bytes] = Counter()
        self._details: dict[str, JobDetail] = {}
        self.ended: set[str] = set()
        """The children and maps for which a wait has returned, so that no further wait is needed."""

    async def wait_for_all(self, ids: Sequence[str]) -> None:
        """Wait until these children or maps have ended."""
        self._attempt.check_replayable()
        self._failures.abandoned.difference_update(ids)
        if self.ended.issuperset(ids):
            return
        # Raises Forbidden for other jobs.
        self._attempt.poll(each for each in ids if (parent_batch_id(each) or each) not in self._attempt.asked)
        name = _name_group(ids)
        try:
            await self._scheduler.wait(Wait(self._scheduler.number(name), f"waits for {ids[0]}", name, ids))
        except asyncio.CancelledError:
            self._failures.abandoned.update(ids)
            raise
        self.ended.update(ids)
        self._attempt.read_ahead(ids)

    async def _receive(self, job_id: str) -> JobResult:
        """Return the outcome of a child that the code has waited for. A failure is copied to the journal."""
        if (seen := self._journal.replay(f"failed {job_id}")) is not None:
            return msgspec.json.decode(seen.data, type=JobResult)
        if (result := self._attempt.get_result(job_id)) is None or result.state is not JobState.COMPLETED:
            await self._scheduler.pass_gate(f"reads the result of {job_id}")
        while (result := self._attempt.get_result(job_id)) is None:  # A retry has reopened it since that wait.
            self._scheduler.block_until([parent_batch_id(job_id) or job_id])
        if result.state is not JobState.COMPLETED:
            self._journal.observe(f"failed {job_id}", Observation(job_id, [job_id], msgspec.json.encode(result)))
            self._observe_failed(f"behind {job_id}", job_id, [job_id])
        return result

    def raise_together(self, job_id: str, ids: Sequence[str]) -> None:
        """Record that a child's error stands for the other failures of its map or ``gather``."""
        key = f"with {job_id} {_name_group(ids)}"
        if self._journal.replay(key) is None:
            self._journal.observe(key, Observation(job_id, [_name_group(ids)]))
            self._observe_failed(key, job_id, ids)

    def _observe_failed(self, key: str, subject: str, ids: Sequence[str]) -> None:
        """Record the failures among these children and everything that had to complete before them."""
        others, attempt = sorted(self._failures.expand_dependencies(set(ids)) - {subject}), self._attempt
        attempt.poll(others)
        failed = [job_id for job_id in others if job_id in attempt.ends and not attempt.ends[job_id].is_completed]
        for first in range(0, len(failed), KNOWN_PER_PAGE):
            self._journal.observe(f"{key} {first}", Observation(subject, failed[first : first + KNOWN_PER_PAGE]))

    async def result(self, job_id: str, *, timeout: float | None = None) -> JobResult:  # noqa: ASYNC109 -- public API
        if timeout is not None:
            raise unsupported_feature_error("timeout")
        return (await self.wait([job_id], wait=0.0)).ended[0]

    async def wait(self, ids: Sequence[str], *, wait: float) -> WaitReply:
        del wait
        await self.wait_for_all(ids)
        return WaitReply(ended=self._record_blobs([await self._receive(job_id) for job_id in dict.fromkeys(ids)]))

    async def batch_results(
        self, batch_id: str, *, after: int = 0, limit: int = 1000, wait: float = 0.0
    ) -> BatchResults:
        """Return results in input order once the whole map has ended. A failure is a page of its own."""
        del wait
        total, results = await self.count_jobs(batch_id), []
        if indexes := range(after, min(after + limit, total)):
            await self.wait_for_all([batch_id])
            get_id = partial(batch_job_id, batch_id)
            self._attempt.get_result(get_id(after), map(get_id, indexes))
            unfailed = itertools.takewhile(
                lambda each: self._journal.find_position(f"failed {each}") is None, map(get_id, indexes)
            )
            results = list(self._attempt.take_completed(unfailed)) or [await self._receive(get_id(after))]
        position = after + len(results)
        return BatchResults(results=self._record_blobs(results), position=position, done=position >= total)

    async def count_jobs(self, batch_id: str) -> int:
        return self._attempt.sizes.get(batch_id) or (await super().batch(batch_id)).total

    async def job(self, job_id: str) -> JobDetail:
        """Return a child's details. Its state and progress are the same in every replay."""
        if IN_STEP.get():
            return await super().job(job_id)
        key, seen = await self._begin_poll(job_id)
        if seen is None or job_id not in self._details:
            self._details[job_id] = await super().job(job_id)
        detail = self._details[job_id]
        if seen is None:
            failed, data = [job_id] * (detail.state in REOPENABLE), msgspec.json.encode((detail.state, detail.progress))
            seen = self._journal.observe(key, Observation(job_id, failed, data, is_transient=not failed))
        state, progress = msgspec.json.decode(seen.data, type=tuple[JobState, ProgressView | None])
        if not state.is_terminal:
            self._scheduler.polled[job_id] = None
        return msgspec.structs.replace(detail, state=state, progress=progress)

    async def batch(self, batch_id: str) -> BatchView:
        if IN_STEP.get():
            return await super().batch(batch_id)
        key, seen = await self._begin_poll(batch_id)
        if seen is None:
            data = msgspec.json.encode(await super().batch(batch_id))
            seen = self._journal.observe(key, Observation(batch_id, data=data, is_transient=True))
        if not (view := msgspec.json.decode(seen.data, type=BatchView)).done:
            self._scheduler.polled[batch_id] = None
        return view

    async def _begin_poll(self, job_id: str) -> tuple[str, Observation | None]:
        """Return the key and the recorded answer of a poll. Wait first if the code is polling in a loop."""
        scheduler, action = self._scheduler, f"checks the state of {job_id}"
        if (parent_batch_id(job_id) or job_id) not in self._attempt.asked:
            self._attempt.poll([job_id])  # Raises Forbidden for other jobs.
        key = scheduler.number(f"state {job_id}")
        if job_id in scheduler.polled:
            seconds, scheduler.poll_delay = scheduler.poll_delay, min(2 * scheduler.poll_delay, MAX_POLL_DELAY)
            await scheduler.wait(Wait(f"before {key}", action, job_id, list(scheduler.polled), seconds))
        if (seen := self._journal.replay(key)) is None:
            await scheduler.pass_gate(action)
        return key, seen

    def _record_blobs(self, results: list[JobResult]) -> list[JobResult]:
        self._owners |= {result.result_blob: result.id for result in results if result.result_blob is not None}
        return results

    async def get_blob(self, digest: str) -> bytes:
        if digest not in self._owners:
            return await super().get_blob(digest)
        pages: list[bytes] = []
        while not pages or len(pages[-1]) == BLOB_PAGE_BYTES:
            wanted = (self._owners[digest], len(pages) * BLOB_PAGE_BYTES)
            pages.append(self._attempt.call(WorkflowCall.READ, wanted, bytes))
        content = b"".join(pages)
        if hashlib.sha256(content).hexdigest() != digest:  # The store verifies only complete reads.
            raise StoreUnavailable(f"the stored result of job {self._owners[digest]} is corrupt")
        return content

    async def _request(
        self, identity: str, call: str, send: Callable[[], Coroutine[None, None, R]], reply: type[R], cancels: str = ""
    ) -> R:
        self._failures.cancelled.update([cancels] if cancels else ())
        data = await self._scheduler.request(identity, call, lambda: msgspec.json.encode(run_blocking(send())), cancels)
        return msgspec.json.decode(data, type=reply)

    async def cancel(self, job_id: str) -> CancelReply:
        """Cancel a child. One that has ended is no error, since it may have ended at any time."""
        call = f"cancel({job_id[:80]})"
        return await self._request(call, call, partial(self._cancel, job_id), CancelReply, job_id)

    async def _cancel(self, job_id: str) -> CancelReply:
        try:
            return await super().cancel(job_id)
        except InvalidTransition:
            return CancelReply(id=job_id, state=(await super().job(job_id)).state)

    async def cancel_batch(self, batch_id: str) -> int:
        call = f"cancel({batch_id[:80]})"
        return await self._request(call, call, partial(super().cancel_batch, batch_id), int, batch_id)

    async def signal(self, job_id: str, request: SignalRequest) -> SignalReply:
        """Signal a child, with a key that keeps a crash from sending the signal twice."""
        call = msgspec.json.encode([job_id, msgspec.structs.replace(request, types=None)])
        if request.key is None and not IN_STEP.get():
            self._signals[call] += 1
            key = hashlib.sha256(b"%d %s" % (self._signals[call], call)).hexdigest()
            request = msgspec.structs.replace(request, key=key)
        send = partial(super().signal, job_id, request)
        return await self._request(
            hashlib.sha256(call).hexdigest(), f"signal({request.name[:80]!r})", send, SignalReply
        )

    async def stream(self, job_id: str, *, after: int = 0, since: int = 0, wait: float = 0.0) -> StreamPage:
        del job_id, after, since, wait
        raise unsupported_feature_error("stream")

    async def published(
        self, job_id: str, *, key: str | None = None, wait: float = 0.0, after: str = ""
    ) -> PublishedPage:
        del job_id, key, wait, after
        raise InvalidRequest(
            "published() is not available inside a workflow, because a replay would read another value",
            field="route",
            hint="return the value as the child's result",
        )

    async def artifacts(self, job_id: str) -> ArtifactList:
        del job_id
        raise InvalidRequest(
            "artifacts() is not available inside a workflow",
            field="route",
            hint="pass the files to another child with input=[handle]",
        )


def _name_group(ids: Sequence[str]) -> str:
    return ids[0] if len(ids) == 1 else hashlib.sha256(" ".join(sorted(ids)).encode()).hexdigest()[:32]
