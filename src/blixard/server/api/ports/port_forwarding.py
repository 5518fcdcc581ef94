"""A reverse proxy for HTTP servers that run in sandboxes.

Each request gets its own upstream connection, so a response can never reach a different client.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack

from blixard.domain.rules.limits import MAX_HEADER_BYTES
from blixard.errors import Unavailable
from blixard.protocol.transport.connections import CHUNK_BYTES, ConnectionBroken
from blixard.protocol.transport.port_streams import TcpClient, relay
from blixard.protocol.transport.response_parser import ResponseParser
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.bodies import raw_path
from blixard.server.api.http.headers import find_header
from blixard.server.api.http.response import Header, Response
from blixard.server.api.operation import get_exchange

_HOP_BY_HOP = frozenset(
    {b"connection", b"expect", b"keep-alive", b"proxy-connection", b"te", b"trailer", b"transfer-encoding", b"upgrade"}
) | {b"http2-settings"}
"""Hop-by-hop headers, which are not forwarded."""
_WITH_BODY = ("POST", "PUT", "PATCH")
_HEAD_SECONDS = 60.0
"""How long to wait for the upstream response to an upgrade request."""


async def forward(
    scope: HTTPScope, receive: Receive, connection: AbstractAsyncContextManager[socket.socket]
) -> Response:
    """Proxy a request to a sandbox port and return the response.

    Raises ``Unavailable``, and any error raised by entering ``connection``.
    """
    async with AsyncExitStack() as stack:
        port = await stack.enter_async_context(connection)
        headers = _build_upstream_headers(scope)
        if _is_upgrade(scope):
            headers += [(b"connection", b"Upgrade"), (b"upgrade", find_header(scope, b"upgrade"))]
            return _UpgradeResponse(port, _request_head(scope, headers), stack.pop_all())
        body = _RequestBody(receive)
        stack.push_async_callback(body.close)
        sending = asyncio.create_task(_send_request(port, scope, headers, body), name="send upstream request")
        stack.push_async_callback(_cancel, sending)
        parser = ResponseParser(has_body=scope["method"] != "HEAD", is_lenient=True)
        await _receive_head(port, parser, body)
        response = _ForwardedResponse(port, parser, body, stack.pop_all())
    return response  # noqa: RET504 -- mypy assumes that the exit stack can suppress exceptions


def _build_upstream_headers(scope: HTTPScope) -> list[Header]:
    """Return the headers to send upstream, including ``X-Forwarded-Proto``."""
    headers = [(name, value) for name, value in scope["headers"] if name not in _HOP_BY_HOP]
    if not find_header(scope, b"x-forwarded-proto"):
        headers.append((b"x-forwarded-proto", scope["scheme"].encode()))
    return headers


def _is_upgrade(scope: HTTPScope) -> bool:
    """Return whether the client requests a protocol upgrade that should be forwarded.

    Proxies often add ``Connection: upgrade`` to every request, and some clients always offer HTTP/2.
    """
    offer = find_header(scope, b"upgrade").strip().lower()
    return offer not in {b"", b"h2c"} and b"upgrade" in find_header(scope, b"connection").lower()


def _request_head(scope: HTTPScope, headers: list[Header]) -> bytes:
    target = raw_path(scope).encode("latin-1") + (b"?" + scope["query_string"] if scope["query_string"] else b"")
    lines = b"".join(b"%b: %b\r\n" % header for header in headers)
    return b"%b %b HTTP/1.1\r\n%b\r\n" % (scope["method"].encode(), target, lines)


# -- Ordinary requests --


class _RequestBody:
    """Streams a request body and detects when the client disconnects."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue(1)
        self.disconnected = asyncio.Event()
        self._reading = asyncio.create_task(self._read(), name="read request body")

    async def _read(self) -> None:
        is_complete = False
        while (message := await self._receive())["type"] == "http.request":
            if message["body"]:
                await self._chunks.put(message["body"])
            if not is_complete and not message.get("more_body", False):
                is_complete = True
                await self._chunks.put(None)
        self.disconnected.set()

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        while (chunk := await self._chunks.get()) is not None:
            yield chunk

    async def close(self) -> None:
        await _cancel(self._reading)


async def _send_request(port: socket.socket, scope: HTTPScope, headers: list[Header], body: _RequestBody) -> None:
    """Send the request upstream with its header bytes unchanged. aiohttp would re-encode them as UTF-8."""
    loop = asyncio.get_running_loop()
    headers = [*headers, (b"connection", b"close")]
    is_chunked = bool(find_header(scope, b"transfer-encoding"))
    if is_chunked:
        headers.append((b"transfer-encoding", b"chunked"))
    elif scope["method"] in _WITH_BODY and not find_header(scope, b"content-length"):
        headers.append((b"content-length", b"0"))
    with contextlib.suppress(OSError):  # the upstream may respond and close without reading the body
        await loop.sock_sendall(port, _request_head(scope, headers))
        async for chunk in body.iter_chunks():
            await loop.sock_sendall(port, b"%x\r\n%b\r\n" % (len(chunk), chunk) if is_chunked else chunk)
        if is_chunked:
            await loop.sock_sendall(port, b"0\r\n\r\n")


