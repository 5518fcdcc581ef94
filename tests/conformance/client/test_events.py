"""The stream of events through every client, over restarts too."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Generator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.config.settings import ServerSettings, Settings, StorageSettings, WorkerSettings
from blixard.errors import ServerUnreachable
from blixard.execution.worker.processes.program_config import build_program_config
from blixard.protocol.events import EventFilter, StreamEvent
from blixard.server.api.server import Server
from tests.cluster.addresses import pick_host
from tests.conformance.client.conftest import IdleWorker
from tests.conformance.services.worker import make_spec
from tests.ports import refusing_port
from tests.waiting import PATIENCE


async def take(stream: AsyncIterator[StreamEvent], count: int) -> list[StreamEvent]:
    async with asyncio.timeout(PATIENCE):
        return [await anext(stream) for _ in range(count)]


async def test_events_are_followed_from_now_or_from_a_place(client: AsyncClient) -> None:
    before = await client.submit(make_spec("before"))
    stream = client.stream_events(after=0)
    first = await take(stream, 1)
    assert [(event.job_id, event.name, event.type) for event in first] == [(before, "before", "submitted")]
    after = await client.submit(make_spec("after"))
    assert [event.job_id for event in await take(stream, 1)] == [after]
    await client.cancel(after)
    assert [(event.job_id, event.type) for event in await take(stream, 1)] == [(after, "cancelled")]
    past = [event async for event in client.stream_events(follow=False, where=EventFilter(job=after))]
    assert [event.type for event in past] == ["submitted", "cancelled"]


@asynccontextmanager
async def serving(data_dir: Path, host: str) -> AsyncIterator[ServerAddress]:
    settings = Settings(
        storage=StorageSettings(data_dir=data_dir),
        server=ServerSettings(host=host),
        worker=WorkerSettings(slots=1, types=("process",)),
    )
    server = Server(settings, worker=IdleWorker(build_program_config(settings), grace_seconds=1.0))
    listening = await server.start()
    try:
        yield ServerAddress(url=listening.url)
    finally:
        await server.stop()


@pytest.mark.integration
@pytest.mark.timeout(180)
async def test_a_follower_goes_on_over_restarts_and_gets_each_event_once(tmp_path: Path) -> None:
    seen: list[StreamEvent] = []
    enough = asyncio.Event()
    host, submitted = pick_host(), []

    async def follow(address: ServerAddress) -> None:
        async with HttpClient(address) as follower:
            async for event in follower.stream_events(after=0):
                seen.append(event)
                if len(seen) == 30:
                    enough.set()

    task: asyncio.Task[None] | None = None
    try:
        for _ in range(3):
            async with serving(tmp_path / "data", host) as address:
                task = task or asyncio.create_task(follow(address))
                async with HttpClient(address) as client:
                    submitted += [await client.submit(make_spec()) for _ in range(10)]
                    if len(submitted) == 30:
                        await asyncio.wait_for(enough.wait(), PATIENCE)
    finally:
        assert task is not None
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert [event.job_id for event in seen] == submitted
    assert [event.seq for event in seen] == list(range(1, 31))


async def test_a_server_that_never_answered_is_an_error_at_once() -> None:
    with refusing_port() as port:
        async with HttpClient(ServerAddress(url=f"http://127.0.0.1:{port}")) as client:
            with pytest.raises(ServerUnreachable):
                await anext(client.stream_events(after=0))


def test_the_blocking_client_yields_the_same(tmp_path: Path) -> None:
    from blixard.embedded.client import EmbeddedClient

    settings = Settings(storage=StorageSettings(data_dir=tmp_path / "data"))
    client = Client(lambda: EmbeddedClient(settings))
    job = client.submit(make_spec())
    stream = client.stream_events(after=0)
    assert next(stream).job_id == job
    assert isinstance(stream, Generator)
    stream.close()
    assert [event.type for event in client.stream_events(follow=False)] == ["submitted"]
    client.close()
