"""The code interpreter API (port 49999), which runs cells in a sandbox's contexts."""

from __future__ import annotations

import ast
import asyncio
import binascii
import codecs
import contextlib
import json
import re
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from typing import NoReturn

import msgspec

from blixard.client.programs import OutputCollector, check_output, run_program
from blixard.domain.cell import (
    CHART_TYPE,
    COLUMNS_TYPE,
    DISPLAY_STREAM,
    LANGUAGE_ALIASES,
    CellError,
    CellEvent,
    Fresh,
    Shown,
    decode_event,
)
from blixard.domain.identifiers.ids import new_id
from blixard.errors import (
    BlixardError,
    Conflict,
    InvalidRequest,
    NotFound,
    NotSupportedHere,
    SandboxEnded,
    SandboxNotFound,
)
from blixard.protocol.boxes import ProgramOutput, SandboxState, StartProgramRequest
from blixard.protocol.cells import DEFAULT_CONTEXT, RunCellRequest
from blixard.server.api.http.response import Response, StreamingResponse, json_response
from blixard.server.api.operation import get_exchange
from blixard.server.api.waits import ClientDisconnected
from blixard.server.e2b.programs import FIRST_OUTPUT_SECONDS, absolute_path, was_stopped
from blixard.server.e2b.request import E2bRequest
from blixard.server.e2b.template_context import HOME

LINES_TYPE = "application/x-ndjson"
LANGUAGES = ("python", "bash")
"""The languages that need no Jupyter kernel."""
_LANGUAGE = re.compile(r"[a-z][a-z0-9_-]{0,23}")
_ESCAPE = re.compile(r"""\\[\\'"bfnrtvxuU]""")
_STRING = re.compile(r"""'[^'\\\n]*'|"[^"\\\n]*\"""")
"""One string literal without its escapes. The text is a sandbox's, so no other expression may reach the parser."""
_LIST_KERNELS = """from jupyter_client.kernelspec import KernelSpecManager
print(*(each["spec"]["language"].lower() for each in KernelSpecManager().get_all_specs().values()))"""
MAX_DIRECTORY_BYTES = 100
MAX_COUNTED = 10_000
"""Maximum number of contexts with an execution count. Beyond it, all counts are reset."""
GRACE_SECONDS = 5.0
"""Grace period for an interrupted cell before its interpreter is terminated."""
STOP_SECONDS = 10.0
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
    CHART_TYPE: "chart",
    COLUMNS_TYPE: "data",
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
    def default(cls, language: str) -> CodeContext:
        """Return the context of cells that name only a language. TypeScript shares JavaScript's."""
        language = "javascript" if language == "typescript" else language
        return cls.from_id(DEFAULT_CONTEXT if language in LANGUAGES else f"{language}.default.{HOME.encode().hex()}")

    @classmethod
    def from_id(cls, name: str) -> CodeContext:
        """Decode a context id. Raises ``NotFound``."""
        language, _, rest = name.partition(".")
        try:
            directory = bytes.fromhex(rest.partition(".")[2]).decode()
        except binascii.Error, ValueError:
            directory = ""
        if name == DEFAULT_CONTEXT:
            return cls(name, LANGUAGES[0], HOME)
        if not _LANGUAGE.fullmatch(language) or not directory:
            raise NotFound(f"context {name!r} not found", hint="create a context first")
        return cls(name, language, directory)


def check_language(name: str | None) -> str:
    """Return the normalized language name. Raises ``NotSupportedHere`` for an invalid name."""
    language = (name or LANGUAGES[0]).lower()
    if not _LANGUAGE.fullmatch(language):
        raise NotSupportedHere(
            f"the language {language[:40]!r} is not supported", hint="pass the name of its Jupyter kernel"
        )
    return LANGUAGE_ALIASES.get(language, language)


def unquote(text: str) -> str:
    """Return the value of a string literal, and any other text unchanged. E2B shows strings without quotes."""
    if text.startswith(("'", '"')) and _STRING.fullmatch(_ESCAPE.sub("_", text)):
        with contextlib.suppress(SyntaxError, ValueError):  # an invalid escape, a NUL or a lone surrogate
            value: str = ast.literal_eval(text)
            return value.encode().decode()
    return text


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
                for name in known.keys() & {"json", "chart", "data"}:
                    with contextlib.suppress(ValueError, RecursionError):  # a cell can display anything
                        known[name] = json.loads(known.pop(name))
                if "text" in known:
                    known["text"] = unquote(known["text"])
                return encode_line("result", is_main_result=shown.is_value, **known)
            case CellError() as error:
                return encode_line("error", name=error.name, value=error.value, traceback=error.traceback)
            case Fresh() as fresh:
                return self._encode_text(2, f"the variables of this context were lost: {fresh.reason}\n")


