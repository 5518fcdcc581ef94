"""The HTTP API on a real port, which serves a request without credentials as if it had come over the Unix socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from blixard.server.api.http.listeners import HttpListener, bind_tcp, bind_unix
from tests.support import path_keys
from tests.unit.server.api.harness import Api, as_own_user, open_api
from tests.waiting import PATIENCE


@dataclass
class Live:
    api: Api
    port: int
    socket: Path
    client: httpx.AsyncClient

    async def raw(self, content: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(content)
        await writer.drain()
        return reader, writer


@asynccontextmanager
async def live_api(directory: Path) -> AsyncIterator[Live]:
    async with open_api(directory, lease_seconds=180.0) as api:  # so that a sync may be parked for a minute, too
        bound = bind_tcp("127.0.0.1", 0)
        port = bound.getsockname()[1]
        door = as_own_user(api.public, api.local)
        listeners = [HttpListener(door, bound), HttpListener(api.local, bind_unix(directory / "s.sock"))]
        for listener in listeners:
            await listener.start()
        try:
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}/api/v1", timeout=PATIENCE) as client:
                client.event_hooks = path_keys.ASYNC_HOOKS
                yield Live(api, port, directory / "s.sock", client)
        finally:
            await api.public.waits.stop()
            await api.local.waits.stop()
            await asyncio.gather(*(listener.stop() for listener in listeners))


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    async with live_api(tmp_path) as opened:
        yield opened
