"""A link: one connection that carries many streams, using the frames and windows of the guest protocol.

Either side opens a stream with ``OPEN``. ``END`` is EOF in one direction, ``CLOSED`` releases the stream, and ``EVENT``
is a heartbeat. Each stream has its own window, so a stalled one does not delay the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine

import msgspec

from blixard.domain.rules.limits import KIB, MIB
from blixard.errors import BlixardError
from blixard.execution.guest.protocol import (
    MAX_CHANNEL,
    PACKET_HEAD,
    WINDOW_BYTES,
    FrameKind,
    FrameReader,
    Malformed,
    encode_frame,
)
from blixard.execution.vm.window import Window
from blixard.protocol.transport.port_streams import ClientStream, relay
from blixard.protocol.transport.problems import problem_from_error
from blixard.sandboxes.host_calls import HostCall, HostReply, PortCall, unwrap_reply

FRAME_BYTES = 64 * KIB
MAX_MESSAGE_BYTES = 32 * MIB
MAX_BACKLOG_BYTES = 128 * MIB
"""How much a node buffers for a link to which it forwards frames."""
MAX_STREAMS = 8192
HEARTBEAT_SECONDS = 2.0
MAX_SILENT_HEARTBEATS = 5
FLUSH_SECONDS = 2.0
"""How long a port connection may still deliver data after its user has closed it."""
logger = logging.getLogger(__name__)


class UnreadError(ConnectionResetError):
    """The peer exited before it had read the stream's last message, so sending it again is safe."""


class Stream(ClientStream):
    """One bidirectional stream. Its methods raise ``ConnectionResetError`` if it is closed before EOF."""

    def __init__(self, link: Link, number: int) -> None:
        self._link = link
        self._number = number
        self._received = bytearray()
        self._window = Window(functools.partial(link.send, FrameKind.WINDOW, number))
        self._changed = asyncio.Event()
        self._at_eof = self._was_eof_read = self._is_closed = False

    def handle(self, kind: int, body: bytes) -> None:
        if kind == FrameKind.DATA:
            self._window.receive(len(body))
            self._received += body
        elif kind == FrameKind.WINDOW:
            self._window.update(body)
        elif kind == FrameKind.END:
            self._at_eof = True
        else:
            self._is_closed = True
        self._changed.set()

    async def _wait(self, is_ready: Callable[[], object]) -> None:
        while not is_ready():
            self._changed.clear()
            await self._changed.wait()

    async def read(self, size: int = WINDOW_BYTES) -> bytes:
        if not self._received:
            await self._wait(lambda: self._received or self._at_eof or self._is_closed)
        if not self._received:
            if not self._at_eof:
                kind = UnreadError if self._link.unread_stream == self._number else ConnectionResetError
                raise kind("the link was closed")
            self._was_eof_read = True
            self._changed.set()
        data = bytes(self._received[:size])
        del self._received[:size]
        self._window.acknowledge(len(data))
        return data

    async def write(self, data: bytes) -> None:
        """Send data. It is dropped if the stream is closed; ``read`` reports that after the data already received."""
        if not data:
            self._link.send(FrameKind.END, self._number)
        at = 0
        while at < len(data):
            await self._link.drain()
            await self._wait(lambda: self._window.credit or self._is_closed)
            if self._is_closed:
                return await asyncio.sleep(0)
            piece = data[at : at + self._window.take(min(len(data) - at, FRAME_BYTES))]
            at += len(piece)
            self._link.send(FrameKind.DATA, self._number, piece)
        return None

    async def send(self, message: object) -> None:
        encoded = msgspec.msgpack.encode(message)
        await self.write(PACKET_HEAD.pack(len(encoded)) + encoded)

    async def receive(self) -> bytes:
        (size,) = PACKET_HEAD.unpack(await self._read_exactly(PACKET_HEAD.size))
        if size > MAX_MESSAGE_BYTES:
            raise ConnectionResetError(f"message too large: {size} bytes")
        return await self._read_exactly(size)

    async def _read_exactly(self, size: int) -> bytes:
        pieces = []
        while size:
            if not (piece := await self.read(size)):
                raise ConnectionResetError("the stream ended within a message")
            pieces.append(piece)
            size -= len(piece)
        return b"".join(pieces)

    async def receive_reply(self) -> bytes:
        """Return the content of a ``HostReply``, or raise its error."""
        return unwrap_reply(await self.receive())

    async def relay(self, port: socket.socket) -> None:
        """Relay between this stream and a socket until either is closed."""
        await race(relay(self, port), self._wait_finished())

    async def _wait_finished(self) -> None:
        await self._wait(lambda: self._is_closed and (self._was_eof_read or not (self._at_eof or self._received)))

    def close(self) -> None:
        if self._link.streams.pop(self._number, None) is not None and not self._is_closed:
            self._link.send(FrameKind.CLOSED, self._number)
        self.handle(FrameKind.CLOSED, b"")


