"""A proxy that lets a job use a credential without seeing it.

The job calls ``http://NAME.key/``, and the worker forwards the request to that key's host, adding the key in a header.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.network.host import KEY_SUFFIX, Host, IpAddress, parse_host
from blixard.domain.rules.limits import MAX_HEADER_BYTES

if TYPE_CHECKING:
    from aiohttp import ClientHandlerType, ClientRequest, ClientResponse, ClientSession, ClientWebSocketResponse, web
    from aiohttp.abc import ResolveResult
    from yarl import URL

    from blixard.domain.lease import GrantedKey

CHUNK_BYTES = 64 * 1024
CONNECT_SECONDS = 15.0
CLOSE_SECONDS = 2.0
MAX_WEBSOCKET_MESSAGE_BYTES = 4 * 1024 * 1024
HOP_BY_HOP = frozenset(
    (
        "connection",
        "expect",
        "host",
        "keep-alive",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    )
)
"""Headers that are not forwarded, in lower case."""
ECHO_METHODS = frozenset(("TRACE", "TRACK"))
"""Methods whose response echoes the request's headers, including the key."""
METHOD_OVERRIDES = ("x-http-method-override", "x-http-method", "x-method-override")
URL_HEADERS = frozenset(("location", "content-location", "link"))
Headers = list[tuple[str, str]]
FindAddresses = Callable[[Host], Awaitable[list[IpAddress]]]


class _UpgradeDeclined(Exception):
    """Raised if the host responds to a WebSocket handshake with an ordinary response."""

    def __init__(self, response: ClientResponse) -> None:
        self.response = response


