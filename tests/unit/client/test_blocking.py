"""The blocking client's life beside the threads that use it."""

from __future__ import annotations

import asyncio
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from typing import Self
from unittest import mock

import pytest

from blixard.client import blocking
from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client
from blixard.client.read_ahead import MAX_READ_AHEAD
from blixard.client.store_monitor import StoreMonitor
from blixard.errors import InvalidRequest, ServerUnreachable, StoreDamaged, StoreFull
from blixard.protocol.system import Health
from tests.unit.cli.fake_client import FakeClient, FakeStore


def test_closing_it_ends_what_other_threads_wait_for() -> None:
    client = Client(lambda: FakeClient(FakeStore()))
    waits = threading.Event()

    async def wait(_: AsyncClient) -> None:
        waits.set()
        await asyncio.Event().wait()

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.call, wait)
        assert waits.wait(60)
        client.close()
        with pytest.raises(InvalidRequest, match="closed during this call"):
            waiting.result(60)


def test_an_error_shows_the_program_and_not_the_client() -> None:
    async def fail(_: AsyncClient) -> None:
        raise ServerUnreachable("no answer") from OSError("refused")

    with Client(lambda: FakeClient(FakeStore())) as client:
        for call in (client.call, client.ask):
            with pytest.raises(ServerUnreachable) as caught:
                call(fail)
            assert len(traceback.extract_tb(caught.value.__traceback__)) <= 3
            assert isinstance(caught.value.__cause__, OSError)


class Streaming(FakeClient):
    """Has 2,000 numbers instead of events, and then loses its server."""

    produced = 0
    is_closed = False

    async def stream_events(self, **_):
        try:
            for number in range(2_000):
                self.produced += 1
                yield number
            raise ServerUnreachable("no answer")
        finally:
            self.is_closed = True


def test_events_change_threads_in_batches_and_precede_their_error():
    received = []
    with (
        Client(lambda: Streaming(FakeStore())) as client,
        mock.patch.object(client, "_call", wraps=client._call) as call,
        pytest.raises(ServerUnreachable),
    ):
        received.extend(client.stream_events())
    assert received == list(range(2_000))
    assert call.call_count <= 10


def test_an_abandoned_stream_of_events_has_read_little_and_is_closed():
    source = Streaming(FakeStore())
    with Client(lambda: source) as client:
        events = client.stream_events()
        next(events)
        events.close()
        assert source.is_closed
    assert source.produced <= 2 * MAX_READ_AHEAD + 1


def test_closing_it_between_two_events_ends_their_stream():
    client = Client(lambda: Streaming(FakeStore()))
    events = client.stream_events()
    next(events)
    client.close()
    with client, pytest.raises(InvalidRequest, match="closed during this call"):
        list(events)


class Filling(FakeClient):
    """Its disk is full, but for the looks whose numbers are given."""

    def __init__(self, *well: int) -> None:
        super().__init__(FakeStore())
        self._well = well
        self._looks = 0

    async def health(self) -> Health:
        self._looks += 1
        if self._looks in self._well:
            return await super().health()
        raise StoreFull("the disk is full")


def test_whoever_waits_is_told_of_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait_until_told(_: AsyncClient) -> str:
        told = asyncio.get_running_loop().create_future()
        monkeypatch.setattr(blocking.logger, "warning", told.set_result)
        async with asyncio.timeout(60):
            return str(await told)

    monkeypatch.setattr(blocking, "FIRST_PROBE_SECONDS", 0.001)
    with Client(Filling) as client:
        assert client.call(wait_until_told) == "the disk is full; jobs will resume when space is available"


async def test_a_full_disk_is_told_once_until_there_was_room() -> None:
    watch, client = StoreMonitor(), Filling(3)
    assert [await watch.probe(client) is not None for _ in range(5)] == [True, False, False, True, False]


async def test_a_damaged_store_is_told_at_the_first_look() -> None:
    class Damaged(FakeClient):
        async def health(self) -> Health:
            raise StoreDamaged("page 7 is damaged")

    watch, client = StoreMonitor(), Damaged(FakeStore())
    assert [await watch.probe(client) for _ in range(2)] == [
        "page 7 is damaged; operations that access the corrupt pages will not complete",
        None,
    ]


def test_a_program_may_replace_the_client_in_its_tests() -> None:
    class OwnAnswers(AsyncClient):
        async def __aenter__(self) -> Self:
            return self

        async def __aexit__(self, *exc: object) -> None:
            pass

        async def cancel_batch(self, batch_id: str) -> int:
            return len(batch_id)

    with Client(OwnAnswers) as client:
        assert client.cancel_batch("map") == 3
