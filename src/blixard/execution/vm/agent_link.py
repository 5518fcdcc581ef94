"""The host side of the connection to a guest agent. The guest is untrusted, so all of its input is validated here."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import secrets
import struct
import time
from typing import Any, Protocol, TypeVar

import msgspec

from blixard.errors import MachineLost, WrongPhase
from blixard.execution.backends.sandbox.plan import ImagePython
from blixard.execution.guest.protocol import (
    CHUNK_BYTES,
    INBOX,
    INBOX_BYTES,
    KILL,
    MAX_CHANNEL,
    MAX_TO_GUEST_BYTES,
    MAX_TO_HOST_BYTES,
    VERSION,
    WINDOW,
    WINDOW_BYTES,
    DataStream,
    FrameKind,
    FrameReader,
    Malformed,
    encode_frame,
)
from blixard.execution.vm.window import Window
lazy from blixard.execution.vm.hypervisor.contract import Machine

READ_BYTES = 256 * 1024
SEED_BYTES = 256
HANDSHAKE_TIMEOUT = 60.0
"""Timeout for the agent's first response, which allows for the guest to boot."""
RESPONSE_TIMEOUT = 30.0
MAX_UNSENT_BYTES = 8 * 1024 * 1024
"""Maximum size of the write buffer. A guest that falls further behind is considered lost."""
INBOX_MIN_BYTES = 64 * 1024
"""Smaller payloads are just as fast over the serial port."""
MAX_CHANNELS = 320
"""Maximum number of open channels."""
_RESIZE = struct.Struct("<HH")
_encode = msgspec.json.encode
_T = TypeVar("_T")


class GuestNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of the guest's network interface. ``address`` is in CIDR notation, such as ``10.0.2.15/24``."""

    address: str
    gateway: str
    dns: str
    mac: str = ""


class GuestIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The names and network settings of a clone, replacing its template's. ``machine_id`` is 32 hex digits."""

    host_name: str
    machine_id: str
    network: GuestNetwork | None = None


def new_identity(vm_id: str, network: GuestNetwork | None = None) -> GuestIdentity:
    """Return a new identity, with the VM id as the host name."""
    return GuestIdentity(host_name=vm_id[:63], machine_id=secrets.token_hex(16), network=network)


class GuestHello(msgspec.Struct, frozen=True, kw_only=True):
    version: int
    kernel: str = ""
    python: str = ""
    inbox: bool = False
    """Whether the guest has an inbox disk."""


class GuestStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Guest statistics. ``uptime`` is in seconds; for a clone, it counts from the boot of its template."""

    uptime: float
    jobs: int
    """Number of finished jobs."""
    channels: int
    """Number of open channels."""
    memory_total_mb: int
    memory_available_mb: int


class GuestLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of one job, enforced by the guest kernel. Sizes are in bytes; None means the whole guest."""

    memory: int | None = None
    processes: int = 128
    group: dict[str, str] = {}
    """Additional cgroup settings, as values by file name."""
    disk: int = 1024 * 1024 * 1024
    open_files: int = 1024


class GuestBind(msgspec.Struct, frozen=True, kw_only=True):
    """A bind mount of ``binds/<name>`` from the job's file stream at the absolute ``path``."""

    path: str
    name: str
    writable: bool = False
    """Whether the job may modify it. The guest sends the changes back."""


class JobOrder(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="job"):
    """A request to run a job.

    If ``entry`` is ``command``, the guest executes ``argv``; ``python`` and ``wasm`` read their request from the
    packets that follow. The job starts when the file stream ends. That stream's ``code/`` is mounted at /bundle, and
    its ``work/`` is the working directory. ``daemon`` calls the function ``argv[0]`` in the background, and exits.
    """

    entry: str
    argv: tuple[str, ...] = ()
    environment: dict[str, str] = {}
    limits: GuestLimits = GuestLimits()
    binds: tuple[GuestBind, ...] = ()
    max_output: int = 1 << 40
    """Maximum bytes of stdout and stderr to send in total. The excess is only counted."""
    output: bool = False
    """Whether the guest sends back the files in the job's output directory."""
    keeps_work_files: bool = False
    disks: tuple[str, ...] = ()
    """The names of the ``DISKS`` that the VM has."""
    python: ImagePython | None = None
    as_root: bool = False


class ProgramOrder(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="program"):
    """A request to run a program as root, outside any job. With ``terminal``, all output arrives on stdout."""

    argv: tuple[str, ...]
    environment: dict[str, str] = {}
    directory: str = "/"
    terminal: bool = False
    rows: int = 24
    columns: int = 80


