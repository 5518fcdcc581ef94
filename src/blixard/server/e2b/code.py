"""The code interpreter API (port 49999), which runs cells in a sandbox's contexts."""

from __future__ import annotations

import binascii
import codecs
import json
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping

import msgspec

from blixard.domain.cell import DISPLAY_STREAM, CellError, CellEvent, Fresh, Shown, decode_event
from blixard.domain.identifiers.ids import new_id
from blixard.errors import BlixardError, Conflict, InvalidRequest, NotFound, NotSupportedHere, SandboxEnded
from blixard.protocol.boxes import ProgramOutput
from blixard.protocol.cells import DEFAULT_CONTEXT, RunCellRequest
from blixard.server.api.http.response import Response, StreamingResponse, json_response
from blixard.server.e2b.programs import FIRST_OUTPUT_SECONDS, absolute_path
from blixard.server.e2b.request import E2bRequest
from blixard.server.e2b.template_steps import HOME

LINES_TYPE = "application/x-ndjson"
LANGUAGES = ("python", "bash")
MAX_DIRECTORY_BYTES = 100
MAX_COUNTED = 10_000
"""Maximum number of contexts with an execution count. Beyond it, all counts are reset."""
GRACE_SECONDS = 5.0
"""Grace period for an interrupted cell before its interpreter is terminated."""
STREAMS = {1: "stdout", 2: "stderr"}
FIELDS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "text/latex": "latex",
    "application/json": "json",
    "application/javascript": "javascript",
}
_SET = """import os
os._before = {name: os.environ.get(name) for name in VARIABLES}
os.environ.update(VARIABLES)"""
_RESTORE = """import os
for name, value in os.__dict__.pop("_before", {}).items():
    os.environ.pop(name, None) if value is None else os.environ.__setitem__(name, value)"""


class ExecuteCall(msgspec.Struct, frozen=True):
    code: str
    context_id: str | None = None
    language: str | None = None
    env_vars: dict[str, str] | None = None


class NewContextCall(msgspec.Struct, frozen=True):
    language: str | None = None
    cwd: str | None = None


class CodeContext(msgspec.Struct, frozen=True):
    """A context as clients see it. The id encodes the language and directory, so the server stores neither."""

    id: str
    language: str
    cwd: str

    @classmethod
    def from_params(cls, params: NewContextCall) -> CodeContext:
        directory = absolute_path(params.cwd)
        if len(directory.encode()) > MAX_DIRECTORY_BYTES:
            raise InvalidRequest(f"cwd is longer than {MAX_DIRECTORY_BYTES} bytes", field="cwd")
        language = check_language(params.language)
        return cls(f"{language}.{secrets.token_hex(6)}.{directory.encode().hex()}", language, directory)

    @classmethod
    def from_id(cls, name: str) -> CodeContext:
        """Decode a context id. Raises ``NotFound``."""
        language, _, rest = name.partition(".")
        try:
            directory = bytes.fromhex(rest.partition(".")[2]).decode()
        except (binascii.Error, ValueError):
            directory = ""
        if name == DEFAULT_CONTEXT:
            return cls(name, LANGUAGES[0], HOME)
        if language not in LANGUAGES or not directory:
            raise NotFound(f"context {name!r} not found", hint="create a context first")
        return cls(name, language, directory)


def check_language(name: str | None) -> str:
    """Return the normalized language name. Raises ``NotSupportedHere`` for an unsupported language."""
    language = (name or LANGUAGES[0]).lower()
    if language not in LANGUAGES:
        raise NotSupportedHere(f"the language {language} is not supported", hint="run the code as a command")
    return language


class CellLines:
    """Converts a cell's output to the JSON lines that clients expect."""

    def __init__(self) -> None:
        decoder = codecs.getincrementaldecoder("utf-8")
        self._decoders = {number: decoder(errors="replace") for number in STREAMS}
        self._event = bytearray()

    def add(self, output: ProgramOutput) -> bytes:
        lines = []
        for part in output.parts:
            if part.stream != DISPLAY_STREAM:
                lines.append(self._encode_text(part.stream, self._decoders[part.stream].decode(part.data)))
                continue
            self._event += part.data
            if part.data.endswith(b"\n"):
                lines.append(self._encode_event(bytes(self._event)))
                self._event.clear()
        return b"".join(lines)

    @staticmethod
    def _encode_text(stream: int, text: str) -> bytes:
        return encode_line(STREAMS[stream], text=text, timestamp=time.time_ns()) if text else b""

    def _encode_event(self, event: bytes) -> bytes:
        found: CellEvent = decode_event(event)
        match found:
            case Shown() as shown:
                known = {FIELDS[kind]: value for kind, value in shown.data.items() if kind in FIELDS}
                if "json" in known:
                    known["json"] = json.loads(known["json"])
                return encode_line("result", is_main_result=shown.is_value, **known)
            case CellError() as error:
                return encode_line("error", name=error.name, value=error.value, traceback=error.traceback)
            case Fresh() as fresh:
                return self._encode_text(2, f"the variables of this context were lost: {fresh.reason}\n")


def encode_line(kind: str, **fields: object) -> bytes:
    return msgspec.json.encode({"type": kind, **fields}) + b"\n"


