"""Large blobs on full disks, and on nodes that lack them. The limits are lowered."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from obstore.store import MemoryStore

from blixard.core.storage.files import free_space, temp_blob
from blixard.core.storage.files.blobs import BlobInTransit, LocalBlobStore
from blixard.core.storage.files.object_blobs import ObjectBlobStore, move_blobs
from blixard.core.storage.recovery.backup import check_blob
from blixard.core.storage.recovery.backup_files import copy_blobs
from blixard.core.storage.replication import blobs
from blixard.core.storage.replication.http_peer import HttpPeer
from blixard.domain.rules import limits
from blixard.errors import LimitExceeded, StoreFull, StoreUnavailable
from blixard.infrastructure.stores import open_store_blobs
from blixard.server.api.peers import PeerApi
from tests.unit.core.storage.three_nodes import make_nodes
from tests.waiting import PATIENCE, until_async

CONTENT = b"0123456789"


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "LARGE_BLOB_BYTES", len(CONTENT) - 1)
    made = make_nodes(tmp_path)
    yield made
    for node in made:
        await node.replicas.close()
        await node.logs.close()


async def read(node, digest, part=None):
    return b"".join([chunk async for chunk in node.blobs.read(digest, part)])


async def test_a_reader_does_not_wait_for_a_fetch(nodes):
    digest = await nodes[1].blobs.local.put(CONTENT)
    assert await read(nodes[0], digest) == CONTENT
    assert await read(nodes[0], digest, range(3, 5)) == b"34"
    assert not await nodes[0].blobs.has_local_copy(digest)


async def test_a_part_is_read_through_the_peer_api(nodes):
    digest = await nodes[1].blobs.local.put(CONTENT)
    api = PeerApi(nodes[1].service, "token", None, None, None)

    async def send(request):
        headers = [(name.lower().encode(), value.encode()) for name, value in request.headers.items()]
        scope = {"method": request.method, "path": request.url, "headers": headers}
        response = await api(scope, AsyncMock(return_value={"type": "http.request", "body": request.body}))
        return AsyncMock(status=response.status, iter_chunks=lambda _: response.chunks)

    peer = HttpPeer("", "token", Mock(send=send))
    assert [chunk async for chunk in peer.read_blob(digest, range(3, 5))] == [b"34"]


async def test_a_corrupt_relay_is_refused_and_repaired(nodes):
    for node in nodes[1:]:
        digest = await node.blobs.local.put(CONTENT)
    path = await nodes[1].blobs.local.open_path(digest)
    path.unlink()
    path.write_bytes(CONTENT[::-1])
    nodes[2].is_cut = True
    with pytest.raises(StoreUnavailable, match="corrupt"):
        await read(nodes[0], digest)
    nodes[2].is_cut = False
    await until_async(lambda: nodes[0].blobs.has_local_copy(digest))
    assert await read(nodes[0], digest) == CONTENT


async def test_ensure_does_not_wait_for_a_slow_copy(nodes, monkeypatch):
    digest = await nodes[1].blobs.local.put(CONTENT)
    proceeds = asyncio.Event()

    async def read_slowly(_):
        await proceeds.wait()
        yield CONTENT

    nodes[1].wire.read_blob = Mock(wraps=read_slowly)
    monkeypatch.setattr(blobs, "TRANSIT_SECONDS", 0.01)
    for _ in range(2):
        with pytest.raises(BlobInTransit):
            await nodes[0].blobs.ensure(digest)
    monkeypatch.setattr(blobs, "TRANSIT_SECONDS", PATIENCE)
    proceeds.set()
    assert (await nodes[0].blobs.ensure(digest)).size == len(CONTENT)
    assert nodes[1].wire.read_blob.call_count == 1


async def test_full_nodes_get_no_content(nodes, monkeypatch):
    digest = await nodes[0].blobs.local.put(CONTENT)
    monkeypatch.setattr(blobs, "TRANSIT_SECONDS", PATIENCE)
    monkeypatch.setattr(free_space, "measure_free", lambda _: len(CONTENT) - 1)
    for call in (nodes[0].blobs.ensure, nodes[1].blobs.fetch):
        with pytest.raises(StoreUnavailable, match="too full"):
            await call(digest)


async def test_a_large_blob_leaves_space_for_the_database(tmp_path, monkeypatch):
    monkeypatch.setattr(temp_blob, "STEP_BYTES", 2)
    monkeypatch.setattr(temp_blob, "LARGE_ARTIFACT_BYTES", len(CONTENT) - 1)
    monkeypatch.setattr(temp_blob, "measure_free", lambda _: free_space.DATABASE_BYTES)
    store = LocalBlobStore(tmp_path)
    await store.put(CONTENT[1:])
    with pytest.raises(StoreFull):
        await store.put(CONTENT)
    assert not list(store.temporary_directory.iterdir())


async def test_moves_backups_and_checks_load_no_blob(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MAX_LOADED_BYTES", len(CONTENT) - 1)
    digest = await LocalBlobStore(tmp_path / "blobs").put(CONTENT)
    objects = ObjectBlobStore(MemoryStore())
    backup = LocalBlobStore(tmp_path / "backup")
    await move_blobs(tmp_path / "blobs", objects)
    await copy_blobs([digest], objects, backup)
    for store in (objects, backup):
        assert await check_blob(store, digest) is None
        with pytest.raises(LimitExceeded, match="MAX_LOADED_BYTES"):
            await store.get(digest)


@pytest.mark.parametrize(("data_gib", "other_gib", "uses_data"), [(5, 50, True), (2, 1, True), (1, 2, False)])
def test_uploads_are_spooled_where_they_fit(tmp_path, monkeypatch, data_gib, other_gib, uses_data):
    target = "blixard.core.storage.files.free_space.measure_free"
    monkeypatch.setattr(target, lambda path: (data_gib if path == tmp_path else other_gib) << 30)
    assert (open_store_blobs(tmp_path, "memory:///").temporary_directory == tmp_path) == uses_data
