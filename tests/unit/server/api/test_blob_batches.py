"""Small files travel in batches between clients, workers and a real server, which counts their requests."""

import asyncio
import hashlib
import random
from collections import Counter

import msgspec
import pytest

from blixard.client.downloads import download_all
from blixard.client.http import HttpClient
from blixard.client.inputs.scan import DirectoryScan
from blixard.client.inputs.upload import upload_directory
from blixard.client.links.http_link import ServerAddress
from blixard.core.services.clock import SystemClock
from blixard.domain.lease import AttemptRef
from blixard.domain.rules.limits import MAX_BLOB_BATCH_BYTES, MAX_BLOBS_PER_LOOKUP, SMALL_BLOB_BYTES
from blixard.errors import BlobNotFound, StoreUnavailable
from blixard.execution.worker.artifacts import ArtifactShipper
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.execution.worker.gateways.local_gateway import LocalGateway
from blixard.execution.worker.local_files import LocalFiles
from blixard.protocol.blobs import HEARTBEAT_HEADER, STORED, BlobContents
from blixard.protocol.routes import NAMESPACE_HEADER
from blixard.protocol.transport.blob_batches import read_batches, split_batches
from blixard.server.api.metrics import ApiMetrics
from tests.support.live_api import live

__all__ = ["live"]
SMALL_FILES = 100
TREE = {f"d{number % 3}/{number}": b"%d" % number for number in range(SMALL_FILES - 1)}
TREE |= {"empty": b"", "copy": b"1", "large": bytes(SMALL_BLOB_BYTES + 1)}


def by_digest(*contents):
    return {hashlib.sha256(content).hexdigest(): content for content in contents}


