"""The ``process.Process`` service: start programs and terminals in a sandbox, and relay their input and output."""

from __future__ import annotations

import base64
import binascii
import datetime as dt
import posixpath
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Annotated, Self, TypeVar

import msgspec

from blixard.client.programs import check_output
from blixard.domain.rules.error_reasons import ErrorReason, has_reason
from blixard.domain.rules.limits import MAX_LOADED_BYTES, MAX_TIMEOUT_SECONDS
from blixard.errors import (
    BlixardError,
    Conflict,
    InvalidRequest,
    LimitExceeded,
    NotFound,
    SandboxEnded,
    SandboxNotFound,
)
from blixard.protocol.boxes import (
    Cells,
    ProgramOutput,
    ProgramState,
    ProgramView,
    StartProgramRequest,
    TerminalSize,
)
from blixard.sandboxes.e2b import PREFIX
from blixard.server.api.http.bodies import check_media_type, decode, read_body, read_chunks
from blixard.server.api.http.response import Response, StreamingResponse, json_response
from blixard.server.e2b.errors import end_of_stream
from blixard.server.e2b.frames import STREAM_TYPE, EnvelopeReader, encode_frame
from blixard.server.e2b.request import BODY_HINT, MAX_BODY_BYTES, WAIT_SECONDS, E2bRequest
from blixard.server.e2b.template_context import HOME

T = TypeVar("T")
FIRST_OUTPUT_SECONDS = 0.02
"""How long starting a program waits for output, so that a fast one completes in a single call.

A nonzero wait also means that it is not a background program, which would keep an idle sandbox running.
"""
LINGER_SECONDS = 30.0
"""Longest wait for the output of ``command &`` after the shell has exited. E2B waits until the command times out."""
STATUS_RETENTION = dt.timedelta(seconds=30)
"""How long after a program's exit a client can still connect to it and get its status, as on E2B."""
_STOPPED = encode_frame(
    {
        "error": {
            "code": "unavailable",
            "message": "the sandbox was killed or reached its end of life, or it was paused; "
            "output does not extend its timeout, so create it with a longer one or call set_timeout",
        }
    },
    is_last=True,
)
"""Clients use these words for a reset HTTP/2 stream, but do not recognize a closed HTTP/1.1 connection."""
SIGNALS = {"SIGNAL_SIGKILL": 9, "SIGNAL_SIGTERM": 15}
STREAMS = {1: "stdout", 2: "stderr"}


class ProcessConfig(msgspec.Struct, frozen=True):
    cmd: str = ""
    args: tuple[str, ...] = ()
    envs: dict[str, str] = {}
    cwd: str | None = None


class PtySize(msgspec.Struct, frozen=True):
    cols: Cells = 80
    rows: Cells = 24

    @property
    def size(self) -> TerminalSize:
        return TerminalSize(rows=self.rows, columns=self.cols)


class Pty(msgspec.Struct, frozen=True):
    size: PtySize = PtySize()


class ProcessSelector(msgspec.Struct, frozen=True):
    """Identifies a program to clients. ``pid`` is random, not the real PID, and is odd for terminals."""

    pid: Annotated[int, msgspec.Meta(ge=1, lt=1 << 32)]

    @classmethod
    def make(cls, *, is_terminal: bool) -> Self:
        return cls(2 + 2 * secrets.randbelow(1 << 30) + is_terminal)

    @property
    def is_terminal(self) -> bool:
        return self.pid % 2 == 1

    @property
    def program(self) -> str:
        return f"{PREFIX}{self.pid}"


class ProcessInput(msgspec.Struct, frozen=True):
    stdin: str | None = None
    pty: str | None = None

    @property
    def data(self) -> bytes:
        try:
            return base64.b64decode(self.stdin or self.pty or "", validate=True)
        except binascii.Error as error:
            raise InvalidRequest(f"invalid base64 input: {error}", field="input") from None


class StartCall(msgspec.Struct, frozen=True):
    process: ProcessConfig
    pty: Pty | None = None
    stdin: bool = True


class ProcessCall(msgspec.Struct, frozen=True):
    """The request body of the per-program methods, each of which uses a subset of the fields."""

    process: ProcessSelector
    input: ProcessInput = ProcessInput()
    signal: str = "SIGNAL_SIGTERM"
    pty: Pty | None = None


class InputMessage(msgspec.Struct, frozen=True):
    """A ``StreamInput`` message: a program selector, input data or a keepalive."""

    start: ProcessCall | None = None
    data: dict[str, ProcessInput] = {}


