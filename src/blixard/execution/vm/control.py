"""The VM service's control socket, for other local processes of the same user (mode 0600).

Each connection carries one request and one response (``ControlReply`` or ``ControlProblem``), each a line of JSON.
After ``RunProgram``, the client continues with ``ProgramInput`` lines and the server with ``ProgramPiece`` lines.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from blixard import errors
from blixard.domain.vm import VmState, VmView
from blixard.errors import BlixardError, InternalError, ServerUnreachable
from blixard.execution.guest.protocol import DataStream
from blixard.execution.vm.agent_link import AgentLink, GuestProgram, ProgramOrder
from blixard.execution.vm.coordinator import VmEvent
from blixard.system.local_peers import PeerKind, identify_unix_peer, peer_rejected_error
from blixard.system.unix_sockets import short_path

MAX_LINE_BYTES = 1 << 20
MAX_CONNECTIONS = 64
CHUNK_BYTES = 64 * 1024
T = TypeVar("T")


class ControlRequest(msgspec.Struct, frozen=True, kw_only=True, tag_field="op", forbid_unknown_fields=True):
    """Base class of all requests."""


class ListVms(ControlRequest, frozen=True, kw_only=True, tag="list"):
    """List the VMs. The result is a list of ``VmView``."""


class ListEvents(ControlRequest, frozen=True, kw_only=True, tag="events"):
    """List recent events. The result is a list of ``VmEvent``."""


class StopOne(ControlRequest, frozen=True, kw_only=True, tag="stop"):
    vm: str


class PauseOne(ControlRequest, frozen=True, kw_only=True, tag="pause"):
    vm: str


class ResumeOne(ControlRequest, frozen=True, kw_only=True, tag="resume"):
    vm: str


class SnapshotOne(ControlRequest, frozen=True, kw_only=True, tag="snapshot"):
    """Snapshot a VM. The result is the snapshot's name."""

    vm: str


class ForkOne(ControlRequest, frozen=True, kw_only=True, tag="fork"):
    """Fork a VM or a snapshot. The result is the new VM's id."""

    vm: str


class RunProgram(ControlRequest, frozen=True, kw_only=True, tag="program"):
    vm: str
    argv: tuple[str, ...]
    terminal: bool = False
    rows: int = 24
    columns: int = 80
    environment: dict[str, str] = {}


AnyRequest = ListVms | ListEvents | StopOne | PauseOne | ResumeOne | SnapshotOne | ForkOne | RunProgram


class ControlReply(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="reply"):
    value: object = None


class ControlProblem(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="problem"):
    """An error response. ``code`` identifies a class in ``errors.py``."""

    code: str
    message: str
    hint: str = ""


