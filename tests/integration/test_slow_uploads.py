"""Uploads of clients and workers over real sockets, to a server whose blob store is slow."""

import asyncio
import contextlib
import hashlib
import os
from unittest.mock import AsyncMock

import pytest

from blixard.client.http import HttpClient
from blixard.client.links import http_link
from blixard.client.links.http_link import ServerAddress
from blixard.core.storage.files import free_space
from blixard.core.storage.files.blobs import BlobInfo, BlobInTransit
from blixard.errors import StoreFull
from blixard.execution.worker.gateways import http_gateway
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.protocol.blobs import HEARTBEAT_HEADER, SIZE_HEADER, STORING_HEADER
from blixard.protocol.transport import blob_transfer
from blixard.server.api import blobs
from tests.passing_time import ignore_stalls
from tests.support.live_api import live
from tests.waiting import until_async

__all__ = ["live"]
CONTENT = os.urandom(300_000)
DIGEST = hashlib.sha256(CONTENT).hexdigest()
TIMEOUT = 3.0


class SlowStore:
    """Receives whole blobs, and stores them only once ``proceeds`` is set."""

    def __init__(self, put):
        self._put = put
        self.received = 0
        self.proceeds = asyncio.Event()
        self.error = None

    async def put(self, source, expected=None):
        content = b"".join([chunk async for chunk in source])
        self.received += 1
        await self.proceeds.wait()
        if self.error is not None:
            raise self.error
        return await self._put(content, expected)


@pytest.fixture
def store(live, monkeypatch):
    slow = SlowStore(live.api.plane.blobs.put)
    monkeypatch.setattr(live.api.plane.blobs, "put", slow.put)
    monkeypatch.setattr(blobs, "HEARTBEAT_SECONDS", 0.02)
    monkeypatch.setattr(blob_transfer, "STORING_POLL_SECONDS", 0.02)
    yield slow
    slow.proceeds.set()


@pytest.fixture(params=["client", "worker"])
def connect(request, live):
    @contextlib.asynccontextmanager
    async def open_sender():
        if request.param == "client":
            async with HttpClient(ServerAddress(socket=live.socket)) as client:
                yield client
        else:
            async with contextlib.aclosing(HttpGateway("http://blixard", socket=live.socket)) as gateway:
                yield gateway

    return open_sender


async def count_requests(live, route):
    lines = (await live.client.get("/metrics")).text.splitlines()
    return sum(
        float(line.split()[1]) for line in lines if line.startswith(f'blixard_http_requests_total{{route="{route}"')
    )


async def test_heartbeats_keep_a_sender_waiting(live, store, connect, monkeypatch):
    monkeypatch.setattr(http_link, "RESPONSE_SECONDS", TIMEOUT)
    monkeypatch.setattr(http_gateway, "REQUEST_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(blob_transfer, "MAX_DRAIN_SECONDS", 0.0)
    ignore_stalls()  # They would stop the heartbeats too.
    async with connect() as sender:
        upload = asyncio.create_task(sender.put_blob(CONTENT))
        await until_async(lambda: store.received)
        done, _ = await asyncio.wait([upload], timeout=1.2 * TIMEOUT)
        store.proceeds.set()
        assert not done
        assert await upload == DIGEST
    assert store.received == 1
    assert await count_requests(live, "head_blob") == 1, "a retry would have asked again"


async def test_an_error_after_heartbeats_is_raised(live, store, connect):
    store.error = StoreFull("the disk is full", hint="free some")
    async with connect() as sender:
        upload = asyncio.create_task(sender.put_blob(CONTENT))
        await until_async(lambda: count_requests(live, "put_blob"))
        store.proceeds.set()
        with pytest.raises(StoreFull, match="the disk is full") as raised:
            await upload
    assert raised.value.hint == "free some"


async def test_a_retry_waits_for_the_upload_whose_connection_was_lost(live, store, connect):
    head = f"PUT /api/v1/blobs/{DIGEST} HTTP/1.1\r\nHost: localhost\r\n{HEARTBEAT_HEADER}: 1\r\n"
    reader, writer = await live.raw(f"{head}Content-Length: {len(CONTENT)}\r\n\r\n".encode() + CONTENT)
    assert b" 202 " in await reader.readline()
    writer.close()
    await writer.wait_closed()

    async def has_polled():
        return await count_requests(live, "head_blob") >= 5

    async with connect() as sender:
        upload = asyncio.create_task(sender.put_blob(CONTENT))
        await until_async(has_polled)
        store.proceeds.set()
        assert await upload == DIGEST
    assert store.received == 1
    await until_async(lambda: not live.api.context.storing)


async def test_other_clients_get_the_final_status(live, store):
    upload = asyncio.create_task(live.client.put(f"/blobs/{DIGEST}", content=CONTENT))
    await until_async(lambda: store.received)
    await asyncio.wait([upload], timeout=10 * blobs.HEARTBEAT_SECONDS)
    missing = await live.client.head(f"/blobs/{DIGEST}")
    store.proceeds.set()
    assert (missing.status_code, STORING_HEADER in missing.headers) == (404, True)
    assert (await upload).status_code == 201


async def test_a_blob_is_not_sent_until_it_fits(store, connect, monkeypatch):
    monkeypatch.setattr(blob_transfer, "LARGE_ARTIFACT_BYTES", 0)
    free = len(CONTENT) - 1
    monkeypatch.setattr(free_space, "measure_free", lambda _: free)
    store.proceeds.set()
    async with connect() as sender:
        with pytest.raises(StoreFull, match="too full for a file of"):
            await sender.put_blob(CONTENT)
        assert store.received == 0
        free += 1
        assert await sender.put_blob(CONTENT) == DIGEST
    assert store.received == 1


async def test_a_blob_in_transit_is_not_sent_again(live, store, connect, monkeypatch):
    replies = [BlobInTransit("copying"), BlobInfo(digest=DIGEST, size=len(CONTENT), stored_at=0)]
    monkeypatch.setattr(live.api.plane.blobs, "ensure", AsyncMock(side_effect=replies))
    async with connect() as sender:
        assert await sender.put_blob(CONTENT) == DIGEST
    assert store.received == 0


async def test_announced_sizes(live):
    for size, status in (("1", 204), ("-1", 400), ("9" * 5000, 400), ("9" * 19, 413)):
        response = await live.client.put(f"/blobs/{DIGEST}", headers={SIZE_HEADER: size})
        assert response.status_code == status
