"""The RPC protocol between clients and the sandbox host. Each Unix socket connection carries one call at a time."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast

import msgspec

from blixard.errors import Unavailable
from blixard.execution.backends.packets import short_path
from blixard.protocol.transport.connections import ConnectionBroken
from blixard.protocol.transport.plain_http import DirectConnection
from blixard.protocol.transport.problems import Problem, error_from_problem
from blixard.sandboxes.messages import decode_length, encode_frame, take_messages
from blixard.upgrade_guard import get_restart_hint

LOCK, SOCKET, LOG = "host.lock", "host.sock", "host.log"
"""Names of the host's files in the sandboxes directory."""
READY, ALREADY_RUNNING = b"ready\n", b"taken\n"
"""The first line that a new host prints: it is listening, or another host is. Any other line is a ``Problem``."""
GOODBYE = b"bye"
"""Sent on a clean disconnect. If it is missing, the client was killed."""
CALL_SECONDS = 600.0
"""Timeout for a call, chosen to be longer than any call takes."""
MAX_REPLY_BYTES = 64 * 1024
"""Receive buffer size for a reply that carries a file descriptor."""
MAX_IDLE = 16
"""Maximum number of idle connections to keep for reuse."""


FORGET_ALL = "forget_sandboxes"
"""Internal call that deletes a worker's copies of the sandboxes of a namespace."""
DRAIN = "drain_sandboxes"
"""Internal call that makes the local worker turn its sandboxes into checkpoints."""
EVICT = "evict_sandbox"
"""Internal call that asks a worker to pause one idle sandbox of a namespace."""


class Attach(msgspec.Struct, frozen=True, tag="stay", array_like=True):
    """Ties the client ``owner`` to this connection. When it closes, the client's temporary sandboxes are deleted."""

    owner: str
    is_server: bool = False
    has_rows: bool = False
    """False for a client of release 0.3.0, which would bypass the store."""


class HostCall(msgspec.Struct, frozen=True, tag="ask", array_like=True):
    """A call to the named route. ``body`` and ``query`` are MessagePack.

    If ``owner`` is set, temporary sandboxes are deleted when that client exits. ``may_wake`` means that the caller is
    allowed to run programs, so the call may resume a paused sandbox.
    """

    route: str
    namespace: str
    parameters: dict[str, str]
    body: bytes
    query: bytes
    owner: str
    may_wake: bool = True


class PortCall(msgspec.Struct, frozen=True, tag="port", array_like=True):
    """A request for a connection to a port of a running sandbox.

    The socket is passed with the reply, and counts as in use while this call's connection stays open.
    """

    namespace: str
    sandbox: str
    port: int
    owner: str


class HostReply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a call: either a MessagePack ``reply`` or a ``problem``."""

    reply: bytes = b"\xc0"
    problem: Problem | None = None


decode_request = msgspec.msgpack.Decoder(Attach | HostCall | PortCall).decode
decode_reply = msgspec.msgpack.Decoder(HostReply).decode


async def receive(reader: asyncio.StreamReader) -> bytes:
    """Read one message. Raise ``IncompleteReadError`` at EOF."""
    return await reader.readexactly(decode_length(await reader.readexactly(4)))


async def send(writer: asyncio.StreamWriter, message: msgspec.Struct) -> None:
    writer.write(encode_frame(message))
    await writer.drain()


def send_with_socket(writer: asyncio.StreamWriter, connected: socket.socket) -> None:
    """Send an empty reply that passes the socket's file descriptor. The writer's buffer must be empty."""
    with socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())) as duplicate:
        socket.send_fds(duplicate, [encode_frame(HostReply())], [connected.fileno()])


@contextlib.asynccontextmanager
async def request_port(directory: Path, request: PortCall) -> AsyncIterator[socket.socket]:
    """Yield a connection to a sandbox port. Raise the host's error, or ``Unavailable`` if the host has exited."""
    try:
        host = connect(directory)
    except OSError as error:
        raise _host_exited_error() from error
    with host:
        host.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_sendall(host, encode_frame(request))
            connected = await _receive_socket(host)
        except OSError as error:
            raise _host_exited_error() from error
        with connected:
            connected.setblocking(False)
            yield connected