class ProgramInput(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Input for a program. ``end`` signals EOF; ``size`` is the terminal's rows and columns."""

    data: bytes = b""
    end: bool = False
    signal: int = 0
    size: tuple[int, int] | None = None


class ProgramPiece(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Output of a program, on ``stream`` 1 (stdout) or 2 (stderr).

    The last message has the exit ``code`` (128+N after signal N), and ``error`` if the program could not run.
    """

    stream: int = 1
    data: bytes = b""
    code: int | None = None
    error: str = ""


_decode_request = msgspec.json.Decoder(AnyRequest).decode
_decode_response = msgspec.json.Decoder(ControlReply | ControlProblem).decode
_decode_input = msgspec.json.Decoder(ProgramInput).decode
_decode_output = msgspec.json.Decoder(ProgramPiece).decode


class ControllableService(Protocol):
    """The part of ``VmService`` that the control socket exposes."""

    def list_all_vms(self) -> list[VmView]: ...

    def list_events(self) -> list[VmEvent]: ...

    async def stop_vm(self, vm_id: str) -> None: ...

    async def update_vm_state(self, vm_id: str, state: VmState) -> None: ...

    async def snapshot_vm(self, vm_id: str) -> str: ...

    async def fork_vm(self, source: str) -> str: ...

    async def get_agent_link(self, vm_id: str) -> AgentLink: ...


class ControlServer:
    """Serves one control socket. ``stop`` cancels its handlers, which kills the programs they started."""

    def __init__(self, service: ControllableService, path: Path) -> None:
        self._service = service
        self._path = path
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start listening. Raises ``OSError``."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        try:
            with short_path(self._path) as path:
                listener.bind(path)
            self._path.chmod(0o600)
            listener.setblocking(False)
            self._server = await asyncio.start_unix_server(self._accept, sock=listener, limit=MAX_LINE_BYTES)
        except BaseException:
            listener.close()
            raise

    async def stop(self) -> None:
        """Close the socket and all connections. Idempotent; safe before ``start``."""
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._path.unlink(missing_ok=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(self._tasks) >= MAX_CONNECTIONS:
            writer.close()
            return
        self._tasks.add(task)
        try:
            await self._serve(reader, writer)
        except ConnectionError, asyncio.CancelledError:
            pass  # the client disconnected, or the server is stopping
        finally:
            self._tasks.discard(task)
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = identify_unix_peer(writer.get_extra_info("socket"))
        try:
            request = _decode_request(await _read_line(reader))
            if peer is not PeerKind.HOST:
                raise peer_rejected_error()
            if isinstance(request, RunProgram):
                await self._run_program(request, reader, writer)
                return
            response: ControlReply | ControlProblem = ControlReply(value=await self._dispatch(request))
        except BlixardError as error:
            response = ControlProblem(code=error.code, message=error.message, hint=error.hint or "")
        except (msgspec.MsgspecError, ValueError) as error:
            response = ControlProblem(code="invalid_request", message=f"invalid request: {error}")
        except OSError as error:
            response = ControlProblem(code="unavailable", message=str(error))
        await _write_line(writer, response)

    async def _dispatch(self, request: AnyRequest) -> object:
        service = self._service
        match request:
            case ListVms():
                return service.list_all_vms()
            case ListEvents():
                return service.list_events()
            case StopOne(vm=vm):
                await service.stop_vm(vm)
            case PauseOne(vm=vm):
                await service.update_vm_state(vm, VmState.PAUSED)
            case ResumeOne(vm=vm):
                await service.update_vm_state(vm, VmState.READY)
            case SnapshotOne(vm=vm):
                return await service.snapshot_vm(vm)
            case ForkOne(vm=vm):
                return await service.fork_vm(vm)
            case _:
                raise InternalError(f"unsupported request: {request!r}")
        return None

    async def _run_program(
        self, request: RunProgram, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        link = await self._service.get_agent_link(request.vm)
        program_request = ProgramOrder(
            argv=request.argv,
            terminal=request.terminal,
            rows=request.rows,
            columns=request.columns,
            environment=request.environment,
        )
        program = GuestProgram(link, program_request)
        feeder = asyncio.create_task(_feed(program, reader), name="forward guest input")
        try:
            await _write_line(writer, ControlReply())
            while (chunk := await program.read()) is not None:
                await _write_line(writer, ProgramPiece(stream=2 if chunk[0] == DataStream.STDERR else 1, data=chunk[1]))
            status = await program.wait()
            code = status.code if status.code >= 0 else 128 - status.code
            failure = status.error.message if status.error else ""
            await _write_line(writer, ProgramPiece(code=code, error=failure))
        except errors.MachineLost as error:
            await _write_line(writer, ProgramPiece(code=125, error=error.message))
        finally:
            if not program.channel.exited.done():
                program.channel.kill()
            feeder.cancel()
            await asyncio.gather(feeder, return_exceptions=True)


async def _feed(program: GuestProgram, reader: asyncio.StreamReader) -> None:
    """Forward input to the program, and kill it when the client disconnects."""
    try:
        while True:
            message = _decode_input(await _read_line(reader))
            if message.data:
                await program.write(message.data)
            if message.end:
                program.end_input()
            if message.signal:
                program.channel.signal(message.signal)
            if message.size is not None:
                program.channel.resize(*message.size)
    except ConnectionError, ValueError, errors.MachineLost:
        program.channel.kill()


async def _read_line(reader: asyncio.StreamReader) -> bytes:
    """Read one line. Raises ``ConnectionError`` at EOF."""
    line = await reader.readline()
    if not line.endswith(b"\n"):
        raise ConnectionError("the peer closed the connection")
    return line


async def _write_line(writer: asyncio.StreamWriter, message: msgspec.Struct) -> None:
    writer.write(msgspec.json.encode(message) + b"\n")
    await writer.drain()


class ControlClient:
    """A client for one manager's control socket. Each call opens a new connection."""

    def __init__(self, path: Path) -> None:
        self.path = path

    async def ask(self, request: AnyRequest, kind: type[T]) -> T:
        """Send a request and return its result. Raises the manager's error, or ``ServerUnreachable``."""
        async with self._connect() as (reader, writer):
            return msgspec.convert(await _exchange(request, reader, writer), kind)

    async def vms(self) -> list[VmView]:
        return await self.ask(ListVms(), list[VmView])

    @contextlib.asynccontextmanager
    async def program(self, request: RunProgram) -> AsyncIterator[RemoteProgram]:
        """Start a program in a guest. It is killed when the ``async with`` block exits."""
        async with self._connect() as (reader, writer):
            await _exchange(request, reader, writer)
            yield RemoteProgram(reader, writer)

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        try:
            with short_path(self.path) as path:
                reader, writer = await asyncio.open_unix_connection(path, limit=MAX_LINE_BYTES)
        except OSError as error:
            raise ServerUnreachable(f"the worker at {self.path.parent} is not responding: {error.strerror}") from error
        try:
            yield reader, writer
        except ConnectionError as error:
            raise ServerUnreachable(f"the worker at {self.path.parent} closed the connection") from error
        finally:
            writer.close()


async def _exchange(request: AnyRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> object:
    await _write_line(writer, request)
    response = _decode_response(await _read_line(reader))
    if isinstance(response, ControlProblem):
        raise _rebuild_error(response)
    return response.value


class RemoteProgram:
    """The client's handle to a program in a guest."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def send(self, message: ProgramInput) -> None:
        """Send input. Raises ``ConnectionError`` if the manager has exited."""
        await _write_line(self._writer, message)

    async def read(self) -> ProgramPiece:
        """Return the next message; the last has ``code``. Raises ``ConnectionError`` if the manager has exited."""
        return _decode_output(await _read_line(self._reader))


def _rebuild_error(problem: ControlProblem) -> BlixardError:
    """Rebuild an error from its code, bypassing the subclass's constructor, whose signature may differ."""
    kind = next((each for each in _iter_error_classes(BlixardError) if each.code == problem.code), BlixardError)
    error = kind.__new__(kind)
    BlixardError.__init__(error, problem.message, hint=problem.hint or None)
    return error


def _iter_error_classes(kind: type[BlixardError]) -> Iterator[type[BlixardError]]:
    yield kind
    for child in kind.__subclasses__():
        yield from _iter_error_classes(child)