class ListenOrder(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="listen"):
    """A request to listen on these loopback addresses and add ``names`` to /etc/hosts until the channel is killed."""

    places: tuple[tuple[str, int], ...]
    names: str


class AcceptOrder(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="accept"):
    """A request to accept and relay the next connection. The first byte of stdout is the index of its listener."""

    path: str = ""
    """A Unix socket to create for this connection, instead of using those of the ``ListenOrder``."""


Order = JobOrder | ProgramOrder | ListenOrder | AcceptOrder


class GuestError(msgspec.Struct, frozen=True, kw_only=True):
    """Why the guest could not run a job or program."""

    type: str
    message: str
    is_fault_of_job: bool = False
    exit_code: int | None = None


class GuestExit(msgspec.Struct, frozen=True, kw_only=True):
    """The exit status of a job or program.

    ``code`` is -N after signal N. ``out_of_memory`` means that the OOM killer killed one of its processes.
    """

    code: int
    out_of_memory: bool = False
    is_disk_full: bool = False
    output_bytes: int = 0
    """Total output of the job, including bytes that were not sent."""
    error: GuestError | None = None
    forgotten: tuple[str, ...] = ()
    """Files of the job that are not kept."""


class ChannelListener(Protocol):
    """Receives the events of a job or program. Methods are called on the event loop and must not block."""

    def started(self) -> None:
        """Called at most once, when the process has started."""

    def data(self, stream: int, data: bytes) -> bool:
        """Handle a chunk of a stream; an empty chunk means EOF.

        Return False if the chunk is still buffered, and call ``GuestChannel.acknowledge`` later.
        """


class _Reply(msgspec.Struct, frozen=True):
    id: int


class _Event(msgspec.Struct, frozen=True):
    event: str


_decode_reply = msgspec.json.Decoder(_Reply).decode
_decode_event = msgspec.json.Decoder(_Event).decode
_decode_exit = msgspec.json.Decoder(GuestExit).decode