async def _receive_socket(host: socket.socket) -> socket.socket:
    received, fds = bytearray(), list[int]()
    try:
        while (reply := next(take_messages(received), None)) is None:
            await _await_data(host)
            data, new_fds, _, _ = socket.recv_fds(host, MAX_REPLY_BYTES, 1)
            if not data:
                raise ConnectionResetError("the sandbox host exited without replying")
            received += data
            fds += new_fds
        problem = decode_reply(reply).problem
        if problem is not None:
            raise error_from_problem(problem)
        return socket.socket(fileno=fds.pop())
    finally:
        for fd in fds:
            os.close(fd)


async def _await_data(host: socket.socket) -> None:
    """Wait until the socket is readable. The event loop's receive methods would drop the ancillary data."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(host, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(host)


def connect(directory: Path) -> socket.socket:
    """Connect to the host. Raise ``OSError`` if it is not running."""
    connected = socket.socket(socket.AF_UNIX)
    try:
        with short_path(directory / SOCKET) as path:
            connected.connect(path)
    except BaseException:
        connected.close()
        raise
    return connected


class _CallConnection(asyncio.Protocol):
    """A non-blocking connection, for an event loop that also runs other tasks. Carries one call at a time."""

    def __init__(self) -> None:
        self._received = bytearray()
        self._reply: asyncio.Future[bytes] | None = None
        self._transport: asyncio.Transport | None = None
        self.is_closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop transports are only duck-typed

    def data_received(self, data: bytes) -> None:
        self._received += data
        for message in take_messages(self._received):
            if self._reply is not None and not self._reply.done():
                self._reply.set_result(message)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(exc or ConnectionResetError("the sandbox host exited without replying"))

    async def exchange(self, message: bytes) -> bytes:
        assert self._transport is not None
        self._reply = asyncio.get_running_loop().create_future()
        self._transport.write(message)
        return await self._reply

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class _BlockingCallConnection:
    """A blocking connection, which is faster, for an event loop that runs nothing else."""

    def __init__(self, connected: socket.socket) -> None:
        self._connection = DirectConnection(connected)
        self._connection.set_timeout(CALL_SECONDS)

    @property
    def is_closed(self) -> bool:
        return self._connection.close_if_stale()

    async def exchange(self, message: bytes) -> bytes:
        await self._connection.send(message)
        received = bytearray()
        while (reply := next(take_messages(received), None)) is None:
            if not (chunk := await self._connection.receive()):
                raise ConnectionResetError("the sandbox host exited without replying")
            received += chunk
        return reply

    def close(self) -> None:
        self._connection.close()


def _host_exited_error() -> Unavailable:
    return Unavailable("the sandbox host process exited; sandbox files are kept", hint=get_restart_hint("try again"))


def was_unread(error: BaseException) -> bool:
    """Return whether a call failed before the host had read it, so that it is safe to send again.

    The kernel resets a Unix socket only if its peer closes with unread data. Otherwise, the reader sees EOF.
    """
    if isinstance(error, OSError):
        return error.errno in (errno.ECONNRESET, errno.EPIPE, errno.ECONNREFUSED, errno.ENOENT)
    return error.__cause__ is not None and was_unread(error.__cause__)


class HostCallPool:
    """A pool of connections to the host for one event loop. Set ``blocks`` if the loop runs nothing else."""

    def __init__(self, directory: Path, *, blocks: bool) -> None:
        self._directory = directory
        self._blocks = blocks
        self._idle: list[_CallConnection | _BlockingCallConnection] = []

    async def call(self, call: HostCall) -> bytes:
        """Send a call and return its MessagePack reply.

        Raise the route's error, or ``Unavailable`` if the host has exited.
        """
        try:
            reply = decode_reply(await self._exchange(encode_frame(call)))
        except (OSError, ConnectionBroken) as error:
            raise _host_exited_error() from error
        if reply.problem is not None:
            raise error_from_problem(reply.problem)
        return reply.reply

    async def _exchange(self, message: bytes) -> bytes:
        connection = await self._connect()
        try:
            reply = await connection.exchange(message)
        except BaseException:
            connection.close()
            raise
        if len(self._idle) < MAX_IDLE:
            self._idle.append(connection)
        else:
            connection.close()
        return reply

    async def _connect(self) -> _CallConnection | _BlockingCallConnection:
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_closed:
                return connection
            connection.close()
        connected = connect(self._directory)
        if self._blocks:
            return _BlockingCallConnection(connected)
        connected.setblocking(False)
        return (await asyncio.get_running_loop().create_unix_connection(_CallConnection, sock=connected))[1]

    def close(self) -> None:
        """Close the idle connections. Idempotent."""
        while self._idle:
            self._idle.pop().close()
