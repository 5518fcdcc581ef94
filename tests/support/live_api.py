"""The HTTP API on a real port."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import httpx
import pytest

from blixard.server.api.http import connection
from blixard.server.api.http.listeners import HttpListener, bind_tcp, bind_unix
from tests.unit.server.api.harness import Api, SameUser, open_api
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
        listeners = [HttpListener(api.public, bound), HttpListener(api.local, bind_unix(directory / "s.sock"))]
        patches = ExitStack()
        if sys.platform == "darwin":  # Every request over TCP would need a token.
            patches.enter_context(mock.patch.object(connection, "Caller", SameUser))
        for listener in listeners:
            await listener.start()
        try:
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}/api/v1", timeout=PATIENCE) as client:
                yield Live(api, port, directory / "s.sock", client)
        finally:
            patches.close()
            await api.public.waits.stop()
            await asyncio.gather(*(listener.stop() for listener in listeners))


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    async with live_api(tmp_path) as opened:
        yield opened
