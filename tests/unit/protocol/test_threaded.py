"""Hashing and writing in threads."""

import asyncio
import hashlib
import random
import threading

import pytest

from blixard.protocol.transport import threaded
from blixard.protocol.transport.threaded import ThreadedHash, ThreadedSink, run_steps
from tests.waiting import until_async


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(threaded, "BLOCK_BYTES", 10)


@pytest.mark.parametrize("count", [0, 1, 50])
async def test_hash_matches(count):
    chance = random.Random(count)
    chunks = [chance.randbytes(chance.randrange(25)) for _ in range(count)]
    hasher = ThreadedHash()
    for chunk in chunks:
        await hasher.add(chunk)
    assert await hasher.finish() == hashlib.sha256(b"".join(chunks)).hexdigest()


async def test_sink_holds_at_most_two_blocks():
    consumed = []

    async def produce():
        for number in range(50):
            assert number - len(consumed) < 2
            yield bytes(10)

    assert await ThreadedSink(consumed.append).drain(produce(), lambda: len(consumed)) == 50


async def test_failed_source_waits_for_the_thread():
    may_finish = threading.Event()
    consumed = []

    async def produce():
        yield bytes(10)
        asyncio.get_running_loop().call_soon(may_finish.set)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await ThreadedSink(lambda _: consumed.append(may_finish.wait(10))).drain(produce(), pytest.fail)
    assert consumed == [True]


async def test_endless_work_can_be_cancelled():
    events = []

    def work():
        events.append("started")
        try:
            while True:
                yield
        finally:
            events.append("closed")

    task = asyncio.create_task(run_steps(work()))
    await until_async(lambda: bool(events))
    task.cancel()
    await asyncio.wait([task])
    assert events == ["started", "closed"]
