"""Liveness and readiness probes of a worker, at the same paths as the server's."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from http import HTTPStatus

import msgspec

from blixard import __version__
from blixard.errors import ConfigError
from blixard.protocol.route import PREFIX
from blixard.protocol.system import LIVE, READY, Health

MAX_CONNECTIONS = 32
"""Beyond this, the oldest connection is closed, so that idle clients cannot block probes or exhaust the worker."""


@contextlib.asynccontextmanager
async def serve_health(host: str, port: int, is_ready: Callable[[], bool]) -> AsyncIterator[None]:
    """Respond to probes on the worker's event loop, so that liveness fails if it stalls. Raises ``ConfigError``."""
    writers: list[asyncio.StreamWriter] = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        for oldest in writers[:-MAX_CONNECTIONS]:
            oldest.close()
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
            method, target, _ = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split(" ", 2)
            if not writer.is_closing():
                writer.write(_build_response(method, target.partition("?")[0], is_ready=is_ready()))
        writers.remove(writer)

    try:
        # Like the server, accept both families on "::". asyncio would restrict that address to IPv6.
        server = await asyncio.start_server(handle, None if host == "::" else host, port)
    except OSError as error:
        hint = "choose another worker.health_port or worker.health_host"
        raise ConfigError(f"cannot listen for probes on {host}:{port}: {error.strerror}", hint=hint) from None
    try:
        yield
    finally:
        server.close()
        for writer in writers:
            writer.close()


def _build_response(method: str, path: str, *, is_ready: bool) -> bytes:
    ready = HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE
    status = {PREFIX + LIVE.path: HTTPStatus.OK, PREFIX + READY.path: ready}.get(path, HTTPStatus.NOT_FOUND)
    body = msgspec.json.encode(Health(status=status.phrase.lower(), version=__version__))
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close\r\n"
    return f"HTTP/1.1 {status.value} {status.phrase}\r\n{headers}\r\n".encode() + (b"" if method == "HEAD" else body)
