"""Handlers for the sandbox routes, which run in the sandbox host process."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Generic, TypeVar

import msgspec

from blixard.domain.identifiers.ids import check_id
from blixard.domain.image import Image
from blixard.domain.requirements import check_image_name
from blixard.domain.rules.limits import MAX_WAIT_SECONDS, MIB
from blixard.errors import LimitExceeded, NotFound, StoreUnavailable
from blixard.protocol import boxes as protocol
from blixard.protocol import cells
from blixard.protocol.cells import ContextView, RunCellRequest
from blixard.protocol.route import Route
from blixard.sandboxes import e2b
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.host_calls import HostCall, PortCall
from blixard.sandboxes.programs import SandboxProgram
from blixard.sandboxes.records import SandboxRecord, not_listening_error, sandbox_ended_error

Q = TypeVar("Q")
P = TypeVar("P")


@dataclasses.dataclass(frozen=True, slots=True)
class SandboxCall(Generic[Q]):
    """A decoded client call."""

    host: SandboxHost
    request: HostCall
    body: Q
    query: object

    def parse_query(self, kind: type[P]) -> P:
        assert isinstance(self.query, kind)
        return self.query

    @property
    def record(self) -> SandboxRecord:
        return self.host.records.find(self.request.namespace, self.request.parameters["sandbox"])

    @property
    def live_record(self) -> SandboxRecord:
        """The sandbox's record. Raises ``SandboxEnded`` if the sandbox has been deleted."""
        record = self.record
        if record.ended_at is not None:
            raise sandbox_ended_error(record)
        return record

    async def thaw(self) -> None:
        """Resume a sandbox that is paused with its programs, for a call that concerns them."""
        if self.request.may_wake and self.host.records.has_memory(self.record):
            async with self.host.use_run(self.live_record):
                pass


async def create(call: SandboxCall[protocol.CreateSandboxRequest]) -> protocol.SandboxView:
    return call.host.view(await call.host.create(call.request.namespace, call.body, call.request.owner))


async def list_sandboxes(call: SandboxCall[None]) -> list[protocol.SandboxView]:
    return [call.host.view(record) for record in call.host.records.list_all(call.request.namespace)]


async def show(call: SandboxCall[None]) -> protocol.SandboxView:
    return call.host.view(call.record)


async def pause(call: SandboxCall[None]) -> protocol.SandboxView:
    record = call.live_record
    discards_memory = record.in_vm and not call.parse_query(protocol.PauseQuery).keep_memory
    run = call.host.last_run(record)
    was_running = run is not None and not run.has_stopped
    reason = call.request.parameters.get("reason", "on request")
    await call.host.pause(record, reason, immediately=discards_memory)
    if run is not None and was_running and isinstance(run.save_error, StoreUnavailable):
        raise run.save_error
    return call.host.view(record)


async def resume(call: SandboxCall[None]) -> protocol.SandboxView:
    record = call.live_record
    async with call.host.use_run(record):
        pass
    return call.host.view(record)


async def extend(call: SandboxCall[protocol.ExtendSandboxRequest]) -> protocol.SandboxView:
    record = call.live_record
    await call.host.extend(record, call.body)
    return call.host.view(record)


async def snapshot(call: SandboxCall[protocol.SnapshotSandboxRequest]) -> Image:
    """Return the image for the calling node to store, since workers may not replace named images."""
    check_image_name(call.body.image, field="image")
    return await call.host.snapshot(call.live_record)


async def fork(call: SandboxCall[protocol.ForkSandboxRequest]) -> protocol.SandboxView:
    request = call.body.to_create_request(call.live_record.asked)
    if call.host.records.find_by_id(request.id) is None:  # A known id means that the request is a retry.
        return call.host.view(await call.host.fork(call.live_record, request, call.request.owner))
    return call.host.view(await call.host.create(call.request.namespace, request, call.request.owner))


async def start_program(call: SandboxCall[protocol.StartProgramRequest]) -> protocol.ProgramOutput:
    async with call.host.use_run(call.live_record) as run:
        program = await run.start_program(call.body, call.host.spools)
        return await program.output(0, min(call.body.wait, MAX_WAIT_SECONDS))


async def list_programs(call: SandboxCall[None]) -> list[protocol.ProgramView]:
    run = call.host.last_run(call.record)
    return [] if run is None else [_list_program(call, program) for program in reversed(run.programs.values())]


def _list_program(call: SandboxCall[None], program: SandboxProgram) -> protocol.ProgramView:
    view = program.view()
    request = program.request
    # Variables may hold secrets, so only a caller that could also read them from /proc gets them.
    if program.is_running and request.id.startswith(e2b.PREFIX) and call.request.may_wake:
        return msgspec.structs.replace(view, directory=request.directory, environment=request.environment)
    return view


async def read_output(call: SandboxCall[None]) -> protocol.ProgramOutput:
    query = call.parse_query(protocol.OutputQuery)
    if call.host.last_run(call.record) is None:
        await call.thaw()
    async with call.host.observe_run(call.live_record) as run:
        program = run.program(call.request.parameters["program"])
        return await run.read_output(program, query.after, min(query.wait, MAX_WAIT_SECONDS))


async def signal_program(call: SandboxCall[protocol.ProgramSignalRequest]) -> protocol.ProgramView:
    await call.thaw()
    async with call.host.observe_run(call.live_record) as run:
        program = run.program(call.request.parameters["program"])
        run.send_signal(program, call.body.signal)
        return program.view()


async def run_cell(call: SandboxCall[RunCellRequest]) -> protocol.ProgramOutput:
    async with call.host.use_run(call.live_record) as run:
        program = await run.run_cell(call.body, call.host.spools)
        call.host.records.record_context(call.record, call.body.context)
        return await program.output(0, min(call.body.wait, MAX_WAIT_SECONDS))


