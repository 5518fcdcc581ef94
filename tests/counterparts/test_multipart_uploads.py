"""Uploads in parts to a real S3 server, through a relay that can fail in the middle of one."""

import asyncio
import os
import random
import secrets
import subprocess
from contextlib import suppress
from urllib.parse import urlsplit

import obstore
import pytest

from blixard.core.storage.files import multipart, silence
from blixard.domain.rules.limits import MIB
from blixard.errors import StoreUnavailable
from blixard.infrastructure.stores import open_blob_store
from blixard.protocol.transport.tasks import cancel_all
from tests.counterparts.install import install
from tests.counterparts.object_rig import object_server
from tests.waiting import PATIENCE, until_async

CONTENT = random.Random(0).randbytes(22 * MIB)
OUTAGE_SECONDS = 8
COUNT_UPLOADS = """
import sys, boto3
print(len(boto3.client("s3").list_multipart_uploads(Bucket="blobs", Prefix=sys.argv[1]).get("Uploads", [])))
"""


class Relay:
    """Forwards connections. After ``fails_after`` bytes, it holds or drops them until ``is_up`` is set again."""

    def __init__(self, port):
        self.port = port
        self.fails_after = None
        self.drops = False
        self.sent = 0
        self.is_up = asyncio.Event()
        self.is_up.set()
        self.tasks = []

    def accept(self, reader, writer):
        self.tasks.append(asyncio.create_task(self.serve(reader, writer)))

    async def serve(self, reader, writer):
        try:
            store_reader, store_writer = await asyncio.open_connection("127.0.0.1", self.port)
            await asyncio.gather(self.forward(reader, store_writer), self.forward(store_reader, writer))
        finally:
            writer.close()

    async def forward(self, reader, writer):
        try:
            with suppress(ConnectionError):
                while (data := await reader.read(MIB)) and (self.is_up.is_set() or not self.drops):
                    await self.is_up.wait()
                    writer.write(data)
                    self.count(data)
                    await writer.drain()
        finally:
            writer.close()

    def count(self, data):
        self.sent += len(data)
        if self.fails_after is not None and self.sent > self.fails_after:
            self.fails_after = None
            self.is_up.clear()


@pytest.fixture(scope="module")
def objects():
    with object_server() as started:
        yield started


@pytest.fixture
async def relay(objects, monkeypatch):
    relay = Relay(urlsplit(objects.url).port)
    server = await asyncio.start_server(relay.accept, "127.0.0.1", 0)
    for variable in objects.environment.items():
        monkeypatch.setenv(*variable)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    yield relay
    server.close()
    await cancel_all(relay.tasks)


@pytest.fixture
async def store(relay, monkeypatch):
    monkeypatch.setattr(multipart, "BUFFER_BYTES", 12 * MIB)
    store = open_blob_store(f"s3://blobs/{secrets.token_hex(8)}")
    yield store
    await store.close()


async def count_incomplete(objects, store):
    command = [install("object_store") / "bin/python", "-c", COUNT_UPLOADS, store.shared_url.rpartition("/")[2]]
    return int(await asyncio.to_thread(subprocess.check_output, command, env=os.environ | objects.environment))


async def upload_until_failure(relay, store, source=CONTENT):
    relay.fails_after = 7 * MIB
    upload = asyncio.create_task(store.put(source))
    await until_async(lambda: not relay.is_up.is_set(), "the relay's failure")
    return upload


async def test_parts_grow_with_the_file(store, tmp_path, monkeypatch):
    monkeypatch.setattr(multipart, "MAX_PARTS", 2)
    (tmp_path / "file").write_bytes(CONTENT)
    digest = await store.put(tmp_path / "file")
    found = await obstore.head_async(store._store, f"{digest[:2]}/{digest}")
    assert found["e_tag"].endswith('-2"')
    assert await store.get(digest) == CONTENT


async def test_an_upload_outlasts_an_outage(relay, store):
    relay.drops = True
    upload = await upload_until_failure(relay, store)
    await asyncio.wait([upload], timeout=OUTAGE_SECONDS)
    relay.is_up.set()
    assert await store.get(await upload) == CONTENT


async def test_a_cancelled_upload_leaves_no_parts(objects, relay, store, monkeypatch):
    async def stream():
        yield CONTENT

    monkeypatch.setattr(multipart, "CLOSE_SECONDS", PATIENCE)
    await cancel_all([await upload_until_failure(relay, store, stream())])
    assert await count_incomplete(objects, store) == 1
    relay.is_up.set()
    await store.close()
    assert await count_incomplete(objects, store) == 0
    assert await store.is_empty()


async def test_parts_are_deleted_after_silence(objects, relay, store, monkeypatch):
    async def has_no_parts():
        return await count_incomplete(objects, store) == 0

    upload = await upload_until_failure(relay, store)
    with monkeypatch.context() as patch:
        patch.setattr(silence, "PROBE_SECONDS", 0.05)
        with pytest.raises(StoreUnavailable, match="no response for"):
            await upload
    assert not await has_no_parts()
    relay.is_up.set()
    await until_async(has_no_parts)
    assert await store.is_empty()
