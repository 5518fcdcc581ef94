"""Create the batch for a map, or resume the previous one and retry its failed jobs."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from blixard.core.services.core import Core
from blixard.core.services.jobs.retries import Retries
from blixard.core.services.views import batch_view
from blixard.domain.grants import InputFile, check_input_paths
from blixard.domain.rules.batch import BatchKey, batch_id
from blixard.domain.rules.limits import (
    MAX_BATCH_JOBS,
    MAX_INPUTS,
)
from blixard.domain.state_machine import REOPENABLE, JobState
from blixard.errors import (
    InvalidRequest,
    LimitExceeded,
)
from blixard.protocol.jobs import (
    BatchView,
    OpenBatchRequest,
)

MAX_BATCH_TOTAL = 10_000_000
JobCheck = Callable[[list[str]], Awaitable[None]]


class BatchService:
    def __init__(self, core: Core) -> None:
        self._jobs = core.repositories.jobs
        self._batches = core.repositories.batches
        self._blob_access = core.blob_access
        self._retries = Retries(core)
        self._resolver = core.dependency_resolver
        self._clock = core.clock

    async def open_batch(
        self, namespace: str, request: OpenBatchRequest, *, check_jobs: JobCheck | None = None
    ) -> BatchView:
        """Return the newest batch with the requested identity, or create one.

        ``request.fresh`` always creates a batch, once for each ``request.key``. ``request.rerun`` retries the failed
        and cancelled jobs of an existing one. ``check_jobs`` may refuse to replace the inputs of some jobs.

        Raises ``UnsafeRun`` if a retried job would wait for itself.
        """
        _check_batch_request(request)
        if request.fresh and request.key is not None:
            return await self._open_fresh_batch(namespace, request, request.key)
        newest = await self._batches.find_newest(namespace, request.identity)
        if newest is None or request.fresh or await self._has_unwanted_work(newest, request):
            batch = self._make_next_batch(namespace, request, newest)
            return await self._build_new_batch_view(batch, created=await self._batches.add(batch))
        if newest.total != request.total:
            raise InvalidRequest(f"the batch has {newest.total} jobs, not {request.total}", field="total")
        if request.inputs:
            await self._replace_inputs(newest, request.inputs, check_jobs)
        if request.rerun:
            await self._reopen_batch(newest)
        return await self._build_batch_view(newest)

    async def _open_fresh_batch(self, namespace: str, request: OpenBatchRequest, key: str) -> BatchView:
        taken = None
        while True:
            # In this order, a concurrent repetition either finds the key or competes for the same generation.
            newest = await self._batches.find_newest(namespace, request.identity)
            earlier = await self._batches.find_by_key(namespace, request.identity, key) if newest else None
            batch = earlier or self._make_next_batch(namespace, request, newest)
            if earlier or await self._batches.add(batch, key):
                return await self._build_new_batch_view(batch, created=True)
            if batch.id == taken:  # IDs contain only the start of the identity.
                raise InvalidRequest(f"batch {batch.id} has another identity that starts the same", field="identity")
            taken = batch.id

    def _make_next_batch(self, namespace: str, request: OpenBatchRequest, newest: BatchKey | None) -> BatchKey:
        generation = newest.generation + 1 if newest else 1
        return BatchKey(
            id=batch_id(request.identity, generation),
            namespace=namespace,
            name=request.name,
            identity=request.identity,
            generation=generation,
            total=request.total,
            created_at=self._clock.now(),
        )

    async def _build_new_batch_view(self, batch: BatchKey, *, created: bool) -> BatchView:
        other = await self._batches.find_other_by_name(batch.namespace, batch.name, batch.identity)
        unfinished = other is not None and not await self._is_finished(other)
        counts = await self._batches.count(batch.namespace, batch.id)
        replaces = other.id if other is not None and unfinished else None
        return batch_view(batch, counts, sum(counts.values()), created=created, replaces=replaces)

    async def _is_finished(self, batch: BatchKey) -> bool:
        return batch.is_done(await self._batches.count(batch.namespace, batch.id))

    async def _has_unwanted_work(self, batch: BatchKey, request: OpenBatchRequest) -> bool:
        if not request.exact_inputs:
            return False
        limit = MAX_BATCH_JOBS // len(request.inputs)
        after = ""
        while ids := await self._batches.list_ids(batch.namespace, batch.id, list(JobState), after=after, limit=limit):
            if await self._batches.has_used_other_inputs(batch.namespace, ids, request.inputs):
                return True
            after = ids[-1]
        return False

    async def _replace_inputs(self, batch: BatchKey, inputs: Sequence[InputFile], check_jobs: JobCheck | None) -> None:
        """Give new versions of their inputs to the jobs that have yet to run. Raises ``BlobNotFound``."""
        for item in inputs:
            await self._blob_access.ensure(batch.namespace, item.digest)
            if item.is_directory:
                await self._blob_access.keep_directory(batch.namespace, item.digest)
        states = (*REOPENABLE, JobState.PENDING, JobState.BLOCKED)
        limit = MAX_BATCH_JOBS // len(inputs)
        after = ""
        while ids := await self._batches.list_ids(batch.namespace, batch.id, states, after=after, limit=limit):
            if check_jobs is not None:
                await check_jobs(ids)
            for part in await self._jobs.divide(batch.namespace, ids):
                await self._batches.replace_inputs(batch.namespace, part, inputs)
            after = ids[-1]

    async def _reopen_batch(self, batch: BatchKey) -> None:
        if batch.removed:
            await self._batches.mark_removed_as_missing(batch.namespace, batch.id)
        after = ""
        while ids := await self._batches.list_ids(
            batch.namespace, batch.id, REOPENABLE, after=after, limit=MAX_BATCH_JOBS
        ):
            for part in await self._jobs.divide(batch.namespace, ids):
                write = partial(self._jobs.retry_levels, batch.namespace, now=self._clock.now())
                await self._retries.reopen(batch.namespace, [part], write)
            await self._resolver.resolve()  # A reopened job may be the first of its sequence.
            after = ids[-1]

    async def _build_batch_view(self, batch: BatchKey) -> BatchView:
        counts = await self._batches.count(batch.namespace, batch.id)
        return batch_view(batch, counts, await self._batches.count_contiguous(batch, sum(counts.values())))


def _check_batch_request(request: OpenBatchRequest) -> None:
    if not re.fullmatch(r"[0-9a-f]{64}", request.identity):
        raise InvalidRequest("identity must be a hexadecimal SHA-256", field="identity")
    if not 0 <= request.total <= MAX_BATCH_TOTAL:
        raise LimitExceeded(f"total must be between 0 and {MAX_BATCH_TOTAL}, got {request.total}", field="total")
    if not 1 <= len(request.name) <= 255:
        raise InvalidRequest("name must be 1 to 255 characters long", field="name")
    if request.key is not None and not 1 <= len(request.key) <= 255:
        raise InvalidRequest("key must be 1 to 255 characters long", field="key")
    if request.key is not None and not request.fresh:
        raise InvalidRequest("key applies only to a fresh batch", field="key", hint="omit key, or set fresh")
    if request.inputs and request.fresh:
        raise InvalidRequest("inputs apply only to a resumed batch", field="inputs", hint="omit inputs or fresh")
    if request.exact_inputs and not request.inputs:
        raise InvalidRequest("exact_inputs requires inputs", field="exact_inputs", hint="pass inputs, or omit it")
    if len(request.inputs) > MAX_INPUTS:
        raise LimitExceeded(f"there are {len(request.inputs)} inputs; the limit is {MAX_INPUTS}", field="inputs")
    check_input_paths([item.path for item in request.inputs])