class GuestChannel:
    """A job or program in the guest.

    ``exited`` completes when all of its processes have exited, and ``closed`` when the guest has also removed its
    files. Both fail with ``MachineLost`` if the VM is lost.
    """

    def __init__(self, link: AgentLink, number: int, listener: ChannelListener) -> None:
        loop = asyncio.get_running_loop()
        self.number = number
        self.exited: asyncio.Future[GuestExit] = loop.create_future()
        self.closed: asyncio.Future[None] = loop.create_future()
        self.is_started = False
        self._link = link
        self._listener = listener
        self._window = Window(lambda body: self._post(encode_frame(FrameKind.WINDOW, number, body)))
        self._more_credit = asyncio.Event()
        self._eof_streams: set[int] = set()

    async def send(self, stream: int, data: bytes | memoryview, *, spare: int = 0) -> None:
        """Send data with flow control, returning early if the channel exits. Raises ``MachineLost``.

        ``spare`` bytes of the window are left free for other streams.
        """
        view = memoryview(data)
        while view and not self.exited.done():
            if self._window.credit <= spare:
                await self._wait_for_credit()
                continue
            chunk = view[: self._window.take(min(len(view), CHUNK_BYTES, self._window.credit - spare))]
            view = view[len(chunk) :]
            await self._link.send(encode_frame(FrameKind.DATA, self.number, bytes([stream]) + chunk))

    async def load(self, stream: int, data: bytes) -> None:
        """Like ``send``, but use the guest's inbox for large payloads. Only ``load`` may send concurrently."""
        view = memoryview(data)
        while self._link.has_inbox and len(view) >= INBOX_MIN_BYTES and not self.exited.done():
            if self._window.credit < WINDOW_BYTES:  # the guest has not read the inbox yet
                await self._wait_for_credit()
                continue
            chunk, view = view[:INBOX_BYTES], view[INBOX_BYTES:]
            self._link.put(chunk)
            await self.send(DataStream.INBOX, INBOX.pack(stream, len(chunk)))
        await self.send(stream, view)

    async def _wait_for_credit(self) -> None:
        self._more_credit.clear()
        await self._more_credit.wait()
        self._link.check()

    def end(self, stream: int) -> None:
        """Send EOF on a stream."""
        self._post(encode_frame(FrameKind.END, self.number, bytes([stream])))

    def signal(self, number: int) -> None:
        """Signal the main process's group. ``KILL`` goes to every process of the channel."""
        self._post(encode_frame(FrameKind.SIGNAL, self.number, WINDOW.pack(number)))

    def kill(self) -> None:
        self.signal(KILL)

    def resize(self, rows: int, columns: int) -> None:
        """Resize the program's terminal."""
        self._post(encode_frame(FrameKind.RESIZE, self.number, _RESIZE.pack(rows & 0xFFFF, columns & 0xFFFF)))

    def acknowledge(self, count: int) -> None:
        """Acknowledge ``count`` bytes, allowing the guest to send that many more."""
        self._window.acknowledge(count)

    def handle_frame(self, kind: int, body: bytes) -> None:
        """Handle a frame from the guest. Raises ``Malformed``."""
        match kind:
            case FrameKind.DATA:
                self._handle_data(body)
            case FrameKind.WINDOW:
                self._window.update(body)
                self._more_credit.set()
            case FrameKind.EVENT:
                self._handle_event(body)
            case FrameKind.CLOSED:
                if not self.exited.done():
                    raise Malformed("channel closed before its process exited")
                self._resolve(self.closed, None)
            case FrameKind.END:
                self._handle_eof(body)
            case _:
                raise Malformed(f"unexpected frame of kind {kind} on a channel")

    def mark_lost(self, cause: str) -> None:
        """Fail all waiters with ``MachineLost``."""
        for future in (self.exited, self.closed):
            if not future.done():
                future.set_exception(MachineLost(cause))
                future.exception()  # mark as retrieved, in case nothing awaits it
        self._more_credit.set()

    def _handle_data(self, body: bytes) -> None:
        size = len(body) - 1
        if size <= 0 or self.exited.done():
            raise Malformed("data is empty, or arrived after the exit")
        self._window.receive(size)
        if body[0] not in (DataStream.STDOUT, DataStream.STDERR, DataStream.PACKET, DataStream.FILES, DataStream.TOLD):
            raise Malformed(f"data on unexpected stream {body[0]}")
        if self._listener.data(body[0], body[1:]):
            self.acknowledge(size)

    def _handle_eof(self, body: bytes) -> None:
        if len(body) != 1 or body[0] in self._eof_streams:
            raise Malformed("invalid or duplicate EOF")
        self._eof_streams.add(body[0])
        self._listener.data(body[0], b"")

    def _handle_event(self, body: bytes) -> None:
        match _decode_event(body).event:
            case "started" if not self.is_started and not self.exited.done():
                self.is_started = True
                self._listener.started()
            case "exited" if not self.exited.done():
                self._resolve(self.exited, _decode_exit(body))
                self._more_credit.set()
            case event:
                raise Malformed(f"unexpected event {event!r}")

    def _post(self, data: bytes) -> None:
        if not self.closed.done():
            self._link.post(data)

    @staticmethod
    def _resolve(future: asyncio.Future[_T], value: _T) -> None:
        if not future.done():
            future.set_result(value)