async def list_contexts(call: SandboxCall[None]) -> list[ContextView]:
    await call.thaw()
    run = call.host.last_run(call.record)
    return [] if run is None or run.has_stopped else run.contexts.views()


async def end_context(call: SandboxCall[None]) -> None:
    await call.thaw()
    run = call.host.last_run(call.live_record)
    if run is not None and not run.has_stopped:
        await run.end_context(call.request.parameters["context"])


async def send_input(call: SandboxCall[protocol.GiveInputRequest]) -> protocol.GivenInput:
    await call.thaw()
    async with call.host.observe_run(call.live_record) as run:
        program = run.program(call.request.parameters["program"])
        return protocol.GivenInput(taken=await run.give_input(program, call.body))


async def resize_terminal(call: SandboxCall[protocol.TerminalSize]) -> None:
    async with call.host.observe_run(call.live_record) as run:
        run.resize(run.program(call.request.parameters["program"]), call.body)


async def read_file(call: SandboxCall[None]) -> protocol.FilePart:
    query = call.parse_query(protocol.PathQuery)
    async with call.host.use_run(call.live_record, may_wake=call.request.may_wake) as run:
        piece = await run.read(query.path, query.at, may_see_processes=call.request.may_wake)
        return protocol.FilePart(data=piece.data, size=piece.size, mode=piece.mode)


async def write_file(call: SandboxCall[protocol.WriteFileRequest]) -> None:
    record, request = call.live_record, call.body
    check_id(request.id)
    size = len(request.data) + sum(map(len, request.files.values()))
    if not (size or request.at or request.last or request.files):
        if (run := call.host.last_run(record)) is not None:
            await run.discard_upload(request.path, request.id)
        return
    async with call.host.use_run(record) as run, run.writing:
        try:
            # Programs may have written since the last measurement, but measuring is too slow for every small file.
            await call.host.reserve_disk(record, size, measure=not request.at and size >= MIB)
        except LimitExceeded:
            await run.discard_upload(request.path, request.id)
            raise
        await run.write(
            request.path, request.data, at=request.at, last=request.last, key=request.id, files=request.files
        )


async def arrange_files(call: SandboxCall[protocol.ArrangeFilesRequest]) -> None:
    async with call.host.use_run(call.live_record) as run:
        await run.arrange(call.body)


async def remove_file(call: SandboxCall[None]) -> None:
    async with call.host.use_run(call.live_record) as run:
        await run.remove(call.parse_query(protocol.PathQuery).path)


async def list_files(call: SandboxCall[None]) -> list[protocol.FileView]:
    query = call.parse_query(protocol.FilesQuery)
    async with call.host.use_run(call.live_record, may_wake=call.request.may_wake) as run:
        entries = await run.list_directory(query.path, query.after)
    return [protocol.FileView(**msgspec.structs.asdict(entry)) for entry in entries]


# Body and reply types vary by route, hence Any. They are checked at each handler.
_ROUTES: tuple[tuple[Route[Any, Any], Callable[[SandboxCall[Any]], Awaitable[Any]]], ...] = (
    (protocol.CREATE_SANDBOX, create),
    (protocol.SANDBOXES, list_sandboxes),
    (protocol.SANDBOX, show),
    (protocol.PAUSE_SANDBOX, pause),
    (protocol.RESUME_SANDBOX, resume),
    (protocol.EXTEND_SANDBOX, extend),
    (protocol.SNAPSHOT_SANDBOX, snapshot),
    (protocol.FORK_SANDBOX, fork),
    (protocol.START_PROGRAM, start_program),
    (protocol.PROGRAMS, list_programs),
    (protocol.PROGRAM, read_output),
    (protocol.SIGNAL_PROGRAM, signal_program),
    (cells.RUN_CELL, run_cell),
    (cells.CONTEXTS, list_contexts),
    (cells.END_CONTEXT, end_context),
    (protocol.WRITE_INPUT, send_input),
    (protocol.RESIZE_TERMINAL, resize_terminal),
    (protocol.READ_SANDBOX_FILE, read_file),
    (protocol.WRITE_SANDBOX_FILE, write_file),
    (protocol.ARRANGE_SANDBOX_FILES, arrange_files),
    (protocol.REMOVE_SANDBOX_FILE, remove_file),
    (protocol.LIST_SANDBOX_FILES, list_files),
)
_HANDLERS = {route.name: (route, handler) for route, handler in _ROUTES}


@contextlib.asynccontextmanager
async def connect_port(host: SandboxHost, request: PortCall) -> AsyncIterator[socket.socket]:
    """Yield a connection to a port. A paused sandbox is resumed only if it has ``auto_resume``."""
    record = host.records.find(request.namespace, request.sandbox)
    if record.ended_at is not None:
        raise sandbox_ended_error(record)
    run = host.last_run(record)
    if (run is None or run.has_stopped) and not record.asked.auto_resume:
        raise not_listening_error()
    async with host.use_run(record) as run, run.connect_port(request.port) as connected:
        yield connected


async def dispatch(host: SandboxHost, call: HostCall) -> bytes:
    """Dispatch a call and return its reply as MessagePack. The handler's errors propagate."""
    if call.route not in _HANDLERS:
        raise NotFound(
            f"the sandbox host has no route {call.route!r}", hint="the sandbox host runs a different Blixard release"
        )
    route, serve = _HANDLERS[call.route]
    body = msgspec.msgpack.decode(call.body, type=route.request)
    query = msgspec.msgpack.decode(call.query, type=route.query)
    return msgspec.msgpack.encode(await serve(SandboxCall(host, call, body, query)))
