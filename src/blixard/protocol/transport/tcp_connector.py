"""aiohttp's pool of TCP connections, with Blixard's socket options. This module is slow to import."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import weakref
from contextvars import ContextVar
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from blixard.protocol.transport.resolver import DaemonResolver
from blixard.protocol.transport.tcp_options import ACK_SECONDS, configure_tcp, set_ack_timeout

ADDRESS_CACHE_SECONDS = 1
"""Short, so that a retry finds a server that has moved to another address."""
MAX_CLOSE_ITERATIONS = 10
"""asyncio closes a socket within a few iterations of its loop after the socket is shut down."""
REQUEST_ACK_SECONDS: ContextVar[int] = ContextVar("blixard ack seconds", default=ACK_SECONDS)
"""The user timeout for the current request. aiohttp passes no custom arguments from a request to its connector."""


class TcpConnector(aiohttp.TCPConnector):
    def __init__(self, *, limit: int, idle_seconds: float, verify: ssl.SSLContext | bool) -> None:
        sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()

        def create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
            created = configure_tcp(socket.socket(*address[:3]))
            sockets.add(created)
            return created

        self._sockets = sockets
        super().__init__(
            limit=limit,
            keepalive_timeout=idle_seconds,
            ssl=verify,
            resolver=DaemonResolver(),
            ttl_dns_cache=ADDRESS_CACHE_SECONDS,
            socket_factory=create_socket,
        )

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:  # aiohttp's arguments are passed through.
        """Return a new or an idle connection, with the user timeout of the current request."""
        connection = await super().connect(*args, **kwargs)
        if connection.transport is not None and (connected := connection.transport.get_extra_info("socket")):
            set_ack_timeout(connected, REQUEST_ACK_SECONDS.get())
        return connection

    async def close(self, **kwargs: bool) -> None:
        """Close all connections, including those of cancelled requests.

        aiohttp forgets those, although their TLS shutdown waits for a silent server and can outlast the event loop.
        """
        await super().close(**kwargs)
        for remaining in self._sockets:
            with contextlib.suppress(OSError):
                remaining.shutdown(socket.SHUT_RDWR)
        for _ in range(MAX_CLOSE_ITERATIONS):
            if all(remaining.fileno() == -1 for remaining in self._sockets):
                return
            await asyncio.sleep(0)