def read_tree(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.fixture
def tree(tmp_path):
    for name, content in TREE.items():
        (tmp_path / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tree" / name).write_bytes(content)
    return tmp_path / "tree"


@pytest.fixture
def requests(monkeypatch):
    counts = Counter()
    monkeypatch.setattr(ApiMetrics, "count_request", lambda _, name, *__: counts.update([name] * ("blob" in name)))
    return counts


@pytest.fixture
async def client(live):
    async with HttpClient(ServerAddress(socket=live.socket)) as opened:
        yield opened


@pytest.fixture
async def gateway(live):
    opened = HttpGateway("http://blixard", socket=live.socket)
    yield opened
    await opened.aclose()


async def fetch_directory(gateway, digest, cache):
    files = LocalFiles(gateway, cache)
    try:
        return read_tree((await files.pin([f"{digest}/"], None))[f"{digest}/"])
    finally:
        await files.close()


async def ship(gateway, tree):
    artifacts = []

    async def record(_, __, files, **___):
        artifacts.extend(files)

    gateway.put_artifacts = record
    shipper = ArtifactShipper(gateway, "session", tree.parent, SystemClock())
    ref = AttemptRef("default", "job", 1)
    await shipper.ship(ref, str(tree), shipper.make_uploads(ref))
    return artifacts


async def test_an_input_needs_few_requests(live, client, gateway, tree, tmp_path, requests):
    digest = await upload_directory(client, DirectoryScan(tree, "input"), print)
    assert requests == {"missing_blobs": 1, "put_blobs": 1, "head_blob": 1, "put_blob": 2}
    requests.clear()
    assert await fetch_directory(gateway, digest, tmp_path / "remote") == TREE
    assert requests == {"read_blobs": 2, "get_blob": 2}
    assert await fetch_directory(LocalGateway(live.api.plane, "default"), digest, tmp_path / "local") == TREE


async def test_artifacts_need_few_requests(client, gateway, tree, tmp_path, requests):
    artifacts = await ship(gateway, tree)
    assert requests == {"put_blobs": 1, "head_blob": 1, "put_blob": 1}
    requests.clear()
    await download_all(client, artifacts, tmp_path / "download")
    assert read_tree(tmp_path / "download") == TREE
    assert requests == {"read_blobs": 1, "get_blob": 1}


async def test_a_damaged_blob_of_a_batch_is_reported(live, client, gateway, tree, tmp_path):
    artifacts = await ship(gateway, tree)
    path = await live.api.plane.blobs.open_path(hashlib.sha256(b"7").hexdigest())
    path.chmod(0o600)
    path.write_bytes(b"8")
    with pytest.raises((StoreUnavailable, BlobNotFound), match=path.name):
        await download_all(client, artifacts, tmp_path / "download")
    assert not (tmp_path / "download/d1/7").exists()


async def test_a_namespace_reads_only_its_own_blobs(api):
    await api.trusted.put("/namespaces/team")
    team = {NAMESPACE_HEADER: "team"}
    own, foreign = by_digest(b"a", b"b"), by_digest(b"c")
    assert (await api.trusted.post("/blobs", content=msgspec.msgpack.encode(own), headers=team)).status_code == 201
    assert (await api.trusted.post("/blobs", content=msgspec.msgpack.encode(foreign))).status_code == 201
    forged = dict.fromkeys(foreign, b"x")
    assert (await api.trusted.post("/blobs", content=msgspec.msgpack.encode(forged), headers=team)).status_code == 400

    for headers, expected in ((team, [None, b"a", b"b"]), ({}, [b"c", None, None])):
        response = await api.trusted.post("/blob-contents", json={"digests": [*foreign, *own]}, headers=headers)
        assert msgspec.json.decode(response.content, type=BlobContents).contents == expected


@pytest.mark.parametrize(
    ("blobs", "status"),
    [
        ({}, 400),
        ([b"a"], 400),
        ({"../a": b"a"}, 400),
        (by_digest(*(b"%d" % number for number in range(MAX_BLOBS_PER_LOOKUP + 1))), 400),
        (by_digest(bytes(MAX_BLOB_BATCH_BYTES)), 413),
    ],
)
async def test_an_invalid_batch_is_refused(api, blobs, status):
    assert (await api.trusted.post("/blobs", content=msgspec.msgpack.encode(blobs))).status_code == status
    assert not [digest async for digest in api.plane.blobs.list_digests()]


async def test_a_slow_batch_gets_heartbeats(live, monkeypatch):
    monkeypatch.setattr("blixard.server.api.blobs.HEARTBEAT_SECONDS", 0.001)
    may_finish = asyncio.Event()
    monkeypatch.setattr(live.api.plane.blobs, "put_many", lambda _: may_finish.wait())
    content = msgspec.msgpack.encode(by_digest(b"a"))
    async with live.client.stream("POST", "/blobs", content=content, headers={HEARTBEAT_HEADER: "1"}) as response:
        may_finish.set()
        assert (response.status_code, (await response.aread()).strip()) == (202, STORED)


async def test_a_response_is_bounded_and_the_reader_asks_for_the_rest(api):
    blobs = by_digest(*(bytes([number]) * (SMALL_BLOB_BYTES // 4) for number in range(40)))
    await api.plane.blobs.put_many(blobs)
    batches = read_batches(list(blobs), lambda request: api.plane.blob_access.read_small("default", request))
    first, second = [batch async for batch in batches]
    assert (len(first), first | second) == (32, blobs)


async def test_a_reader_verifies_each_blob():
    digests = list(by_digest(b"a", b"b"))
    batches = read_batches(digests, lambda _: asyncio.sleep(0, BlobContents([b"x", b"b"])))
    assert [batch async for batch in batches] == [by_digest(b"b")]


@pytest.mark.parametrize("largest", [1, 2_000, SMALL_BLOB_BYTES + 1_000])
def test_every_batch_fits_into_a_request(largest):
    sizes = random.Random(largest).choices(range(largest), k=2_500)
    batches = split_batches(sizes, lambda size: size)
    assert sorted(size for batch in batches for size in batch) == sorted(sizes)
    for batch in batches:
        body = msgspec.msgpack.encode({f"{index:064}": bytes(size) for index, size in enumerate(batch)})
        assert len(batch) <= (MAX_BLOBS_PER_LOOKUP if max(batch) <= SMALL_BLOB_BYTES else 1)
        assert len(body) <= MAX_BLOB_BATCH_BYTES
