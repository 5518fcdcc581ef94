"""Opens a link by upgrading an HTTP connection."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import email.parser
import ssl
from collections.abc import Mapping
from email.message import Message
from http import HTTPStatus
from pathlib import Path
from socket import create_connection
from urllib.parse import SplitResult, unquote, urlsplit

import msgspec

from blixard.domain.network.address import is_loopback
from blixard.domain.rules.limits import KIB
from blixard.errors import ServerUnreachable
from blixard.protocol.transport.loopback import SOCKET_HEADER, find_own_socket
from blixard.protocol.transport.opening import DaemonExecutor, open_in_thread
from blixard.protocol.transport.problems import Problem, error_from_problem
from blixard.protocol.transport.proxies import find_proxy
from blixard.protocol.transport.tcp_options import configure_tcp
from blixard.protocol.transport.token_file import read_token_file
from blixard.protocol.workers import LINK_PROTOCOL
from blixard.sandboxes.fleet.link import Link
from blixard.system.unix_sockets import socket_address

DIAL_SECONDS = 5.0
MAX_ERROR_BYTES = 16 * KIB


class Dialer(msgspec.Struct, frozen=True, kw_only=True):
    """How to reach a server. With ``socket``, a URL supplies only the host name and the path."""

    headers: Mapping[str, str]
    token_file: Path | None = None
    """Read for each connection, because the token may have been rotated."""
    tls: ssl.SSLContext | None = None
    socket: Path | None = None
    use_proxies: bool = False

    async def dial(self, url: str) -> Link:
        """Return a link, which the caller must run. Raise the server's error or ``ServerUnreachable``."""
        parts = urlsplit(url)
        try:
            async with asyncio.timeout(DIAL_SECONDS):
                with contextlib.ExitStack() as undo:
                    return await self._upgrade(parts, undo)
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            reason = str(error) or "timed out"
            raise ServerUnreachable(f"cannot open a link to {self.socket or _host(parts)}: {reason}") from error

    async def _upgrade(self, url: SplitResult, undo: contextlib.ExitStack) -> Link:
        reader, writer = await self._connect(url, undo)
        headers = {"Host": _host(url), "Connection": "Upgrade", "Upgrade": LINK_PROTOCOL, **self.headers}
        if self.token_file is not None:
            headers["Authorization"] = f"Bearer {read_token_file(self.token_file)}"
        status, response = await _request(reader, writer, f"GET {url.path}", headers | _login(url, "Authorization"))
        if status == HTTPStatus.SWITCHING_PROTOCOLS:
            undo.pop_all()
            return Link(reader, writer, has_dialed=True)
        is_tokenless = self.socket is None and "Authorization" not in headers and is_loopback(url.hostname or "")
        if is_tokenless and (own := find_own_socket(response.get(SOCKET_HEADER, ""))):
            return await msgspec.structs.replace(self, socket=own).dial(url.geturl())
        body = await reader.readexactly(min(int(response.get("Content-Length", "0")), MAX_ERROR_BYTES))
        with contextlib.suppress(msgspec.DecodeError):
            raise error_from_problem(msgspec.json.decode(body, type=Problem))
        raise ConnectionError(f"HTTP status {status}")

    async def _connect(
        self, url: SplitResult, undo: contextlib.ExitStack
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self.socket is not None:
            with socket_address(self.socket) as path:
                reader, writer = await asyncio.open_unix_connection(path)
            undo.callback(writer.transport.abort)
            return reader, writer
        proxy = find_proxy(url.scheme, url.netloc) if self.use_proxies else None
        first = url if proxy is None else urlsplit(proxy)
        tls = self._tls(first)
        address = (first.hostname, _port(first))
        connected = await open_in_thread(
            lambda: configure_tcp(create_connection(address, DIAL_SECONDS)), DaemonExecutor()
        )
        name = first.hostname if tls else None
        reader, writer = await asyncio.open_connection(sock=connected, ssl=tls, server_hostname=name)
        undo.callback(writer.transport.abort)
        if proxy is not None:
            target = _host(url) if url.port else f"{_host(url)}:{_port(url)}"
            headers = {"Host": target} | _login(first, "Proxy-Authorization")
            if (status := (await _request(reader, writer, f"CONNECT {target}", headers))[0]) != HTTPStatus.OK:
                raise ConnectionError(f"the proxy responded with {status}")
            if (tls := self._tls(url)) is not None:
                await writer.start_tls(tls, server_hostname=url.hostname)
        return reader, writer

    def _tls(self, url: SplitResult) -> ssl.SSLContext | None:
        return (self.tls or ssl.create_default_context()) if url.scheme == "https" else None


async def _request(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, line: str, headers: Mapping[str, str]
) -> tuple[int, Message]:
    writer.write("\r\n".join([f"{line} HTTP/1.1", *map(": ".join, headers.items()), "", ""]).encode())
    status, _, head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").partition("\r\n")
    return int(status.partition(" ")[2][:3]), email.parser.HeaderParser().parsestr(head)


def _host(url: SplitResult) -> str:
    return url.netloc.rpartition("@")[2]


def _port(url: SplitResult) -> int:
    return url.port or (443 if url.scheme == "https" else 80)


def _login(url: SplitResult, header: str) -> dict[str, str]:
    credentials = unquote(url.netloc.rpartition("@")[0]).encode()
    return {header: f"Basic {base64.b64encode(credentials).decode()}"} if credentials else {}