class AgentLink:
    """The connection to one guest agent. Create it on a running event loop, then call ``start`` and ``handshake``.

    ``lost`` completes with the cause when the connection breaks or the guest violates the protocol. From then on,
    requests raise ``MachineLost``.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, inbox: mmap.mmap | None = None
    ) -> None:
        """``inbox`` belongs to the VM, which closes it."""
        self.has_inbox = False
        """Whether the guest supports the inbox. Set by ``handshake``."""
        self._inbox = inbox
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._reader = reader
        self._writer = writer
        self._task: asyncio.Task[None] | None = None
        self._last_id = 0
        self._channels: dict[int, GuestChannel] = {}
        self._replies: dict[int, asyncio.Future[bytes]] = {}

    # -- Connection --

    def start(self) -> None:
        """Start the reader task. ``close`` cancels it."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._listen(), name="guest's agent")

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        self._mark_lost("the link was closed")
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        with contextlib.suppress(OSError):  # The connection may already be broken.
            await self._writer.wait_closed()

    async def handshake(self, seconds: float = HANDSHAKE_TIMEOUT) -> GuestHello:
        """Wait for the agent's handshake; the guest may still be booting.

        Raises ``MachineLost`` on a timeout or a protocol version mismatch.
        """
        hello = await self._request("hello", GuestHello, seconds)
        if hello.version != VERSION:
            cause = (
                f"protocol version mismatch: the guest agent uses version {hello.version}, but this host uses {VERSION}"
            )
            self._mark_lost(cause)
            raise MachineLost(cause, hint="rebuild the guest image with `blixard image build`")
        self.has_inbox = hello.inbox and self._inbox is not None
        return hello

    async def freeze(self, seconds: float = RESPONSE_TIMEOUT) -> None:
        """Stop the guest's programs until ``reseed`` or ``set_clock``. Raises like ``ping``."""
        await self._request("freeze", _Reply, seconds)

    async def reseed(self, identity: GuestIdentity, seconds: float = RESPONSE_TIMEOUT) -> None:
        """Give a clone fresh entropy, the current time and its own identity. Raises ``MachineLost``."""
        fields = msgspec.to_builtins(identity)
        fields |= {"seed": secrets.token_hex(SEED_BYTES), "time_ns": time.time_ns()}
        await self._request("reseed", _Reply, seconds, fields)

    async def set_clock(self, seconds: float = RESPONSE_TIMEOUT) -> None:
        """Set the guest's clock, which stops while the VM is paused. Raises like ``ping``."""
        await self._request("clock", _Reply, seconds, {"time_ns": time.time_ns()})

    async def ping(self, seconds: float = RESPONSE_TIMEOUT) -> None:
        """Wait for the agent to respond. A timeout raises ``MachineLost`` but leaves the connection open."""
        await self._request("ping", _Reply, seconds)

    async def status(self, seconds: float = RESPONSE_TIMEOUT) -> GuestStatus:
        return await self._request("status", GuestStatus, seconds)

    async def quiesce(self, seconds: float = RESPONSE_TIMEOUT) -> None:
        """Flush the guest's disks and close all channels, so that no frame is in transit. Raises ``MachineLost``."""
        channels = list(self._channels.values())
        for channel in reversed(channels):
            channel.kill()
        if channels:
            await asyncio.wait([channel.closed for channel in channels], timeout=seconds)
        await self._request("sync", _Reply, seconds)
        if self._channels:
            raise MachineLost(f"the guest did not close its connections within {seconds:g} s")

    async def shut_down(self, seconds: float = RESPONSE_TIMEOUT) -> None:
        """Tell the guest to power off, and wait for its acknowledgment."""
        await self._request("shutdown", _Reply, seconds)

    def open(self, request: Order, listener: ChannelListener) -> GuestChannel:
        """Open a channel. Raises ``MachineLost``, or ``WrongPhase`` if too many are open or the order is too large."""
        self.check()
        if len(self._channels) >= MAX_CHANNELS or self._last_id >= MAX_CHANNEL:
            raise WrongPhase(
                f"{len(self._channels)} jobs and programs are running in this guest; the limit is {MAX_CHANNELS}"
            )
        body = _encode(request)
        if len(body) > MAX_TO_GUEST_BYTES:
            raise WrongPhase(f"the request is {len(body)} bytes; the limit is {MAX_TO_GUEST_BYTES}")
        self._last_id += 1
        channel = self._channels[self._last_id] = GuestChannel(self, self._last_id, listener)
        self.post(encode_frame(FrameKind.OPEN, channel.number, body))
        return channel

    def check(self) -> None:
        """Raise ``MachineLost`` if the connection is lost."""
        if self.lost.done():
            raise MachineLost(self.lost.result())

    def put(self, data: memoryview) -> None:
        """Write data to the guest's inbox. Raises ``MachineLost``."""
        self.check()
        assert self._inbox is not None
        if self._inbox.closed:
            raise MachineLost("the VM was stopped")
        self._inbox[: len(data)] = data

    def post(self, data: bytes) -> None:
        """Queue a short message without waiting. It is dropped if the connection is lost."""
        if self.lost.done():
            return
        self._writer.write(data)
        if self._writer.transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
            self._mark_lost(f"the guest agent stopped reading: {MAX_UNSENT_BYTES} bytes are pending")

    async def send(self, data: bytes) -> None:
        """Send data and wait for the write buffer to drain. Raises ``MachineLost``."""
        self.check()
        self._writer.write(data)
        try:
            await self._writer.drain()
        except OSError as error:
            self._mark_lost(f"lost the connection to the guest agent: {error}")
            self.check()

    # -- Incoming frames --

    async def _listen(self) -> None:
        frames = FrameReader(MAX_TO_HOST_BYTES)
        try:
            while data := await self._reader.read(READ_BYTES):
                for kind, number, body in frames.feed(data):
                    self._handle(kind, number, body)
                await asyncio.sleep(0)  # yield, so that a flooding guest cannot starve other tasks
            cause = "the guest agent closed the connection"
        except (Malformed, msgspec.DecodeError) as error:
            cause = f"the guest agent violated the protocol: {error}"
        except OSError as error:
            cause = f"lost the connection to the guest agent: {error}"
        self._mark_lost(cause)

    def _handle(self, kind: int, number: int, body: bytes) -> None:
        if number == 0:
            if kind != FrameKind.REPLY:
                raise Malformed(f"unexpected frame of kind {kind} on the control channel")
            self._handle_reply(body)
            return
        channel = self._channels.get(number)
        if channel is None:
            raise Malformed(f"received a frame for channel {number}, which is not open")
        channel.handle_frame(kind, body)
        if channel.closed.done():
            del self._channels[number]

    def _handle_reply(self, body: bytes) -> None:
        future = self._replies.pop(_decode_reply(body).id, None)
        if future is None:
            raise Malformed("received a reply without a request")
        if not future.done():
            future.set_result(body)

    async def _request(
        self,
        operation: str,
        response_type: type[_T],
        seconds: float,
        fields: dict[str, Any] | None = None,  # the output of msgspec.to_builtins
    ) -> _T:
        self.check()
        self._last_id += 1
        number = self._last_id
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._replies[number] = reply
        self.post(encode_frame(FrameKind.REQUEST, 0, _encode({"id": number, "op": operation, **(fields or {})})))
        try:
            async with asyncio.timeout(seconds):
                return msgspec.json.decode(await reply, type=response_type)
        except TimeoutError as error:
            raise MachineLost(f"the guest agent did not respond to {operation!r} within {seconds:g} s") from error
        except msgspec.DecodeError as error:
            self._mark_lost(f"the guest agent violated the protocol: {error}")
            raise MachineLost(self.lost.result()) from error

    def _mark_lost(self, cause: str) -> None:
        if self.lost.done():
            return
        self.lost.set_result(cause)
        for channel in self._channels.values():
            channel.mark_lost(cause)
        for reply in self._replies.values():
            if not reply.done():
                reply.set_exception(MachineLost(cause))
                reply.exception()  # mark as retrieved, in case nothing awaits it
        self._channels.clear()
        self._replies.clear()
        self._writer.transport.abort()  # close() would wait forever for a hung guest to read the buffer


