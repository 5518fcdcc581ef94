"""Copies on several nodes: what is acknowledged, who is asked, and what is brought to a node that missed it."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from blixard.core.storage.files.logs import LogAppend
from blixard.core.storage.replication import blobs
from blixard.core.storage.replication.http_peer import MAX_IN_FLIGHT, HttpPeer
from blixard.core.storage.replication.peers import Chunks
from blixard.domain.job_io.log import LogRecord
from blixard.errors import BlobNotFound, InvalidRequest, ServerUnreachable, StoreUnavailable
from blixard.protocol.transport.connections import HttpRequest, HttpResponse
from blixard.protocol.transport.file_bodies import read_chunks
from tests.support.canned_server import Canned
from tests.unit.core.storage.three_nodes import Node, make_nodes
from tests.waiting import PATIENCE, until_async

KEY = ("default", "job", 1)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Node]]:
    made = make_nodes(tmp_path)
    yield made
    for node in made:
        await node.logs.close()


def files(node: Node) -> set[str]:
    return {path.name for path in (node.directory / "blobs").glob("??/*")}


def log_of(node: Node) -> bytes:
    found = list((node.directory / "logs").glob("*/*/*.log"))
    return found[0].read_bytes() if found else b""


def piece(offset: int, data: bytes, *, ended: bool = False) -> LogAppend:
    return LogAppend(
        namespace="default",
        job_id="job",
        attempt=1,
        records=[LogRecord(offset + 1, "stdout", data)],
        offset=offset,
        ended=ended,
    )


async def until_all_have(nodes: list[Node], digest: str) -> None:
    await until_async(lambda: all(digest in files(node) for node in nodes))


async def test_a_blob_is_acknowledged_when_a_majority_has_it(nodes: list[Node]) -> None:
    nodes[2].is_cut = True
    digest = await nodes[0].blobs.put(b"content")
    assert [digest in files(node) for node in nodes] == [True, True, False]
    nodes[2].is_cut = False
    other = await nodes[0].blobs.put(b"other")
    await until_all_have(nodes, other)


async def test_closing_ends_a_copy_that_has_not_begun(nodes: list[Node]) -> None:
    # Otherwise Python warns that it was never awaited, whenever the garbage collector finds it.
    copy = nodes[1].wire.delete_logs([KEY])
    nodes[0].replicas.start(copy)
    await nodes[0].replicas.close()
    assert inspect.getcoroutinestate(copy) == inspect.CORO_CLOSED
    assert nodes[1].wire.requests == 0


async def test_copies_on_nodes_without_a_vote_are_made_and_do_not_count(nodes: list[Node]) -> None:
    first, second, third = nodes
    second.votes = third.votes = False
    second.is_cut = True
    digest = await first.blobs.put(b"content")
    await first.logs.append([piece(0, b"one")])
    await until_async(lambda: digest in files(third) and log_of(third) == log_of(first))
    first.is_cut = True
    with pytest.raises(StoreUnavailable, match="on only 0 of 1 nodes, which is not a majority"):
        await third.blobs.put(b"of a node without a vote")


async def test_without_a_majority_a_blob_is_not_acknowledged(nodes: list[Node]) -> None:
    nodes[1].is_cut = nodes[2].is_cut = True
    with pytest.raises(StoreUnavailable, match="on only 1 of 3 nodes, which is not a majority"):
        await nodes[0].blobs.put(b"content")
    nodes[1].is_cut = False
    digest = await nodes[0].blobs.put(b"content")
    assert digest in files(nodes[1])


async def test_what_was_not_acknowledged_is_not_said_to_be_there_before_a_majority_has_it(nodes: list[Node]) -> None:
    nodes[1].is_cut = nodes[2].is_cut = True
    with pytest.raises(StoreUnavailable):
        await nodes[0].blobs.put(b"content")
    digest = hashlib.sha256(b"content").hexdigest()
    with pytest.raises(StoreUnavailable, match="not a majority"):
        await nodes[0].blobs.ensure(digest)
    nodes[1].is_cut = False
    assert (await nodes[1].blobs.ensure(digest)).size == 7
    assert digest in files(nodes[1])
    with pytest.raises(BlobNotFound):
        await nodes[1].blobs.ensure("0" * 64)


async def test_a_blob_is_read_from_any_node_and_kept(nodes: list[Node]) -> None:
    nodes[2].is_cut = True
    content = os.urandom(3_000_000)
    digest = await nodes[0].blobs.put(content)
    nodes[2].is_cut = False
    nodes[0].is_cut = True
    assert (await nodes[2].blobs.stat(digest)).size == len(content)
    assert await nodes[2].blobs.get(digest) == content
    nodes[1].is_cut = True
    path = await nodes[2].blobs.open_path(digest)
    assert path is not None
    assert path.read_bytes() == content


async def test_what_nobody_has_is_not_found_and_what_nobody_can_tell_is_unavailable(nodes: list[Node]) -> None:
    with pytest.raises(BlobNotFound):
        await nodes[0].blobs.get("0" * 64)
    with pytest.raises(BlobNotFound):
        await nodes[0].blobs.stat("0" * 64)
    nodes[1].is_cut = True
    with pytest.raises(StoreUnavailable, match="a node that may have it is unreachable"):
        await nodes[0].blobs.open_path("0" * 64)
    with pytest.raises(BlobNotFound):  # one node alone cannot have what was acknowledged
        await nodes[0].blobs.stat("0" * 64)
    nodes[2].is_cut = True
    with pytest.raises(StoreUnavailable):
        await nodes[0].blobs.stat("0" * 64)


@pytest.mark.parametrize("way", ["whole", "in pieces", "as a file"])
async def test_a_damaged_copy_is_never_taken_for_the_blob_and_is_replaced(nodes: list[Node], way: str) -> None:
    digest = await nodes[0].blobs.put(b"content")
    await until_all_have(nodes, digest)
    for node in nodes[:2]:
        copy = node.directory / "blobs" / digest[:2] / digest
        copy.chmod(0o600)
        copy.write_bytes(b"damaged")
    blobs = nodes[0].blobs  # the first one that it asks has a damaged copy, too
    if way == "whole":
        assert await blobs.get(digest) == b"content"
    elif way == "in pieces":
        assert b"".join([piece async for piece in blobs.read(digest)]) == b"content"
    else:
        assert (path := await blobs.open_verified(digest)) is not None
        assert path.read_bytes() == b"content"
    assert (nodes[0].directory / "blobs" / digest[:2] / digest).read_bytes() == b"content"
    assert hashlib.sha256(b"damaged").hexdigest() not in files(nodes[0])


async def test_a_node_takes_no_content_under_another_name(nodes: list[Node]) -> None:
    async def wrong() -> Chunks:
        yield b"something else"

    digest = hashlib.sha256(b"content").hexdigest()
    with pytest.raises(InvalidRequest, match="SHA-256 mismatch"):
        await nodes[0].service.receive_blob(digest, wrong())
    assert files(nodes[0]) == set()


async def test_a_copy_that_is_there_is_made_young_and_not_sent_again(nodes: list[Node], tmp_path: Path) -> None:
    digest = await nodes[0].blobs.put(b"content")
    await until_all_have(nodes, digest)
    copy = nodes[1].directory / "blobs" / digest[:2] / digest
    os.utime(copy, (1, 1))

    def never() -> Chunks:
        return read_chunks(tmp_path / "not there")

    await nodes[1].service.put_blob(digest, never)
    assert copy.stat().st_mtime > 1


async def test_listings_go_on_behind_a_name(nodes: list[Node]) -> None:
    digests = sorted([await nodes[0].blobs.put(b"%d" % number) for number in range(50)])
    local = nodes[0].blobs.local
    assert await local.list_after("", 1_000) == digests
    assert await local.list_after(digests[9], 5) == digests[10:15]
    for number in range(7):
        await nodes[0].logs.append(
            [
                LogAppend(
                    namespace="n-m" if number % 2 else "n",
                    job_id=f"j{number}",
                    attempt=2,
                    records=[LogRecord(1, "stdout", b"x")],
                    offset=0,
                )
            ]
        )
    first = await nodes[0].logs.local.list_logs("", 4)
    rest = await nodes[0].logs.local.list_logs(first[-1][0], 4)
    keys = [key for _, key, _ in (*first, *rest)]
    assert [name for name, *_ in (*first, *rest)] == sorted(name for name, *_ in (*first, *rest))
    assert sorted(keys) == sorted(("n-m" if number % 2 else "n", f"j{number}", 2) for number in range(7))


async def test_output_is_acknowledged_when_a_majority_has_it_and_the_files_are_equal(nodes: list[Node]) -> None:
    nodes[2].is_cut = True
    await nodes[0].logs.append([piece(0, b"one")])
    nodes[2].is_cut = False
    # The worker goes on at the node that missed the beginning: it is brought first.
    await nodes[2].logs.append([piece(3, b"two")])
    nodes[0].is_cut = True
    await nodes[1].logs.append([piece(6, b"three", ended=True)])
    nodes[0].is_cut = False
    await nodes[0].logs.copy(KEY)
    contents = {log_of(node) for node in nodes}
    assert len(contents) == 1
    page = await nodes[2].logs.read(*KEY)
    assert [entry.data for entry in page.entries] == [b"one", b"two", b"three"]
    assert page.ended


async def test_without_a_majority_output_is_not_acknowledged_and_a_repetition_adds_nothing(nodes: list[Node]) -> None:
    nodes[1].is_cut = nodes[2].is_cut = True
    with pytest.raises(StoreUnavailable, match="not a majority"):
        await nodes[0].logs.append([piece(0, b"one")])
    nodes[1].is_cut = False
    await nodes[1].logs.append([piece(0, b"one")])
    await nodes[0].logs.append([piece(0, b"one")])
    assert log_of(nodes[0]) == log_of(nodes[1])
    assert [entry.data for entry in (await nodes[0].logs.read(*KEY)).entries] == [b"one"]


async def test_a_gap_that_nobody_can_fill_or_deny_is_refused(nodes: list[Node]) -> None:
    nodes[1].is_cut = nodes[2].is_cut = True
    with pytest.raises(StoreUnavailable, match="is missing output of job 'job'"):
        await nodes[0].logs.append([piece(3, b"two")])
    assert log_of(nodes[0]) == b""


async def test_a_log_is_read_and_followed_at_a_node_that_has_nothing_of_it(nodes: list[Node]) -> None:
    nodes[2].is_cut = True
    await nodes[0].logs.append([piece(0, b"one")])
    following = nodes[2].logs.watch(*KEY)
    page = await asyncio.wait_for(anext(following), PATIENCE)
    assert [entry.data for entry in page.entries] == [b"one"]
    await nodes[0].logs.append([piece(3, b"two", ended=True)])
    page = await asyncio.wait_for(anext(following), PATIENCE)
    assert [entry.data for entry in page.entries] == [b"two"]
    assert page.ended


async def test_node_that_cannot_write_serves_no_truncated_log(nodes, monkeypatch):
    nodes[2].is_cut = True
    await nodes[0].logs.append([piece(0, b"one")])
    monkeypatch.setattr(nodes[2].logs.local, "append_frames", AsyncMock(side_effect=StoreUnavailable("bad disk")))
    for page in await asyncio.gather(*(nodes[2].logs.read(*KEY) for _ in range(3))):
        assert [entry.data for entry in page.entries] == [b"one"]
    assert (await nodes[2].logs.read(*KEY, page.next_offset)).next_offset == page.next_offset
    with pytest.raises(StoreUnavailable, match="bad disk"):
        await nodes[2].logs.inspect(KEY, lambda _, size: size)


async def test_idle_followers_share_one_request_to_each_peer(nodes, monkeypatch):
    monkeypatch.setattr("blixard.core.storage.replication.logs.POLL_SECONDS", 0.001)
    wire = nodes[0].wire = Mock(wraps=nodes[0].wire)
    nodes[2].is_cut = True
    own, *others = [asyncio.create_task(nodes[2].logs.wait("default", "job", n, 0, PATIENCE)) for n in range(1, 11)]
    await until_async(lambda: wire.measure_logs.call_count > 2)
    assert len(wire.measure_logs.call_args.args[0]) == 10
    assert not wire.read_log.called
    await nodes[0].logs.append([piece(0, b"missed")])
    assert await own
    assert all(other.cancel() for other in others)
    await asyncio.wait(others)


async def test_followers_read_for_themselves_if_peers_report_no_sizes(nodes, monkeypatch):
    monkeypatch.setattr("blixard.core.storage.replication.logs.POLL_SECONDS", 0.001)
    for node in nodes:
        node.wire.measure_logs = Mock(side_effect=ServerUnreachable("not found"))
    nodes[2].is_cut = True
    following = asyncio.ensure_future(anext(nodes[2].logs.watch(*KEY)))
    await until_async(lambda: nodes[0].wire.measure_logs.called)
    await nodes[0].logs.append([piece(0, b"missed")])
    assert (await asyncio.wait_for(following, PATIENCE)).entries


async def test_what_is_damaged_in_one_copy_of_a_log_is_read_from_another(nodes: list[Node]) -> None:
    pieces = [b"first", b"second", b"third"]
    for number, data in enumerate(pieces):
        await nodes[0].logs.append([piece(sum(map(len, pieces[:number])), data, ended=number == 2)])
    (path,) = (nodes[0].directory / "logs").rglob("*.log")
    path.write_bytes(path.read_bytes().replace(b"first", b"FIRST").replace(b"second", b"SECOND"))
    found, offset, ended = b"", 0, False
    while not ended:
        page = await nodes[0].logs.read("default", "job", 1, offset)
        found, offset, ended = found + b"".join(entry.data for entry in page.entries), page.next_offset, page.ended
    assert found == b"".join(pieces)


async def test_what_is_damaged_in_one_copy_of_a_log_is_replaced_once_it_was_read(nodes: list[Node]) -> None:
    for offset, data in ((0, b"first"), (5, b"second"), (11, b"third")):
        await nodes[0].logs.append([piece(offset, data)])
    await until_async(lambda: log_of(nodes[1]) == log_of(nodes[0]) == log_of(nodes[2]))
    whole = log_of(nodes[1])
    (path,) = (nodes[0].directory / "logs").rglob("*.log")
    path.write_bytes(whole.replace(b"first", b"FIRST").replace(b"second", b"SECOND"))
    await nodes[0].logs.local.close()  # as after a restart: the output is counted anew
    await nodes[0].logs.local.size(KEY)
    await nodes[0].logs.read(*KEY)
    assert log_of(nodes[0]) == whole
    await nodes[0].logs.append([piece(11, b"third")])
    await nodes[0].logs.append([piece(16, b"end", ended=True)])
    assert [entry.data for entry in (await nodes[0].logs.read(*KEY)).entries] == [b"first", b"second", b"third", b"end"]


async def test_a_log_removed_at_one_node_is_removed_at_all(nodes: list[Node]) -> None:
    await nodes[0].logs.append([piece(0, b"one")])
    await nodes[1].logs.delete([KEY])
    await until_async(lambda: not any(log_of(node) for node in nodes))


async def test_who_looks_again_at_once_gets_what_has_come_to_others_since(nodes: list[Node]) -> None:
    """Or the last lines of a job that has just ended would be missing where its output had not come yet."""
    nodes[2].is_cut = True
    place = 0
    for offset, data in ((0, b"one"), (3, b"two"), (6, b"end")):
        await nodes[0].logs.append([piece(offset, data)])
        pages = await asyncio.gather(*(nodes[2].logs.read(*KEY, place) for _ in range(3)))
        assert [[entry.data for entry in page.entries] for page in pages] == [[data]] * 3
        place = pages[0].next_offset


class Busy:
    """A transport to a node that answers nobody before ``gate`` is open."""

    def __init__(self) -> None:
        self.under_way = 0
        self.gate = asyncio.Event()

    async def send(self, request: HttpRequest) -> HttpResponse:
        self.under_way += 1
        await self.gate.wait()
        self.under_way -= 1
        return Canned(200, body=b"frames")

    async def close(self) -> None:
        """Nothing is open."""


async def test_more_requests_than_a_node_is_asked_at_once_wait_for_their_turn() -> None:
    """Such as those of a hundred programs that begin at midnight: refused here, they would be told that there is no
    majority.
    """
    busy = Busy()
    peer = HttpPeer("http://b", "token", busy)
    reads = [asyncio.create_task(peer.read_log(KEY, 0)) for _ in range(3 * MAX_IN_FLIGHT)]
    await until_async(lambda: busy.under_way >= MAX_IN_FLIGHT)
    assert busy.under_way == MAX_IN_FLIGHT
    busy.gate.set()
    assert await asyncio.gather(*reads) == [b"frames"] * len(reads)


async def test_a_node_that_is_slow_for_longer_goes_without_what_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.core.storage.replication.http_peer.SLOT_TIMEOUT", 0.1)
    busy = Busy()
    peer = HttpPeer("http://b", "token", busy)
    reads = [asyncio.create_task(peer.read_log(KEY, 0)) for _ in range(MAX_IN_FLIGHT)]
    await asyncio.sleep(0)  # sleep: they have begun
    with pytest.raises(ServerUnreachable, match="is busy with"):
        await peer.read_log(KEY, 0)
    busy.gate.set()
    await asyncio.gather(*reads)
    assert await peer.read_log(KEY, 0) == b"frames"


async def test_a_frozen_node_blocks_no_lookup(nodes, monkeypatch):
    async def hang(digest):
        await asyncio.Event().wait()

    monkeypatch.setattr(blobs, "STRAGGLER_SECONDS", 0.01)
    monkeypatch.setattr(nodes[1].wire, "stat_blob", hang)
    monkeypatch.setattr(nodes[1].wire, "read_blob", None)
    digest = await nodes[2].blobs.local.put(b"content")
    async with asyncio.timeout(PATIENCE):
        with pytest.raises(BlobNotFound):
            await nodes[0].blobs.stat("0" * 64)
        assert (await nodes[0].blobs.stat(digest)).size == 7
        assert await nodes[0].blobs.get(digest) == b"content"


async def test_concurrent_readers_share_a_fetch(nodes, monkeypatch):
    read = Mock(wraps=nodes[1].wire.read_blob)
    monkeypatch.setattr(nodes[1].wire, "read_blob", read)
    digest = await nodes[1].blobs.local.put(b"content")
    await asyncio.gather(*(nodes[0].blobs.open_path(digest) for _ in range(3)))
    assert read.call_count == 1
