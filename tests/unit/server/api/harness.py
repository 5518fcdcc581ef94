"""The API on real services in memory, with or without a socket."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.server.api.application import create_application
from blixard.server.api.auth.access import Authenticator
from blixard.server.api.auth.authority import AuthorityWatch
from blixard.server.api.auth.identity_provider import IdentityProvider
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.middleware import ServerMiddleware
from blixard.server.api.metrics import ApiMetrics
from blixard.server.api.operation import ApiContext
from blixard.system.local_peers import PeerKind
from blixard.testing.storage import memory_database
from tests.support import path_keys

URL = "http://127.0.0.1:3020"
SPEC = {"name": "greet", "payload": {"kind": "command", "argv": ["true"]}}
OFFER = {"capabilities": {"process": ["minimal", "standard"]}, "slots": 4, "cpus": 4, "memory_mb": 4096}
Door = Callable[[HTTPScope, Receive, Send], Awaitable[None]]


@dataclass(frozen=True)
class Api:
    """``tcp`` comes over TCP on loopback, and ``trusted`` over the Unix socket.

    ``client`` acts like Blixard's own clients: it uses TCP with a token or cookie, and otherwise the Unix socket.
    """

    plane: ControlPlane
    context: ApiContext
    public: ServerMiddleware
    local: ServerMiddleware
    client: httpx.AsyncClient
    trusted: httpx.AsyncClient
    tcp: httpx.AsyncClient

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
    provider: IdentityProvider | None = None,
    **config: Any,
) -> AsyncIterator[Api]:
    """``config`` has further fields of ``ControlPlaneConfig``."""
    plane = build_control_plane(
        memory_database(),
        LocalBlobStore(directory / "blobs"),
        LocalLogStore(directory / "logs"),
        ControlPlaneConfig(lease_seconds=lease_seconds, **config),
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
        url=URL,
    )
    application = create_application(context)
    watch = AuthorityWatch()
    public = ServerMiddleware(application, trusted=False, watch=watch)
    local = ServerMiddleware(application, trusted=True, watch=watch)
    try:
        async with (
            _client(as_own_user(public, local)) as client,
            _client(as_own_user(local, local)) as trusted,
            _client(public) as tcp,
        ):
            yield Api(plane, context, public, local, client, trusted, tcp)
    finally:
        await public.waits.stop()
        await local.waits.stop()
        await watch.close()
        await plane.close()


def as_own_user(public: ServerMiddleware, local: ServerMiddleware) -> Door:
    """Return an application that gives requests with credentials to ``public``, and all others to ``local``."""

    async def choose(scope: HTTPScope, receive: Receive, send: Send) -> None:
        has_credentials = any(
            name == b"authorization" or (name == b"cookie" and b"blixard_login" in value)
            for name, value in scope["headers"]
        )
        scope["state"] = {**scope.get("state", {}), "peer": PeerKind.HOST}
        await (public if has_credentials else local)(scope, receive, send)

    return choose


def _client(door: Door) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(app=door)  # type: ignore[arg-type]  # an ASGI application in another library's words
    return httpx.AsyncClient(transport=transport, base_url=f"{URL}/api/v1", event_hooks=path_keys.ASYNC_HOOKS)