class GuestProgram:
    """A program in the guest, as used by ``vm exec`` and ``vm shell``. Unread output eventually blocks it."""

    def __init__(self, link: AgentLink, request: ProgramOrder) -> None:
        self._chunks: asyncio.Queue[tuple[int, bytes] | None] = asyncio.Queue()
        self.channel = link.open(request, self)
        self.channel.exited.add_done_callback(lambda _: self._chunks.put_nowait(None))

    def started(self) -> None:
        """Do nothing: callers do not wait for a program to start."""

    def data(self, stream: int, data: bytes) -> bool:
        self._chunks.put_nowait((stream, data))
        return False

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next chunk of output as (stream, data), or None once the program has exited."""
        chunk = await self._chunks.get()
        if chunk is None:
            self._chunks.put_nowait(None)
        else:
            self.channel.acknowledge(len(chunk[1]))
        return chunk

    async def write(self, data: bytes) -> None:
        """Write to the program's stdin. Raises ``MachineLost``."""
        await self.channel.send(DataStream.STDIN, data)

    def end_input(self) -> None:
        self.channel.end(DataStream.STDIN)

    async def wait(self) -> GuestExit:
        """Wait for the exit status, which arrives after all output. Raises ``MachineLost``."""
        return await asyncio.shield(self.channel.exited)


async def run_program(
    link: AgentLink, argv: tuple[str, ...], *, stdin: bytes = b"", max_output_bytes: int = 1024 * 1024
) -> tuple[GuestExit, bytes, bytes]:
    """Run a program to completion and return its exit status, stdout and stderr.

    Each stream is truncated to ``max_output_bytes``. Raises ``MachineLost``.
    """
    program = GuestProgram(link, ProgramOrder(argv=argv))
    output = {int(DataStream.STDOUT): bytearray(), int(DataStream.STDERR): bytearray()}
    try:
        await program.write(stdin)
        program.end_input()
        while (chunk := await program.read()) is not None:
            stream, data = chunk
            output[stream] += data[: max_output_bytes - len(output[stream])]
        return await program.wait(), bytes(output[DataStream.STDOUT]), bytes(output[DataStream.STDERR])
    finally:
        if not program.channel.exited.done():
            program.channel.kill()


async def connect(machine: Machine, seconds: float = HANDSHAKE_TIMEOUT) -> AgentLink:
    """Connect to a VM's agent and complete the handshake. Raises ``MachineLost``."""
    try:
        async with asyncio.timeout(seconds):
            reader, writer = await machine.open_agent()
    except TimeoutError as error:
        raise MachineLost(f"the guest agent did not accept a connection within {seconds:g} s") from error
    link = AgentLink(reader, writer, machine.inbox)
    link.start()
    try:
        await link.handshake(seconds)
    except BaseException:
        await link.close()
        raise
    return link