def absolute_path(path: str | None) -> str:
    """Return an absolute path, resolving relative paths against the home directory."""
    path = path or "."
    if path == "~" or path.startswith("~/"):
        path = path[2:] or "."
    return posixpath.normpath(posixpath.join(HOME, path))


async def first_message(request: E2bRequest, kind: type[T]) -> T:
    """Return the single request message of a server-streaming call."""
    check_media_type(request.scope, (STREAM_TYPE,))
    reader = EnvelopeReader()
    messages = reader.feed(await read_body(request.scope, request.receive, MAX_BODY_BYTES, hint=BODY_HINT))
    reader.finish()
    if len(messages) != 1:
        raise InvalidRequest(f"expected one message, got {len(messages)}", field="body")
    return decode(msgspec.json.Decoder(kind), messages[0])


def _parse_timeout(header: str) -> float | None:
    """Convert a ``Connect-Timeout-Ms`` header to seconds, or None for no limit."""
    milliseconds = int(header) if header.isascii() and header.isdecimal() and len(header) <= 12 else 0
    return min(milliseconds / 1000, MAX_TIMEOUT_SECONDS) if milliseconds else None


async def start(request: E2bRequest) -> Response:
    params = await first_message(request, StartCall)
    process = ProcessSelector.make(is_terminal=params.pty is not None)
    terminal = None if params.pty is None else params.pty.size.size
    config = params.process
    command = StartProgramRequest(
        id=process.program,
        argv=(config.cmd, *config.args),
        directory=absolute_path(config.cwd or request.directory),
        environment=config.envs if terminal is None else {"TERM": "xterm-256color", **config.envs},
        interactive=params.stdin,
        terminal=terminal,
        timeout=_parse_timeout(request.header("connect-timeout-ms")),
        wait=FIRST_OUTPUT_SECONDS,
        linger=LINGER_SECONDS if terminal is None else None,
    )
    try:
        first = await request.sandboxes.start(request.sandbox, command)
    except InvalidRequest as error:
        if has_reason(error, ErrorReason.MISSING_FILE) and error.field != "argv":
            raise InvalidRequest(f"cwd '{command.directory}' does not exist", field="cwd") from None
        raise
    return StreamingResponse(follow(request, process, first), STREAM_TYPE)


async def connect(request: E2bRequest) -> Response:
    """Attach to a program that is running or has just exited, skipping its earlier output."""
    params = await first_message(request, ProcessCall)
    program = params.process.program
    found = await request.sandboxes.output(request.sandbox, program)
    while found.parts and not found.is_last:
        found = await request.sandboxes.output(request.sandbox, program, after=found.next)
    if found.program.state is not ProgramState.RUNNING:
        if not _has_recent_status(found.program):
            raise NotFound(f"process {params.process.pid} has exited")
        status = msgspec.structs.replace(found.program, timed_out=False, missing_bytes=0)
        found = msgspec.structs.replace(found, program=status, parts=[])
    return StreamingResponse(follow(request, params.process, found), STREAM_TYPE)


def _has_recent_status(program: ProgramView) -> bool:
    if program.exit_code is None or program.ended_at is None or was_stopped(program):
        return False
    return dt.datetime.now(dt.UTC) - program.ended_at < STATUS_RETENTION


async def follow(request: E2bRequest, process: ProcessSelector, output: ProgramOutput) -> AsyncIterator[bytes]:
    """Yield a program's events until it exits. The program keeps running if the client disconnects."""
    header = request.header("keepalive-ping-interval")
    keepalive = min(float(header) if header.isdecimal() and header != "0" else WAIT_SECONDS, WAIT_SECONDS)
    events = encode_frame({"event": {"start": {"pid": process.pid}}})
    try:
        while True:
            for part in output.parts:
                stream = "pty" if process.is_terminal else STREAMS.get(part.stream, "stdout")
                events += encode_frame({"event": {"data": {stream: base64.b64encode(part.data).decode()}}})
            if output.is_last:
                yield events + _exit_events(output.program)
                return
            yield events or encode_frame({"event": {"keepalive": {}}})
            if request.is_stopping:
                yield encode_frame(
                    {"error": {"code": "unavailable", "message": "the server is stopping"}}, is_last=True
                )
                return
            position = output.next
            output = await request.wait(
                lambda seconds, position=position: request.sandboxes.output(  # type: ignore[misc]  # mypy cannot infer this lambda
                    request.sandbox, process.program, after=position, wait=seconds
                ),
                keepalive,
            )
            events = b""
    except Conflict, SandboxNotFound:  # deleted, or paused with its memory
        yield _STOPPED
    except BlixardError as error:
        yield encode_frame(end_of_stream(error), is_last=True)