class _Splice(msgspec.Struct, frozen=True):
    """Passes a stream's frames on to another link. Its window then applies from end to end."""

    source: Link
    number: int
    target: Link
    target_number: int

    def handle(self, kind: int, body: bytes) -> None:
        if kind not in (FrameKind.DATA, FrameKind.WINDOW, FrameKind.END):
            kind = FrameKind.CLOSED
            self.source.streams.pop(self.number, None)
            self.target.streams.pop(self.target_number, None)
        self.target.send(kind, self.target_number, body)
        if kind != FrameKind.CLOSED:
            self.target.check_backlog()


class Tasks:
    """Background tasks whose failures are logged."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="serve sandboxes")
        self._tasks.add(task)
        task.add_done_callback(self._finish)
        return task

    def _finish(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("a sandbox task failed", exc_info=error)

    async def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


class Link:
    """One end of a link. The side that dialed numbers its streams with odd numbers.

    A link with ``is_local`` is a Unix socket to the peer itself. It has no heartbeats, because the kernel reports the
    peer's exit, and because a stopped client must keep its calls.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, has_dialed: bool, is_local: bool = False
    ) -> None:
        self.streams: dict[int, Stream | _Splice] = {}
        self.closed = asyncio.Event()
        self.unread_stream: int | None = None
        self._last_sender: int | None = None
        self._is_local = is_local
        self._reader = reader
        self._writer = writer
        self._numbers = itertools.count(1 if has_dialed else 2, 2)
        self._unsent: list[bytes] = []
        self._silent_heartbeats = 0
        self._tasks = Tasks()

    @property
    def is_broken(self) -> bool:
        """Whether the connection has ended, even if ``run`` has not noticed yet."""
        return self._writer.is_closing() or self._reader.at_eof()

    def open(self) -> Stream:
        """Open a stream, which the caller must close."""
        return self._add_stream(self.open_channel())

    def open_channel(self) -> int:
        if self.closed.is_set():
            raise ConnectionResetError("the link was closed")
        number = next(self._numbers) & MAX_CHANNEL
        self.send(FrameKind.OPEN, number)
        return number

    def _add_stream(self, number: int) -> Stream:
        stream = self.streams[number] = Stream(self, number)
        return stream

    async def call(self, call: HostCall) -> bytes:
        with contextlib.closing(self.open()) as stream:
            await stream.send(call)
            self._flush()
            return await stream.receive_reply()

    async def connect_port(self, call: PortCall, stack: contextlib.AsyncExitStack) -> socket.socket:
        """Return a socket that is relayed to a sandbox's port until ``stack`` is closed."""
        with contextlib.ExitStack() as undo:
            stream = undo.enter_context(contextlib.closing(self.open()))
            await stream.send(call)
            await stream.receive_reply()
            near, far = socket.socketpair()
            near.setblocking(False)
            undo.enter_context(far).setblocking(False)
            relaying, ends = self._tasks.start(stream.relay(far)), undo.pop_all()
        relaying.add_done_callback(lambda _: ends.close())
        stack.callback(lambda: asyncio.get_running_loop().call_later(FLUSH_SECONDS, relaying.cancel))
        return stack.enter_context(near)

    def send(self, kind: int, number: int, body: bytes = b"") -> None:
        if not self._unsent:  # One write for all frames of a call wakes the peer only once.
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(encode_frame(kind, number, body))
        self._last_sender = number if kind == FrameKind.DATA else None

    def _flush(self) -> None:
        if self._unsent and not self._writer.is_closing():
            self._writer.write(b"".join(self._unsent))
        self._unsent.clear()

    def check_backlog(self) -> None:
        if not self._writer.is_closing() and self._writer.transport.get_write_buffer_size() > MAX_BACKLOG_BYTES:
            self.close()

    async def drain(self) -> None:
        with contextlib.suppress(OSError):  # ``run`` notices it too, and closes the streams.
            await self._writer.drain()

    def close(self) -> None:
        self.closed.set()
        self._writer.transport.abort()
        for stream in list(self.streams.values()):
            stream.handle(FrameKind.CLOSED, b"")

    async def run(self, serve: Callable[[Stream], Awaitable[None]] | Link | None, tasks: Tasks) -> None:
        """Serve the peer's streams, or forward them to another link, until this one breaks.

        They run in ``tasks``, so a call outlives its link.
        """
        self._tasks = tasks
        try:
            reading = self._read(serve, tasks)
            await (reading if self._is_local else race(reading, self._send_heartbeats()))
        except Malformed as error:
            logger.warning("closing a link after an invalid frame: %s", error)
        except OSError as error:
            if not self._is_local:
                logger.info("lost a link: %s", error)
            elif isinstance(error, ConnectionError):  # A peer that has read everything causes EOF instead.
                self.unread_stream = self._last_sender
        finally:
            self.close()

    async def _read(self, serve: Callable[[Stream], Awaitable[None]] | Link | None, tasks: Tasks) -> None:
        frames = FrameReader(FRAME_BYTES)
        while data := await self._reader.read(WINDOW_BYTES):
            self._silent_heartbeats = 0
            for kind, number, body in frames.feed(data):
                if kind == FrameKind.EVENT:
                    continue
                if (stream := self.streams.get(number)) is not None:
                    stream.handle(kind, body)
                elif kind == FrameKind.OPEN and serve is not None and len(self.streams) < MAX_STREAMS:
                    if isinstance(serve, Link):
                        other = serve.open_channel()
                        self.streams[number] = _Splice(self, number, serve, other)
                        serve.streams[other] = _Splice(serve, other, self, number)
                    else:
                        tasks.start(_serve(serve, self._add_stream(number)))
                elif kind == FrameKind.OPEN:
                    self.send(FrameKind.CLOSED, number)

    async def _send_heartbeats(self) -> None:
        # Counting instead of measuring keeps the link open when it is this process that stalls.
        while self._silent_heartbeats < MAX_SILENT_HEARTBEATS:
            self._silent_heartbeats += 1
            self.send(FrameKind.EVENT, 0)
            await asyncio.sleep(HEARTBEAT_SECONDS)


async def _serve(serve: Callable[[Stream], Awaitable[None]], stream: Stream) -> None:
    try:
        with contextlib.suppress(ConnectionResetError):
            await serve(stream)
    except Exception as error:  # Catch everything, so that the caller gets a reply.
        if not isinstance(error, BlixardError):
            logger.exception("a call over a link failed")
        await stream.send(HostReply(problem=problem_from_error(error)))
    finally:
        stream.close()


async def race(*work: Awaitable[object]) -> None:
    """Wait for the first to finish, cancel the others, and raise its error."""
    tasks = [asyncio.ensure_future(each) for each in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    done.pop().result()
