"""Published values in the store: order, waiting, limits and removal."""

import asyncio

import msgspec
import pytest

from blixard.core.services.changes import FEW_WAITERS
from blixard.core.services.jobs import published as service
from blixard.core.storage.database import Statement
from blixard.domain.quota import Quota
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_PUBLISHED_VALUE_BYTES
from blixard.errors import InvalidRequest, JobNotFound, LeaseLost, LimitExceeded
from blixard.protocol.jobs.published import PublishedQuery
from blixard.protocol.system import RemoveJobsRequest
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, failed, make_spec, submit

RETRIED = make_spec(retry=RetryPolicy(retries=1, delay=0, jitter=0))


async def put(worker, ref, key, value, number=0):
    payload = msgspec.Raw(msgspec.json.encode({"key": key, "value": value, "number": number, "mark": "[]"}))
    request = JobCallRequest(ref=ref, number=1, kind="publish", payload=payload)
    await worker.plane.workers.call(NAMESPACE, worker.session, request)


async def read(plane, job_id, **query):
    return await plane.published.read(plane.queries, NAMESPACE, job_id, PublishedQuery(**query))


def decode(page):
    return {key: msgspec.json.decode(value) for key, value in page.values.items()}


async def test_the_latest_call_wins(plane, worker):
    [job_id] = await submit(plane, spec=RETRIED)
    ref = await worker.claim_one()
    await put(worker, ref, "status", "second", number=1)
    await put(worker, ref, "status", "repeated", number=1)
    await put(worker, ref, "status", "overtaken", number=0)
    assert decode(await read(plane, job_id)) == {"status": "second"}
    await worker.finish(ref, failed())
    await put(worker, await worker.claim_one(), "status", "retried")
    with pytest.raises(LeaseLost):
        await put(worker, ref, "status", "stale", number=2)
    assert decode(await read(plane, job_id, key="status")) == {"status": "retried"}


async def test_readers_wait_for_their_keys(plane, worker):
    [job_id] = await submit(plane)
    keys = [f"reply {number}" for number in range(FEW_WAITERS + 2)]
    readers = [asyncio.create_task(read(plane, job_id, key=key, wait=30)) for key in [*keys, "never"]]
    ref = await worker.claim_one()
    for key, reader in reversed(list(zip(keys, readers, strict=False))):
        await put(worker, ref, key, None)
        assert decode(await reader) == {key: None}
    assert not readers[-1].done()
    await worker.finish(ref)
    page = await readers[-1]
    assert (page.values, page.ended) == ({}, True)


async def test_pages(plane, worker, monkeypatch):
    monkeypatch.setattr(service, "PAGE_SIZE", 2)
    [job_id] = await submit(plane)
    ref = await worker.claim_one()
    for key in "dcba":
        await put(worker, ref, key, key)
    first = await read(plane, job_id)
    second = await read(plane, job_id, after=first.next_after)
    assert (list(first.values), list(second.values), second.next_after) == (["a", "b"], ["c", "d"], None)


async def test_limits(plane, worker, monkeypatch):
    monkeypatch.setattr(service, "MAX_PUBLISHED_KEYS", 2)
    monkeypatch.setattr(service, "MAX_PUBLISHED_BYTES", MAX_PUBLISHED_VALUE_BYTES + 4)
    await submit(plane)
    ref = await worker.claim_one()
    with pytest.raises(LimitExceeded, match="MAX_PUBLISHED_VALUE_BYTES"):
        await put(worker, ref, "a", "x" * (MAX_PUBLISHED_VALUE_BYTES - 1))
    await put(worker, ref, "a", "x" * (MAX_PUBLISHED_VALUE_BYTES - 2))
    await put(worker, ref, "b", 1234)
    with pytest.raises(LimitExceeded, match="MAX_PUBLISHED_BYTES"):
        await put(worker, ref, "b", 12345, number=1)
    await put(worker, ref, "a", None, number=2)
    await put(worker, ref, "b", 12345, number=3)
    with pytest.raises(LimitExceeded, match="MAX_PUBLISHED_KEYS"):
        await put(worker, ref, "c", 1, number=4)


@pytest.mark.parametrize("query", [{"key": ""}, {"key": "a\n"}, {"wait": 1}, {"key": "a", "wait": float("nan")}])
async def test_invalid_reads(plane, query):
    [job_id] = await submit(plane)
    with pytest.raises(InvalidRequest):
        await read(plane, job_id, **query)


async def test_values_count_toward_the_storage_quota(plane, worker):
    await submit(plane)
    ref = await worker.claim_one()
    for number in range(40):
        await put(worker, ref, str(number % 20), "x" * 60_000, number)
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(storage_mb=100))
    [view] = await plane.quotas.quotas(NAMESPACE)
    assert view.used.storage_mb == 2


async def test_values_are_removed_with_their_job(plane, worker):
    [job_id] = await submit(plane)
    ref = await worker.claim_one()
    await put(worker, ref, "status", "done")
    await worker.finish(ref)
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[job_id]))
    with pytest.raises(JobNotFound):
        await read(plane, job_id)
    for table in ("published_values", "published_totals", "live_jobs"):
        assert not await plane.database.read(Statement("rows", f"SELECT 1 FROM {table}"))