def was_stopped(program: ProgramView) -> bool:
    """Return whether a program ended because its sandbox was paused or deleted."""
    return (program.problem or "").startswith("the sandbox stopped")


def _exit_events(program: ProgramView) -> bytes:
    """Return the final events for a program that has exited."""
    if was_stopped(program):
        return _STOPPED
    if program.timed_out:
        problem = {"code": "deadline_exceeded", "message": program.problem or "the program timed out"}
        return encode_frame({"error": problem}, is_last=True)
    if program.exit_code is None:
        problem = {"code": "unavailable", "message": program.problem or "the program was lost"}
        return encode_frame({"error": problem}, is_last=True)
    try:
        check_output(program)
    except LimitExceeded as error:  # Clients would present resource_exhausted as a rate limit.
        return encode_frame({"error": {"code": "data_loss", "message": f"{error.message}; {error.hint}"}}, is_last=True)
    end = {"exitCode": program.exit_code, "exited": True, "status": f"exit status {program.exit_code}"}
    if program.problem:
        end["error"] = program.problem
    return encode_frame({"event": {"end": end}}) + encode_frame({}, is_last=True)


async def list_running(request: E2bRequest) -> Response:
    await request.read(dict)
    found = [
        {"pid": int(program.id.removeprefix(PREFIX)), "config": _describe_config(program)}
        for program in await request.sandboxes.programs(request.sandbox)
        if program.id.startswith(PREFIX) and program.state is ProgramState.RUNNING
    ]
    return json_response({"processes": found})


def _describe_config(program: ProgramView) -> ProcessConfig:
    return ProcessConfig(program.argv[0], program.argv[1:], program.environment or {}, program.directory)


async def _write_input(request: E2bRequest, process: ProcessSelector, data: bytes, *, is_last: bool = False) -> None:
    try:
        await request.sandboxes.give(request.sandbox, process.program, data, is_last=is_last)
    except SandboxEnded:
        raise
    except Conflict as error:
        raise NotFound(error.message, hint=error.hint) from None


async def send_input(request: E2bRequest) -> Response:
    params = await request.read(ProcessCall)
    await _write_input(request, params.process, params.input.data)
    return json_response({})


async def close_input(request: E2bRequest) -> Response:
    await _write_input(request, (await request.read(ProcessCall)).process, b"", is_last=True)
    return json_response({})


async def stream_input(request: E2bRequest) -> Response:
    """Forward input to a program as it arrives."""
    reader, process = EnvelopeReader(), None
    async for chunk in read_chunks(request.scope, request.receive, MAX_LOADED_BYTES, hint=BODY_HINT):
        for message in reader.feed(chunk):
            params = decode(msgspec.json.Decoder(InputMessage), message)
            process = process if params.start is None else params.start.process
            for process_input in params.data.values():
                if process is None:
                    raise InvalidRequest("the first message must identify the process", field="start")
                await _write_input(request, process, process_input.data)
    reader.finish()
    return Response(200, encode_frame({}) + encode_frame({}, is_last=True), content_type=STREAM_TYPE)


async def send_signal(request: E2bRequest) -> Response:
    params = await request.read(ProcessCall)
    if params.signal not in SIGNALS:
        raise InvalidRequest(f"{params.signal!r} is not one of {', '.join(SIGNALS)}", field="signal")
    found = await request.sandboxes.signal(request.sandbox, params.process.program, SIGNALS[params.signal])
    if found.state is not ProgramState.RUNNING:
        raise NotFound(f"process {params.process.pid} has exited")
    return json_response({})


async def update(request: E2bRequest) -> Response:
    """Resize a terminal."""
    params = await request.read(ProcessCall)
    if params.pty is not None:
        await request.sandboxes.resize(request.sandbox, params.process.program, params.pty.size.size)
    return json_response({})


CALLS: Mapping[str, Callable[[E2bRequest], Awaitable[Response]]] = {
    "Start": start,
    "Connect": connect,
    "List": list_running,
    "SendInput": send_input,
    "CloseStdin": close_input,
    "StreamInput": stream_input,
    "SendSignal": send_signal,
    "Update": update,
}
