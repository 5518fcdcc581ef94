"""Bidirectional relaying between a client and a sandbox port."""

from __future__ import annotations

import abc
import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Protocol

from blixard.errors import ConfigError

CHUNK_BYTES = 256 * 1024


class ClientStream(Protocol):
    """The client side of a connection. Both methods raise ``OSError`` if the client has disconnected."""

    @abc.abstractmethod
    async def read(self) -> bytes:
        """Return the next bytes, or empty bytes at EOF."""

    @abc.abstractmethod
    async def write(self, data: bytes) -> None:
        """Send bytes, waiting for the buffer to drain. Empty ``data`` signals EOF."""


class TcpClient(ClientStream):
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        return await self._reader.read(CHUNK_BYTES)

    async def write(self, data: bytes) -> None:
        if self._writer.is_closing():  # uvloop would raise RuntimeError.
            raise ConnectionResetError("the connection is closed")
        if data:
            self._writer.write(data)
            await self._writer.drain()
        elif self._writer.can_write_eof():
            self._writer.write_eof()
        else:  # TLS does not support half-close
            self._writer.close()


async def listen(serve: Callable[[ClientStream], Awaitable[None]], port: int = 0) -> tuple[asyncio.Server, int]:
    """Listen on loopback and call ``serve`` for each connection. Return the server and its port.

    Port 0 selects a free port. Raise ``ConfigError`` if the port cannot be bound.
    """

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await serve(TcpClient(reader, writer))
        except OSError:
            return  # the client disconnected
        finally:
            writer.close()

    try:
        server = await asyncio.start_server(accept, "127.0.0.1", port)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on local port {port}: {error.strerror or error}", hint="choose another port"
        ) from error
    return server, server.sockets[0].getsockname()[1]


async def relay(client: ClientStream, port: socket.socket) -> None:
    """Relay bytes in both directions until both reach EOF or one side disconnects. ``port`` must be non-blocking."""
    tasks = {
        asyncio.create_task(_relay_inbound(client, port), name="to a port"),
        asyncio.create_task(_relay_outbound(client, port), name="from a port"),
    }
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        for task in tasks:
            task.cancel()
        for error in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(error, BaseException) and not isinstance(error, OSError | asyncio.CancelledError):
                raise error


async def _relay_inbound(client: ClientStream, port: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    while data := await client.read():
        await loop.sock_sendall(port, data)
    port.shutdown(socket.SHUT_WR)


async def _relay_outbound(client: ClientStream, port: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    while data := await loop.sock_recv(port, CHUNK_BYTES):
        await client.write(data)
    await client.write(b"")
