"""Every way to a client, each passing the same suite: ``client`` with nobody who runs jobs, ``working_client`` with
real workers.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from blixard.client.async_client import AsyncClient
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.config.settings import ServerSettings, Settings, StorageSettings, WorkerSettings
from blixard.embedded.client import EmbeddedClient
from blixard.execution.worker.processes.program_config import build_program_config
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.server.api.local_worker import LocalWorker
from blixard.server.api.server import Server
from tests.migrated_store import copy_migrated_store

WAYS = ("embedded", pytest.param("http", marks=pytest.mark.integration))


class IdleWorker(LocalWorker):
    """Stands where a server's worker stands, and is none."""

    def start(self) -> None:
        return


@asynccontextmanager
async def open_way(way: str, data_dir: Path, *, works: bool) -> AsyncIterator[AsyncClient]:
    copy_migrated_store(data_dir / "blixard.db")
    settings = Settings(
        storage=StorageSettings(data_dir=data_dir),
        server=ServerSettings(port=0),
        worker=WorkerSettings(slots=2, types=("process",)),
    )
    if way == "embedded":
        async with EmbeddedClient(settings) as embedded:
            yield embedded
        return
    idle = None if works else IdleWorker(build_program_config(settings), grace_seconds=1.0)
    server = Server(settings, worker=idle)
    listening = await server.start()
    try:
        owner = EmbeddedClient(settings)
        async with owner:
            if way == "served directory":
                yield owner
                return
            # The first token closes the door for those without one, so this client has one from the start.
            made = await owner.create_token(CreateTokenRequest(name="suite", scopes=(Scope.ADMIN,)))
        async with HttpClient(ServerAddress(url=listening.url, token=made.secret)) as client:
            yield client
    finally:
        await server.stop()


@pytest.fixture(params=[*WAYS, pytest.param("served directory", marks=[pytest.mark.integration, pytest.mark.release])])
async def client(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Jobs stay pending. An embedded client must not be waited on: that would start its worker."""
    async with open_way(request.param, tmp_path / "data", works=False) as opened:
        yield opened


@pytest.fixture(params=[*WAYS, pytest.param("served directory", marks=pytest.mark.integration)])
async def working_client(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[AsyncClient]:
    async with open_way(request.param, tmp_path / "data", works=True) as opened:
        yield opened
