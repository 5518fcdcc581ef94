"""The asynchronous client of a workflow. Its waits suspend the job, and what it changes is safe to replay."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.client.links.job_link import JobLink
from blixard.domain.job_io.workflow_call import BLOB_PAGE_BYTES, WorkflowCall
from blixard.domain.rules.batch import batch_job_id
from blixard.domain.rules.workflow_children import unsupported_feature_error
from blixard.errors import InvalidRequest, InvalidTransition, StoreUnavailable
from blixard.job.replay import IN_STEP
from blixard.protocol.jobs import (
    ArtifactList,
    BatchResults,
    CancelReply,
    JobResult,
    SignalReply,
    SignalRequest,
    StreamPage,
    WaitReply,
)
from blixard.sdk.replay.attempt import Attempt


class WorkflowClient(AsyncClient):
    def __init__(self, attempt: Attempt) -> None:
        super().__init__(JobLink(attempt.ask))
        self._attempt = attempt
        self._owners: dict[str, str] = {}
        """The child whose result each blob is."""
        self._signals: Counter[bytes] = Counter()
        self.cancelled: set[str] = set()
        """The children and maps that the workflow's code has cancelled."""

    async def result(self, job_id: str, *, timeout: float | None = None) -> JobResult:  # noqa: ASYNC109 -- public API
        if timeout is not None:
            raise unsupported_feature_error("timeout")
        return (await self.wait([job_id], wait=0.0)).ended[0]

    async def wait(self, ids: Sequence[str], *, wait: float) -> WaitReply:
        del wait
        return WaitReply(ended=self._record_blobs(await self._attempt.wait_for_all(ids)))

    async def batch_results(
        self, batch_id: str, *, after: int = 0, limit: int = 1000, wait: float = 0.0
    ) -> BatchResults:
        """Return results in input order, which every replay shares, once the whole map has ended."""
        del wait
        self._attempt.check_replayable()
        self._attempt.replay.asked.add(batch_id)
        batch = await self.batch(batch_id)
        ids = [batch_job_id(batch_id, index) for index in range(after, min(after + limit, batch.total))]
        results = self._attempt.read(ids) if batch.done and ids else []
        if not batch.done or not all(result.state.is_terminal for result in results):
            await self._attempt.suspend([batch_id])
        position = after + len(results)
        return BatchResults(results=self._record_blobs(results), position=position, done=position >= batch.total)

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

    async def cancel(self, job_id: str) -> CancelReply:
        """Cancel a child. One that has ended is no error, since it may have ended between two replays."""
        self.cancelled.add(job_id)
        try:
            return await super().cancel(job_id)
        except InvalidTransition:
            return CancelReply(id=job_id, state=(await self.job(job_id)).state)

    async def cancel_batch(self, batch_id: str) -> int:
        self.cancelled.add(batch_id)
        return await super().cancel_batch(batch_id)

    async def signal(self, job_id: str, request: SignalRequest) -> SignalReply:
        """Signal a child, with a key that keeps a replay from sending the signal again."""
        if request.key is None and not IN_STEP.get():
            call = msgspec.json.encode([job_id, request])
            self._signals[call] += 1
            key = hashlib.sha256(b"%d %s" % (self._signals[call], call)).hexdigest()
            request = msgspec.structs.replace(request, key=key)
        return await super().signal(job_id, request)

    async def stream(self, job_id: str, *, after: int = 0, wait: float = 0.0) -> StreamPage:
        del job_id, after, wait
        raise unsupported_feature_error("stream")

    async def artifacts(self, job_id: str) -> ArtifactList:
        del job_id
        raise InvalidRequest(
            "artifacts() is not available inside a workflow",
            field="route",
            hint="pass the files to another child with input=[handle]",
        )
