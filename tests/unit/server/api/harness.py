"""The API on real services in memory, with or without a socket."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import httpx

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.local_peers import PeerKind
from blixard.server.api.application import create_application
from blixard.server.api.auth.access import Authenticator
from blixard.server.api.auth.authority import AuthorityWatch
from blixard.server.api.auth.caller import Caller
from blixard.server.api.auth.identity_provider import IdentityProvider
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.middleware import ServerMiddleware
from blixard.server.api.metrics import ApiMetrics
from blixard.server.api.operation import ApiContext
from blixard.testing.storage import memory_database

SPEC = {"name": "greet", "payload": {"kind": "command", "argv": ["true"]}}
OFFER = {"capabilities": {"process": ["minimal", "standard"]}, "slots": 4, "cpus": 4, "memory_mb": 4096}


@dataclass(frozen=True)
class Api:
    """``client`` comes over TCP on loopback, ``trusted`` over the Unix socket."""

    plane: ControlPlane
    context: ApiContext
    public: ServerMiddleware
    local: ServerMiddleware
    client: httpx.AsyncClient
    trusted: httpx.AsyncClient

    async def submit(self, count: int = 1, **spec: object) -> list[str]:
        body = {"spec": {**SPEC, **spec}, "jobs": [{} for _ in range(count)]}
        response = await self.trusted.post("/jobs", json=body)
        assert response.status_code == 201, response.text
        ids: list[str] = response.json()["ids"]
        return ids

    async def register(self, session: str = "worker_1") -> str:
        body = {"name": "w", "offer": OFFER, "session": session}
        response = await self.trusted.post("/workers", json=body)
        assert response.status_code == 201, response.text
        return session

    async def token(self, *scopes: str) -> dict[str, str]:
        """Return the headers of a fresh token."""
        response = await self.trusted.post("/tokens", json={"name": "t", "scopes": scopes})
        assert response.status_code == 201, response.text
        return {"Authorization": f"Bearer {response.json()['secret']}"}


@contextlib.asynccontextmanager
async def open_api(
    directory: Path,
    *,
    host: str = "127.0.0.1",
    lease_seconds: float = 10.0,
    caller: Caller | None = None,
    provider: IdentityProvider | None = None,
    owner_groups: tuple[str, ...] = (),
) -> AsyncIterator[Api]:
    plane = build_control_plane(
        memory_database(),
        LocalBlobStore(directory / "blobs"),
        LocalLogStore(directory / "logs"),
        ControlPlaneConfig(lease_seconds=lease_seconds, owner_groups=owner_groups),
    )
    await plane.open()
    context = ApiContext(
        plane=plane,
        authenticator=Authenticator(
            plane.tokens,
            host,
            directory / "server.sock",
            plane.namespaces.check_open,
            has_provider=provider is not None,
        ),
        metrics=ApiMetrics(),
        provider=provider,
    )
    application = create_application(context)
    watch = AuthorityWatch()
    public = ServerMiddleware(application, trusted=False, watch=watch)
    local = ServerMiddleware(application, trusted=True, watch=watch)
    try:
        async with _client(public, caller or SameUser()) as client, _client(local, SameUser()) as trusted:
            yield Api(plane, context, public, local, client, trusted)
    finally:
        await public.waits.stop()
        await local.waits.stop()
        await watch.close()
        await plane.close()


class SameUser(Caller):
    async def find_user(self) -> int | None:
        return os.geteuid()

    async def find_peer(self) -> PeerKind:
        return PeerKind.HOST


def _client(door: ServerMiddleware, caller: Caller) -> httpx.AsyncClient:
    async def app(scope: HTTPScope, receive: Receive, send: Send) -> None:
        await door({**scope, "state": {"caller": caller}}, receive, send)  # type: ignore[arg-type]  # as a listener does

    transport = httpx.ASGITransport(app=app)  # type: ignore[arg-type]  # an ASGI application in another library's words
    return httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:3020/api/v1")