class KeyGateway:
    """Serves one job's proxied connections.

    ``find`` returns the addresses of a host that the job may reach. ``warn`` receives a message for each failure.
    """

    def __init__(self, keys: Mapping[str, GrantedKey], find: FindAddresses, warn: Callable[[str], None]) -> None:
        self._keys = keys
        self._find = find
        self._warn = warn
        self._servers: dict[str, web.Server] = {}
        self._session: ClientSession | None = None

    async def connect(self, name: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return a new connection to the gateway for a key. Raises ``OSError`` if the job has no such key."""
        from aiohttp import web  # Imported lazily: jobs without keys do not need it.

        if name not in self._keys:
            raise PermissionError(f"the job was not granted the key {name}")
        if name not in self._servers:
            self._servers[name] = web.Server(
                functools.partial(self._serve, name),
                handler_cancellation=True,  # cancel the upstream request when the job disconnects
                auto_decompress=False,
                max_line_size=MAX_HEADER_BYTES,
                max_field_size=MAX_HEADER_BYTES,
                access_log=None,
            )
        near, far = socket.socketpair()
        await asyncio.get_running_loop().connect_accepted_socket(self._servers[name], far)
        return await asyncio.open_connection(sock=near)

    async def close(self) -> None:
        for server in self._servers.values():
            for connection in server.connections:  # ``shutdown`` alone would wait for an unresponsive host
                if connection.transport is not None:
                    connection.transport.abort()
            await server.shutdown()
        if self._session is not None:
            await self._session.close()

    async def _serve(self, name: str, request: web.BaseRequest) -> web.StreamResponse:
        from aiohttp import ClientError, web
        from yarl import URL

        key = self._keys[name]
        host = parse_host(key.use.host)
        header, value = key.use.fill(key.secret)
        if not request.path.startswith("/") or request.url.raw_user is not None:
            # A pathless request could override the host.
            return web.Response(status=400, text="the request has no path\n")
        if method := _find_echo_method(request):
            return web.Response(status=405, text=f"{method} is not forwarded: the response would reveal the key\n")
        path = request.rel_url
        target = URL.build(
            scheme="https",
            host=host.name,
            port=host.port,
            path=path.raw_path,
            query_string=path.raw_query_string,
            encoded=True,
        )
        headers = [each for each in _end_to_end_headers(request.headers) if each[0].lower() != header.lower()]
        headers.append((header, value))
        try:
            if host.is_address:  # aiohttp skips the resolver for IP addresses
                await self._find(msgspec.structs.replace(host, is_address=False))
            if request.headers.get("Upgrade", "").lower() == "websocket" and _accepts_websocket(request):
                try:
                    return await self._relay_websocket(request, target, headers)
                except _UpgradeDeclined as declined:
                    response = declined.response
            else:
                response = await self._send(request, target, headers)
            async with response:
                return await _relay_response(request, response, host, name)
        except (ClientError, OSError) as error:  # includes TimeoutError
            if request.writer.output_size:
                raise  # Truncate the response, as the upstream host did.
            message = f"{key.use.host} cannot be reached: {str(error) or 'timed out'}"
            if os.environ.get("HTTPS_PROXY") or os.environ.get("https_proxy"):
                message += " (calls with a key connect directly and do not use HTTPS_PROXY)"
            self._warn(message)
            return web.Response(status=502, text=f"{message}\n")

    async def _send(self, request: web.BaseRequest, target: URL, headers: Headers) -> ClientResponse:
        if request.headers.get("Expect", "").lower() == "100-continue" and request.version >= (1, 1):
            # Respond here, because aiohttp would wait forever for a host that sends no interim response.
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0  # the final response has not started yet
        body = request.content if request.can_read_body else None
        return await self._get_client_session().request(
            request.method, target, headers=headers, data=body, allow_redirects=False
        )

    async def _relay_websocket(self, request: web.BaseRequest, target: URL, headers: Headers) -> web.StreamResponse:
        from aiohttp import ClientWSTimeout, web

        async with self._get_client_session().ws_connect(
            target,
            headers=[each for each in headers if not each[0].lower().startswith("sec-websocket-")],
            protocols=_split_header_values(request.headers, "sec-websocket-protocol"),
            max_msg_size=MAX_WEBSOCKET_MESSAGE_BYTES,
            timeout=ClientWSTimeout(ws_close=CLOSE_SECONDS),
        ) as upstream:
            job = web.WebSocketResponse(
                protocols=[upstream.protocol] if upstream.protocol else [],
                compress=False,
                max_msg_size=MAX_WEBSOCKET_MESSAGE_BYTES,
            )
            await job.prepare(request)
            await asyncio.gather(_copy_messages(job, upstream), _copy_messages(upstream, job))
        return job

    def _get_client_session(self) -> ClientSession:
        from aiohttp import ClientSession, ClientTimeout, DummyCookieJar, TCPConnector
        from aiohttp.abc import AbstractResolver

        find = self._find

        class AllowlistResolver(AbstractResolver):
            async def resolve(
                self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
            ) -> list[ResolveResult]:
                del family
                found = await find(Host(host, port, is_address=False))
                return [
                    {
                        "hostname": host,
                        "host": str(address),
                        "port": port,
                        "family": socket.AF_INET if address.version == 4 else socket.AF_INET6,
                        "proto": 0,
                        "flags": socket.AI_NUMERICHOST,
                    }
                    for address in found
                ]

            async def close(self) -> None:
                """Do nothing, because this resolver holds no resources."""

        if self._session is None:
            self._session = ClientSession(
                connector=TCPConnector(resolver=AllowlistResolver(), ssl=ssl.create_default_context()),
                cookie_jar=DummyCookieJar(),
                auto_decompress=False,
                timeout=ClientTimeout(total=None, sock_connect=CONNECT_SECONDS),
                skip_auto_headers=("User-Agent", "Accept-Encoding", "Accept", "Content-Type"),
                max_line_size=MAX_HEADER_BYTES,
                max_field_size=MAX_HEADER_BYTES,
                middlewares=(_require_upgrade,),
            )
        return self._session


def _split_header_values(headers: Mapping[str, str], name: str) -> list[str]:
    """Return the comma-separated values of all headers with this lower-case name."""
    values = ",".join(value for header, value in headers.items() if header.lower() == name)
    return [token.strip() for token in values.split(",") if token.strip()]


def _end_to_end_headers(headers: Mapping[str, str]) -> Headers:
    dropped = HOP_BY_HOP | {token.lower() for token in _split_header_values(headers, "connection")}
    return [(name, value) for name, value in headers.items() if name.lower() not in dropped]


def _find_echo_method(request: web.BaseRequest) -> str | None:
    """Return the ``ECHO_METHODS`` method that a request uses, directly or through a method override, or None."""
    overrides = [token for name in METHOD_OVERRIDES for token in _split_header_values(request.headers, name)]
    methods = (request.method, *overrides, *request.query.getall("_method", ()))
    return next((method.upper() for method in methods if method.upper() in ECHO_METHODS), None)


def _accepts_websocket(request: web.BaseRequest) -> bool:
    from aiohttp import web

    protocols = _split_header_values(request.headers, "sec-websocket-protocol")
    return request.method == "GET" and web.WebSocketResponse(protocols=protocols).can_prepare(request).ok


async def _require_upgrade(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
    """Stop ``ws_connect`` from following a redirect, which would send the key to another host."""
    response = await send(request)
    if "Upgrade" in request.headers and response.status != 101:
        raise _UpgradeDeclined(response)
    return response


async def _relay_response(
    request: web.BaseRequest, response: ClientResponse, host: Host, key_name: str
) -> web.StreamResponse:
    """Stream the host's response to the job, rewriting redirects and links to point to the gateway."""
    from aiohttp import web

    port = f"(?::{host.port})" + ("?" if host.port == 443 else "")
    origin = re.compile(rf"(?:^|(?<=<))(?:https:)?//{re.escape(host.name)}{port}(?=[/?#>]|$)", re.IGNORECASE)
    relayed = web.StreamResponse(status=response.status, reason=response.reason)
    for name, value in _end_to_end_headers(response.headers):
        has_urls = name.lower() in URL_HEADERS
        relayed.headers.add(name, origin.sub(f"http://{key_name}{KEY_SUFFIX}", value) if has_urls else value)
    await relayed.prepare(request)
    async for chunk in response.content.iter_chunked(CHUNK_BYTES):
        await relayed.write(chunk)
    await relayed.write_eof()
    return relayed


async def _copy_messages(
    source: web.WebSocketResponse | ClientWebSocketResponse, sink: web.WebSocketResponse | ClientWebSocketResponse
) -> None:
    """Copy WebSocket messages until ``source`` closes, then close ``sink`` with the same code and reason."""
    from aiohttp import WSCloseCode, WSMsgType

    with contextlib.suppress(ConnectionError):  # the other direction reports that ``sink`` is closed
        while (message := await source.receive()).type in {WSMsgType.TEXT, WSMsgType.BINARY}:
            await (sink.send_str(message.data) if message.type is WSMsgType.TEXT else sink.send_bytes(message.data))
        if message.type is WSMsgType.CLOSE:
            await sink.close(code=message.data or WSCloseCode.OK, message=(message.extra or "").encode())
        else:
            await sink.close(code=getattr(message.data, "code", WSCloseCode.GOING_AWAY))