class CellPort:
    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()

    async def execute(self, request: E2bRequest) -> Response:
        """Run a cell. It is interrupted if the client disconnects."""
        params = await request.read(ExecuteCall)
        context = CodeContext.from_id(params.context_id or DEFAULT_CONTEXT)
        language = check_language(params.language or context.language)
        code = f"%%bash\n{params.code}" if language == "bash" else params.code
        setup_output = await self._ensure_context(request, context)
        return StreamingResponse(self._run(request, context, code, params.env_vars or {}, setup_output), LINES_TYPE)

    async def _ensure_context(self, request: E2bRequest, context: CodeContext) -> bytes:
        """Create the context in its directory if necessary. Return the output, which may report lost variables."""
        if any(known.name == context.id for known in await request.sandboxes.contexts(request.sandbox)):
            return b""
        return await self._prepare(request, context, f"import os\nos.chdir({context.cwd!r})")

    async def _prepare(self, request: E2bRequest, context: CodeContext, code: str) -> bytes:
        """Run setup code in a scratch namespace and return its output. Raises ``InvalidRequest`` if it fails."""
        cell_request = RunCellRequest(
            id=new_id("cell"), code=f"exec({code!r}, {{}})", context=context.id, wait=GRACE_SECONDS
        )
        output, setup_output = await self._start(request, cell_request), b""
        lines = CellLines()
        while True:
            setup_output += lines.add(output)
            if output.is_last:
                break
            output = await request.sandboxes.output(
                request.sandbox, cell_request.id, after=output.next, wait=GRACE_SECONDS
            )
        if problem := next((text for text in setup_output.splitlines() if b'"type":"error"' in text), None):
            raise InvalidRequest(f"cannot start the context: {msgspec.json.decode(problem)['value']}", field="cwd")
        return setup_output

    async def _start(self, request: E2bRequest, cell_request: RunCellRequest) -> ProgramOutput:
        """Start a cell once the previous one has finished."""
        while True:
            try:
                return await request.wait(lambda _: request.sandboxes.run_cell(request.sandbox, cell_request))
            except Conflict as error:
                if isinstance(error, SandboxEnded) or request.is_stopping:
                    raise

    async def _run(
        self, request: E2bRequest, context: CodeContext, code: str, variables: Mapping[str, str], setup_output: bytes
    ) -> AsyncIterator[bytes]:
        """Run a cell and yield its output lines, preceded by the setup output ``setup_output``."""
        cell_request = RunCellRequest(id=new_id("cell"), code=code, context=context.id, wait=FIRST_OUTPUT_SECONDS)
        lines, is_finished = CellLines(), False
        try:
            if setup_output:
                yield setup_output
            if variables:
                yield await self._prepare(request, context, _SET.replace("VARIABLES", repr(dict(variables))))
            output = await self._start(request, cell_request)
            while True:
                if text := lines.add(output):
                    yield text
                if output.is_last:
                    break
                position = output.next
                output = await request.wait(
                    lambda seconds, position=position: request.sandboxes.output(  # type: ignore[misc]  # mypy cannot infer it
                        request.sandbox, cell_request.id, after=position, wait=seconds
                    )
                )
            is_finished = True
            if output.program.problem:
                yield encode_line("error", name="Interrupted", value=output.program.problem, traceback="")
            if len(self._counts) > MAX_COUNTED:
                self._counts.clear()
            self._counts[request.sandbox, context.id] += 1
            yield encode_line("number_of_executions", execution_count=self._counts[request.sandbox, context.id])
        except BlixardError as error:
            is_finished = True
            yield encode_line("error", name=type(error).__name__, value=error.message, traceback=error.hint or "")
        finally:
            if not is_finished:
                await self._interrupt(request, context, cell_request.id)
            if variables:
                await self._restore(request, context)

    async def _restore(self, request: E2bRequest, context: CodeContext) -> None:
        cell_request = RunCellRequest(id=new_id("cell"), code=f"exec({_RESTORE!r}, {{}})", context=context.id, wait=1.0)
        try:
            await request.sandboxes.run_cell(request.sandbox, cell_request)
        except BlixardError:  # The sandbox has stopped, so there is no environment to restore.
            return

    async def _interrupt(self, request: E2bRequest, context: CodeContext, cell: str) -> None:
        """Stop a cell whose client has disconnected, so that the context is free for the next one."""
        try:
            await request.sandboxes.signal(request.sandbox, cell, 2)
            position, deadline = 0, time.monotonic() + GRACE_SECONDS
            while (remaining := deadline - time.monotonic()) > 0:
                output = await request.sandboxes.output(request.sandbox, cell, after=position, wait=remaining)
                if output.is_last:
                    return
                position = output.next
            await request.sandboxes.end_context(request.sandbox, context.id)
        except BlixardError:  # The cell never started, or its sandbox has stopped.
            return

    # -- contexts ----------

    async def create(self, request: E2bRequest) -> Response:
        context = CodeContext.from_params(await request.read(NewContextCall))
        await self._ensure_context(request, context)
        return json_response(context)

    async def list_all(self, request: E2bRequest) -> Response:
        found = []
        for known in await request.sandboxes.contexts(request.sandbox):
            try:
                found.append(CodeContext.from_id(known.name))
            except NotFound:  # not created by an E2B client
                continue
        return json_response(found)

    async def end(self, request: E2bRequest, name: str) -> Response:
        await self._find(request, name)
        await request.sandboxes.end_context(request.sandbox, name)
        return Response(204)

    async def restart(self, request: E2bRequest, name: str) -> Response:
        context = await self._find(request, name)
        await request.sandboxes.end_context(request.sandbox, name)
        await self._ensure_context(request, context)
        return Response(204)

    async def _find(self, request: E2bRequest, name: str) -> CodeContext:
        context = CodeContext.from_id(name)
        if all(known.name != name for known in await request.sandboxes.contexts(request.sandbox)):
            raise NotFound(f"context {name!r} not found", hint="create a context first")
        return context
