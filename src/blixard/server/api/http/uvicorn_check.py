"""Checks that an untested uvicorn still calls the server's overrides, which apply its limits and timeouts."""

from __future__ import annotations

import asyncio
import contextlib
import operator
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, TypeVar, cast

from blixard.domain.network.address import is_loopback
from blixard.errors import ConfigError
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.connection import HttpConnection
from blixard.server.api.http.listeners import HttpListener, bind_tcp
from blixard.server.api.http.middleware import ServerMiddleware
from blixard.server.api.http.response import Response
from blixard.server.api.http.uvicorn_version import INSTALLED_VERSION, downgrade_hint, incompatible_error, is_tested
from blixard.telemetry import Logger

LISTENER_METHODS = ("capture_signals", "main_loop", "startup")
CONNECTION_METHODS = (
    *("connection_lost", "connection_made", "data_received", "pause_writing", "resume_writing"),
    *("on_message_begin", "on_url", "on_header", "on_headers_complete", "on_body", "on_message_complete"),
    "on_response_complete",
)
REPLACED_ATTRIBUTES = ("app_state", "default_headers")
REQUIRED_ATTRIBUTES = ("connections", "flow.read_paused", "flow.resume_reading", "url")
"""What a connection uses only for upgrades and stalled requests, which the probe does not send."""
PROBE_SECONDS = 20.0
_BODY = b"probe-body"
_CHUNK_BYTES = 128 * 1024
_MAX_CHUNKS = 512
_T = TypeVar("_T")
_log = Logger("blixard.server")


async def check_uvicorn(hosts: Iterable[str], certificate: Certificate | None) -> None:
    """Raise ``ConfigError`` unless the installed uvicorn can safely serve these addresses."""
    if is_tested(INSTALLED_VERSION):
        return
    try:
        unused = await UvicornProbe(certificate).find_unused_overrides()
    except Exception as error:
        raise incompatible_error(error) from error
    if not unused:
        _log.info("uvicorn is newer than the tested version, and passed the startup check", version=INSTALLED_VERSION)
        return
    problem = (
        f"uvicorn {INSTALLED_VERSION} ignores the server's overrides of {', '.join(unused)}, "
        "so connection limits, timeouts or graceful shutdown may not work"
    )
    for host in hosts:
        if not is_loopback(host):
            raise ConfigError(f"cannot listen on {host}, only on loopback: {problem}", hint=downgrade_hint())
    _log.warning("do not expose this server through a proxy", reason=problem, hint=downgrade_hint())


class UvicornProbe:
    """Sends two requests to a temporary listener on loopback, and records which overrides take effect."""

    def __init__(self, certificate: Certificate | None) -> None:
        self._certificate = certificate
        self._unused = {*LISTENER_METHODS, *CONNECTION_METHODS, *REPLACED_ATTRIBUTES}
        self._failure: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    async def find_unused_overrides(self) -> list[str]:
        """Return the names of the overrides that uvicorn ignored. If serving fails, raise the first error."""
        task = asyncio.create_task(self._run(), name="probe uvicorn")
        outcomes: list[asyncio.Future[Any]] = [task, self._failure]  # Future is invariant.
        try:
            done, _ = await asyncio.wait(outcomes, timeout=PROBE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
            await asyncio.wait([task], timeout=PROBE_SECONDS)
        if self._failure.done():
            raise self._failure.result()
        if not done:
            raise TimeoutError(f"a test request on loopback did not finish in {PROBE_SECONDS:g} s")
        return sorted(self._unused)

    @contextlib.contextmanager
    def _record_failure(self) -> Iterator[None]:
        """Keep the first error. The event loop, the parser and uvicorn would only log it, or hide it."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 -- find_unused_overrides raises it
            if not self._failure.done():
                self._failure.set_result(error)

    def _observe(self, base: type[_T], names: Iterable[str]) -> type[_T]:
        """Return a subclass that records calls of the named methods."""

        def wrap(name: str) -> Callable[..., object]:
            def method(*args: object, **kwargs: object) -> object:
                self._unused.discard(name)
                with self._record_failure():
                    return getattr(base, name)(*args, **kwargs)

            return method

        return cast("type[_T]", type(base.__name__, (base,), {name: wrap(name) for name in names}))

    async def _run(self) -> None:
        with self._record_failure(), bind_tcp("127.0.0.1", 0) as bound:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _CHUNK_BYTES)
            host, port = bound.getsockname()
            listener_class = self._observe(HttpListener, LISTENER_METHODS)
            listener_class.connection_class = self._observe(HttpConnection, CONNECTION_METHODS)
            listener = listener_class(self._serve, bound, certificate=self._certificate)
            _require_attributes(listener, ("force_exit", "should_exit"))
            try:
                await listener.start()
                await self._send_requests(host, port)
            finally:
                await listener.stop()

    async def _send_requests(self, host: str, port: int) -> None:
        tls = None if self._certificate is None else _create_client_context()
        reader, writer = await asyncio.open_connection(host, port, ssl=tls)
        try:
            writer.write(b"POST / HTTP/1.1\r\nHost: probe\r\nContent-Length: %d\r\n\r\n%b" % (len(_BODY), _BODY))
            if b"\r\ndate: " in await reader.readuntil(_BODY):
                self._unused.discard("default_headers")
            writer.write(b"GET / HTTP/1.1\r\nHost: probe\r\nConnection: close\r\n\r\n")
            await reader.readuntil(b"HTTP/1.1 200 ")
            while await reader.read(_CHUNK_BYTES):
                pass
        finally:
            writer.transport.abort()

    async def _serve(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        with self._record_failure():
            if connection := scope.get("state", {}).get("connection"):
                self._unused.discard("app_state")
                _require_attributes(connection, REQUIRED_ATTRIBUTES)
            await ServerMiddleware(self._respond, trusted=False)(scope, receive, send)

    async def _respond(self, scope: HTTPScope, receive: Receive) -> Response:
        if scope["method"] == "GET":
            return Response(chunks=self._fill_write_buffer())
        await receive()
        return Response(body=_BODY)

    async def _fill_write_buffer(self) -> AsyncIterator[bytes]:
        """Yield data until writing pauses. The client shares the event loop, so it reads nothing before that."""
        for _ in range(_MAX_CHUNKS):
            if "pause_writing" not in self._unused:
                return
            yield bytes(_CHUNK_BYTES)


def _require_attributes(owner: object, names: Iterable[str]) -> None:
    operator.attrgetter(*names)(owner)


def _create_client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The peer is this process, whose certificate need not name loopback.
    context.set_alpn_protocols(["h2", "http/1.1"])  # uvicorn could hand HTTP/2 to a protocol without the limits.
    return context
