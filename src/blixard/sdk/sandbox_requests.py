"""Request builders and result types shared by ``Sandbox`` and ``AsyncSandbox``."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict, cast

import msgspec

from blixard.client.images import PROGRESS_SECONDS, OnProgress
from blixard.client.programs import OutputCollector, Show, check_output
from blixard.client.submission import upload_inputs
from blixard.domain.cell import DISPLAY_STREAM
from blixard.domain.identifiers.ids import new_id
from blixard.domain.image import Image
from blixard.domain.job_io.manifest import expand_directories
from blixard.domain.job_limits import Limit, Share
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.options import SANDBOX_OPTIONS, read_spec
from blixard.domain.spec import JobSpec
from blixard.domain.values.json_view import JsonView
from blixard.domain.values.option_values import Key
from blixard.errors import BlixardError, CommandFailed, InvalidRequest
from blixard.protocol.boxes import (
    CreateSandboxRequest,
    ProgramOutput,
    ProgramState,
    ProgramView,
    SandboxState,
    SandboxView,
    StartProgramRequest,
    check_supported,
)
from blixard.sdk.copying.inputs import complete_inputs

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.sdk.options import OptionArguments

SHELL = ("/bin/sh", "-c")


class SandboxOptions(TypedDict, total=False):
    """The job options that also apply to sandboxes, with the same meaning. See ``SANDBOX_OPTIONS``."""

    queue: str
    isolation: str
    env: Mapping[str, str]
    allow_read: Sequence[str | os.PathLike[str]]
    allow_write: Sequence[str | os.PathLike[str]]
    allow_net: bool | list[str] | tuple[str, ...]
    input: Sequence[str | os.PathLike[str]] | Mapping[str, str | os.PathLike[str]]
    labels: Mapping[str, str]
    limits: Sequence[Limit | str]
    share: Share | Key | None
    cpus: float
    memory_mb: int
    image: Image | str
    secrets: Sequence[str]
    tags: Sequence[str]


class CommandResult(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The result of a command.

    ``problem`` explains why the command was terminated, if it was. ``missing_bytes`` is the amount of its output that
    was dropped. Any other command whose output is incomplete raises ``LimitExceeded``.
    """

    exit_code: int
    stdout: str
    stderr: str
    problem: str | None = None
    missing_bytes: int = 0


def make_command_result(program: ProgramView, collector: OutputCollector, *, check: bool) -> CommandResult:
    """Return the result of a finished command. Raises ``CommandFailed`` if it failed and ``check`` is true."""
    check_output(program)
    exit_code = 1 if program.exit_code is None else program.exit_code
    result = CommandResult(
        exit_code=exit_code,
        stdout=collector.text(1),
        stderr=collector.text(2),
        problem=program.problem,
        missing_bytes=program.missing_bytes,
    )
    if check and (exit_code or program.problem):
        raise CommandFailed(
            f"{' '.join(program.argv)[:200]!r} failed with exit code {exit_code}"
            + (f": {program.problem}" if program.problem else "")
            + (f"\n{result.stderr[-2000:].rstrip()}" if result.stderr else ""),
            exit_code=exit_code,
        )
    return result


def get_exit_code(program: ProgramView) -> int | None:
    """Return the exit code, or None while the command is running."""
    return None if program.state is ProgramState.RUNNING else 1 if program.exit_code is None else program.exit_code


def build_sandbox_request(
    name: str | None,
    files: Mapping[str, str | bytes] | None,
    idle_timeout: float,
    keep: float,
    options: SandboxOptions,
) -> tuple[CreateSandboxRequest, dict[str, Path | bytes]]:
    """Return the request for a new sandbox and the files to upload. Raises ``InvalidRequest`` for an invalid option."""
    from blixard.sdk.options import JobOptions

    for option in sorted(set(options) - SANDBOX_OPTIONS):
        raise InvalidRequest(
            f"sandboxes do not support the option {option!r}",
            field=option,
            hint=f"choose from {', '.join(sorted(SANDBOX_OPTIONS))}",
        )
    if not isinstance(files, Mapping | None):
        raise InvalidRequest(f"files must map paths to contents, got {type(files).__name__}", field="files")
    image = options.get("image")
    if isinstance(image, Image):  # Unlike a job's image, a sandbox's image may include files.
        options = {**options, "image": msgspec.structs.replace(image, files=None)}
    parsed = JobOptions().changed(cast("OptionArguments", options))
    parsed.check_paths()
    check_supported(parsed.isolation)
    request = request_from_spec(
        parsed.spec("sandbox", FunctionPayload(function="sandbox:keep")),
        image=image,
        name=name,
        files={path: to_bytes(data) for path, data in (files or {}).items()},
        idle_timeout=idle_timeout,
        keep=keep,
        temporary=name is None,
    )
    return request, parsed.files


