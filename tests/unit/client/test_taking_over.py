"""A server of a data directory that dies in the middle of a call: the client of the directory goes on without it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from blixard.client.async_client import AsyncClient
from blixard.config.settings import Settings, StorageSettings
from blixard.domain.job_limits import LimitRule
from blixard.domain.schedule import Schedule, Timing
from blixard.embedded.client import EmbeddedClient
from blixard.errors import OutcomeUnknown
from blixard.protocol.jobs import OpenBatchRequest
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.system.locks import FileLock
from tests.conformance.services.worker import make_spec
from tests.waiting import PATIENCE

BROKEN_STREAM = (
    b"HTTP/1.1 200 OK\r\nBlixard-Protocol: 1\r\nContent-Type: text/event-stream\r\nContent-Length: 999\r\n\r\nid: 1\n\n"
)


@asynccontextmanager
async def dying_server(data_dir: Path, last_words: bytes = b"") -> AsyncIterator[None]:
    """Own the directory until the first request has come, then end without a whole answer."""
    lock = FileLock.acquire(data_dir / "owner.lock")

    async def die(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(last_words)
        lock.release()
        writer.close()

    server = await asyncio.start_unix_server(die, data_dir / "server.sock")
    try:
        yield
    finally:
        lock.release()
        server.close()
        await server.wait_closed()


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return Settings(storage=StorageSettings(data_dir=tmp_path))


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.schedules.put("s", Schedule(spec=make_spec(), timing=Timing(every=3600))),
        lambda client: client.secrets.set("KEY", "a value"),
        lambda client: client.limits.set("disk", LimitRule(concurrency=1)),
        lambda client: client.queues.set_limit("q", LimitRule(concurrency=1)),
        lambda client: client.webhooks.list(),
        lambda client: client.open_batch(OpenBatchRequest(name="map", identity="a" * 64, total=5)),
        lambda client: client.prune(),
    ],
    ids=["schedules", "secrets", "limits", "queues", "webhooks", "batch", "prune"],
)
async def test_what_may_be_repeated_is_done_without_the_server(
    settings: Settings, call: Callable[[AsyncClient], Awaitable[object]]
) -> None:
    async with dying_server(settings.storage.data_dir), EmbeddedClient(settings) as client, asyncio.timeout(PATIENCE):
        assert await call(client) is not None


async def test_what_would_be_done_twice_is_not_repeated(settings: Settings) -> None:
    async with dying_server(settings.storage.data_dir), EmbeddedClient(settings) as client, asyncio.timeout(PATIENCE):
        with pytest.raises(OutcomeUnknown):
            await client.create_token(CreateTokenRequest(name="ci", scopes=(Scope.READ,)))
        assert await client.tokens() == []


async def test_a_follower_misses_no_event_of_the_time_between(settings: Settings) -> None:
    async with EmbeddedClient(settings) as client:
        _, second = [await client.submit(make_spec()) for _ in range(2)]
    async with (
        dying_server(settings.storage.data_dir, BROKEN_STREAM),
        EmbeddedClient(settings) as client,
        asyncio.timeout(PATIENCE),
    ):
        assert (await anext(client.stream_events())).job_id == second