def encode_line(kind: str, **fields: object) -> bytes:
    line = msgspec.json.encode({"type": kind, **fields})
    for separator in "\x85\u2028\u2029":  # JSON allows these in a string, but E2B's Python client splits lines there.
        line = line.replace(separator.encode(), b"\\u%04x" % ord(separator))
    return line + b"\n"


async def _list_kernels(request: E2bRequest) -> list[str]:
    """Return the languages of the sandbox's Jupyter kernels."""
    command = StartProgramRequest(
        id=new_id("program"), argv=("python3", "-c", _LIST_KERNELS), directory="/", timeout=60
    )
    output = OutputCollector()
    with contextlib.suppress(InvalidRequest):  # the image has no Python
        await run_program(request.sandboxes, request.sandbox, command, output.add)
    return sorted(filter(_LANGUAGE.fullmatch, output.text(1).split()))


async def break_stream(request: E2bRequest) -> NoReturn:
    """Drop the connection once the sandbox has stopped. Clients then check its health, and report it as killed."""
    with contextlib.suppress(BlixardError, TimeoutError):
        async with asyncio.timeout(STOP_SECONDS):
            while (await request.sandboxes.get(request.sandbox)).state is SandboxState.RUNNING:  # noqa: ASYNC110 -- the state is in another process
                await asyncio.sleep(0.05)
    if (connection := get_exchange(request.scope).connection) is not None:
        connection.abort()
    raise ClientDisconnected


class CellPort:
    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()

    async def execute(self, request: E2bRequest) -> Response:
        """Run a cell. It is interrupted if the client disconnects."""
        params = await request.read(ExecuteCall)
        context = (
            CodeContext.from_id(params.context_id)
            if params.context_id
            else CodeContext.default(check_language(params.language))
        )
        language = check_language(params.language or context.language)
        code = {"python": "", "bash": "%%bash\n"}.get(language, f"%%kernel {language}\n") + params.code
        setup_output = await self._ensure_context(request, context)
        return StreamingResponse(self._run(request, context, code, params.env_vars or {}, setup_output), LINES_TYPE)

    async def _ensure_context(self, request: E2bRequest, context: CodeContext) -> bytes:
        """Create the context in its directory if necessary. Return the output, which may report lost variables."""
        if any(known.name == context.id for known in await request.sandboxes.contexts(request.sandbox)):
            return b""
        code = f"import os\nos.chdir({context.cwd!r})\n__extra_results__.is_enabled = True"
        if context.language not in LANGUAGES:
            code += f"\n__kernel__({context.language!r}, '')"
        try:
            return await self._prepare(request, context, code)
        except InvalidRequest, NotSupportedHere:
            await request.sandboxes.end_context(request.sandbox, context.id)
            raise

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
            error = msgspec.json.decode(problem)
            kind = NotSupportedHere if error["name"] == "NoSuchKernel" else InvalidRequest
            raise kind(f"cannot start the context: {error['value']}")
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
            if was_stopped(output.program):
                variables = {}  # restoring them would resume the sandbox
                await break_stream(request)
            check_output(output.program)
            if output.program.problem:
                yield encode_line("error", name="Interrupted", value=output.program.problem, traceback="")
            if len(self._counts) > MAX_COUNTED:
                self._counts.clear()
            self._counts[request.sandbox, context.id] += 1
            yield encode_line("number_of_executions", execution_count=self._counts[request.sandbox, context.id])
        except BlixardError as error:
            is_finished = True
            if isinstance(error, Conflict | SandboxNotFound) and not request.is_stopping:  # deleted or paused
                variables = {}
                await break_stream(request)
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
        """List the default context of each language, which starts on first use, and then the others."""
        found = [CodeContext.default(language) for language in (LANGUAGES[0], *await _list_kernels(request))]
        for known in await request.sandboxes.contexts(request.sandbox):
            try:
                found.append(CodeContext.from_id(known.name))
            except NotFound:  # not created by an E2B client
                continue
        return json_response(list(dict.fromkeys(found)))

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
        if context == CodeContext.default(context.language):
            return context
        if all(known.name != name for known in await request.sandboxes.contexts(request.sandbox)):
            raise NotFound(f"context {name!r} not found", hint="create a context first")
        return context