def request_from_spec(spec: JobSpec, **fields: Any) -> CreateSandboxRequest:  # ``fields`` are passed to the request.
    """Build a sandbox request from a job spec's options. ``fields`` adds or replaces fields of the request."""
    options: dict[str, Any] = {name: value for name, value in read_spec(spec).items() if name in SANDBOX_OPTIONS}
    grants = msgspec.structs.replace(spec.grants, here=None)
    return CreateSandboxRequest(id=new_id("box"), environment=spec.environment, grants=grants, **options | fields)


async def create_sandbox(
    client: AsyncClient,
    request: CreateSandboxRequest,
    inputs: Mapping[str, Path] | Mapping[str, Path | bytes],
    on_progress: OnProgress | None = None,
) -> SandboxView:
    """Upload ``inputs``, which are keyed by their path in the sandbox, and create the sandbox.

    ``on_progress`` regularly receives the reason why it has not started yet.
    """
    uploaded = await upload_inputs(client, inputs, "input", logging.getLogger(__name__).warning)
    listed = (*request.inputs, *uploaded)
    files = await expand_directories(listed, client.get_blob)
    image = await client.images.upload(request.image) if isinstance(request.image, Image) else request.image
    request = msgspec.structs.replace(request, inputs=files, image=image)
    view = await _create_reporting(client, request, on_progress)
    await complete_inputs(client, view.id, listed, inputs)
    return view


async def _create_reporting(
    client: AsyncClient, request: CreateSandboxRequest, on_progress: OnProgress | None
) -> SandboxView:
    if on_progress is None:
        return await client.sandboxes.create(request)
    reporting = asyncio.create_task(_report_progress(client, request.id, on_progress), name="report progress")
    try:
        return await client.sandboxes.create(request)
    finally:
        reporting.cancel()


async def _report_progress(client: AsyncClient, sandbox: str, on_progress: OnProgress) -> None:
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        with contextlib.suppress(BlixardError):  # Errors are reported when the sandbox is created.
            if (view := await client.sandboxes.get(sandbox)).state is SandboxState.PENDING:
                on_progress(f"the sandbox is {view.reason}")


def build_command_request(
    command: str | Sequence[str],
    *,
    cwd: str = ".",
    env: Mapping[str, str] | None = None,
    stdin: str | bytes = b"",
    timeout: float | None = None,
    background: bool = True,
    interactive: bool = False,
) -> StartProgramRequest:
    if interactive and not background:
        raise InvalidRequest(
            "interactive input requires a background command",
            field="interactive",
            hint="also set background=True",
        )
    return StartProgramRequest(
        id=new_id("program"),
        argv=(*SHELL, command) if isinstance(command, str) else tuple(command),
        directory=cwd,
        environment=dict(env or {}),
        input=to_bytes(stdin),
        interactive=interactive,
        timeout=timeout,
    )


class TextReader:
    """Incrementally decodes UTF-8 output, whose chunks may split a character."""

    def __init__(self) -> None:
        self._decoders = {stream: codecs.getincrementaldecoder("utf-8")("replace") for stream in (1, 2, DISPLAY_STREAM)}

    def add(self, stream: int, data: bytes) -> str:
        return self._decoders[stream].decode(data)

    def read(self, output: ProgramOutput) -> str:
        """Return the combined text of stdout and stderr. Raises ``LimitExceeded`` where dropped output begins."""
        if not output.parts:
            check_output(output.program)
        return "".join(self.add(part.stream, part.data) for part in output.parts)


def text_callback(show: Callable[[str], object] | None) -> Show | None:
    """Wrap a text callback so that it accepts chunks of raw output."""
    if show is None:
        return None
    reader = TextReader()
    return lambda stream, data: show(text) if (text := reader.add(stream, data)) else None


def to_bytes(value: str | bytes) -> bytes:
    if isinstance(value, str):
        return value.encode()
    try:
        memoryview(value)
    except TypeError:
        raise InvalidRequest(
            f"expected str or bytes, got {type(value).__name__}",
            hint=(
                "for a file, pass Path(name).read_bytes(); for other values, pass a string such as json.dumps(value)"
            ),
        ) from None
    return value