async def _receive_head(port: socket.socket, parser: ResponseParser, body: _RequestBody) -> None:
    """Wait for the upstream status line and headers. Raises ``Unavailable``."""

    async def read() -> None:
        while not parser.status:
            parser.feed(await asyncio.get_running_loop().sock_recv(port, CHUNK_BYTES))

    reading = asyncio.create_task(read(), name="read upstream response")
    disconnect = asyncio.create_task(body.disconnected.wait(), name="wait for client disconnect")
    try:
        await asyncio.wait({reading, disconnect}, return_when=asyncio.FIRST_COMPLETED)
        if not reading.done():
            raise Unavailable("the client disconnected")
        reading.result()
    except (ConnectionBroken, OSError) as error:
        raise Unavailable(
            f"the program in the sandbox did not return a valid HTTP response: {error}",
            hint="check the program's output",
        ) from error
    finally:
        await _cancel(reading, disconnect)


async def _cancel(*tasks: asyncio.Task[object]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class _UpstreamResponse(Response):
    """An upstream response, with the resources to release once it has been sent."""

    __slots__ = ("_stack",)
    is_upstream = True

    def __init__(self, status: int, headers: list[Header], stack: AsyncExitStack) -> None:
        super().__init__(status)
        self.headers = headers
        self._stack = stack


class _ForwardedResponse(_UpstreamResponse):
    __slots__ = ("_body", "_parser", "_port")

    def __init__(self, port: socket.socket, parser: ResponseParser, body: _RequestBody, stack: AsyncExitStack) -> None:
        headers = [(name.lower(), value) for name, value in parser.headers]
        unwanted = {*_HOP_BY_HOP, b"date"}  # this server adds its own Date
        super().__init__(parser.status, [header for header in headers if header[0] not in unwanted], stack)
        self._port = port
        self._parser = parser
        self._body = body

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        del receive  # Unused: self._body already reads the request.
        exchange = get_exchange(scope)
        async with self._stack:
            await send({"type": "http.response.start", "status": self.status, "headers": self.headers})
            sending = asyncio.create_task(self._send_body(send), name="forward upstream response")
            disconnect = asyncio.create_task(self._body.disconnected.wait(), name="wait for client disconnect")
            with exchange.waits.cancel_on_shutdown():
                await asyncio.wait({sending, disconnect}, return_when=asyncio.FIRST_COMPLETED)
            is_complete = sending.done() and sending.exception() is None
            await _cancel(sending, disconnect)
            if not is_complete and exchange.connection is not None:
                exchange.connection.abort()

    async def _send_body(self, send: Send) -> None:
        parser = self._parser
        while True:
            if parser.chunks:
                await send({"type": "http.response.body", "body": b"".join(parser.chunks), "more_body": True})
                parser.chunks.clear()
            if parser.is_complete:
                break
            parser.feed(await asyncio.get_running_loop().sock_recv(self._port, CHUNK_BYTES))
        await send({"type": "http.response.body", "body": b"", "more_body": False})


# -- WebSockets and other protocol upgrades --


class _UpgradeResponse(_UpstreamResponse):
    """Tunnels the connection between the client and the upstream server."""

    __slots__ = ("_head", "_port")

    def __init__(self, port: socket.socket, head: bytes, stack: AsyncExitStack) -> None:
        super().__init__(101, [], stack)
        self._port = port
        self._head = head

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        del receive, send
        exchange = get_exchange(scope)
        assert exchange.connection is not None
        async with self._stack:
            reader, writer = exchange.connection.detach()
            try:
                with exchange.waits.cancel_on_shutdown(), contextlib.suppress(OSError):
                    await self._tunnel(reader, writer)
            finally:
                writer.close()

    async def _tunnel(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(self._port, self._head)
        status_line, expected = b"", b"HTTP/1.1 101 "
        async with asyncio.timeout(_HEAD_SECONDS):
            while len(status_line) < len(expected) and (chunk := await loop.sock_recv(self._port, MAX_HEADER_BYTES)):
                status_line += chunk
        client = (TcpClient if status_line.startswith(expected) else _RefusedClient)(reader, writer)
        await client.write(status_line)
        await relay(client, self._port)


class _RefusedClient(TcpClient):
    """A client whose upgrade was declined.

    It receives the HTTP response, but its further data is dropped: a proxy could be sending another client's request.
    """

    async def read(self) -> bytes:
        await super().read()
        raise ConnectionResetError("the client disconnected or continued with HTTP")
