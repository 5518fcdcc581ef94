"""The values that jobs publish. The job decides which of its calls are replays; see ``job/publishing.py``."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.core.services.changes import ChangeNotifier
from blixard.core.services.core import Core
from blixard.core.services.dispatch.job_calls import CallHandler, LeasedCall, decode_payload
from blixard.core.services.jobs.job_queries import JobQueryService
from blixard.core.services.waiting.shared_check import SharedCheck
from blixard.core.storage.repositories.published import PublishedValue, measure
from blixard.domain.job import Job
from blixard.domain.job_io.publication import (
    MARKS_CALL,
    MARKS_PER_PAGE,
    PUBLISH_CALL,
    READ_CALL,
    Publication,
    check_published_key,
    check_published_size,
)
from blixard.domain.rules.limits import MAX_PUBLISHED_BYTES, MAX_PUBLISHED_KEYS, MAX_WAIT_SECONDS
from blixard.domain.values.typed_json import check_types
from blixard.errors import InvalidRequest, LeaseLost, LimitExceeded
from blixard.protocol.jobs.published import PublishedPage, PublishedQuery

PAGE_SIZE = 100


class PublishedService:
    def __init__(self, core: Core, changes: ChangeNotifier) -> None:
        self._core = core
        self._published = core.repositories.published
        self._changes = changes
        self._readers = SharedCheck(changes, self._published.find_ready)

    def handlers(self) -> dict[str, CallHandler]:
        return {PUBLISH_CALL: self._publish, MARKS_CALL: self._list_marks, READ_CALL: self._read_own}

    async def read(
        self, queries: JobQueryService, namespace: str, job_id: str, query: PublishedQuery, *, waiter: str | None = None
    ) -> PublishedPage:
        """Return one value or a page of them. Raises ``JobNotFound`` or ``InvalidRequest``."""
        if not 0 <= query.wait <= MAX_WAIT_SECONDS:
            raise InvalidRequest(f"wait must be between 0 and {MAX_WAIT_SECONDS:g} s", field="wait")
        if query.key is not None:
            check_published_key(query.key)
            return await self._wait_for_key(queries, (namespace, job_id, query.key), query.wait, waiter)
        if query.wait:
            raise InvalidRequest("wait requires a key", field="wait", hint="name the key to wait for")
        job = await queries.find_by_id(namespace, job_id)
        found = await self._published.list_page(namespace, job.id, after=query.after, limit=PAGE_SIZE + 1)
        return _make_page(job, found[:PAGE_SIZE], found[PAGE_SIZE - 1].key if len(found) > PAGE_SIZE else None)

    async def _wait_for_key(
        self, queries: JobQueryService, wanted: tuple[str, str, str], seconds: float, waiter: str | None
    ) -> PublishedPage:
        namespace, job_id, key = wanted
        deadline = self._core.clock.monotonic() + seconds
        while True:
            generation = self._changes.generation
            job = await queries.find_by_id(namespace, job_id)  # Read the state first, or a last value could be missed.
            found = await self._published.find(namespace, job.id, key)
            remaining = deadline - self._core.clock.monotonic()
            if found is not None or job.state.is_terminal or remaining <= 0:
                return _make_page(job, [] if found is None else [found])
            if job.state.is_leased:
                await self._readers.wait((namespace, job.id, key), generation, remaining)
            else:
                with self._core.waiters.track(namespace, waiter, [job.id]):
                    await queries.wait_for_attempt(job, wait=remaining)

    async def _read_own(self, call: LeasedCall) -> bytes:
        found = await self._published.find(call.ref.namespace, call.ref.job_id, decode_payload(call.payload, str))
        return b"null" if found is None else found.value.encode()

    async def _list_marks(self, call: LeasedCall) -> bytes:
        after = decode_payload(call.payload, str)
        return msgspec.json.encode(await self._published.list_marks(call.ref, after=after, limit=MARKS_PER_PAGE))

    async def _publish(self, call: LeasedCall) -> bytes:
        publication = decode_payload(call.payload, Publication)
        check_published_key(publication.key)
        check_published_size(publication.key, len(publication.value))
        check_types(publication.types, "types")
        if not await self._published.put(
            call.session, call.ref, publication, max_keys=MAX_PUBLISHED_KEYS, max_bytes=MAX_PUBLISHED_BYTES
        ):
            await self._explain_refusal(call, publication)
        return b"null"

    async def _explain_refusal(self, call: LeasedCall, publication: Publication) -> None:
        """Raise the reason why a value was not stored, unless the call was repeated or a later one has overtaken it."""
        ref = call.ref
        usage = await self._published.measure_usage(ref, publication.key)
        if usage.stored_by is not None and (ref.attempt, publication.number) <= usage.stored_by < (ref.attempt + 1, 0):
            return
        if usage.stored_by is None and usage.keys >= MAX_PUBLISHED_KEYS:
            message = f"a job can publish at most {MAX_PUBLISHED_KEYS} keys (MAX_PUBLISHED_KEYS)"
            raise LimitExceeded(message, field="key", hint="reuse keys, since values stay as long as the job")
        if usage.other_bytes + measure(publication) > MAX_PUBLISHED_BYTES:
            message = f"a job's published values are limited to {MAX_PUBLISHED_BYTES} bytes (MAX_PUBLISHED_BYTES)"
            raise LimitExceeded(message, field="value", hint="publish None for the keys that nobody reads any more")
        raise LeaseLost(f"attempt {ref.attempt} of job {ref.job_id!r} is not held by this worker")


def _make_page(job: Job, found: Sequence[PublishedValue], next_after: str | None = None) -> PublishedPage:
    return PublishedPage(
        id=job.id,
        values={each.key: msgspec.Raw(each.value.encode()) for each in found},
        ended=job.state.is_terminal,
        next_after=next_after,
        types={each.key: each.types for each in found if each.types is not None},
    )
