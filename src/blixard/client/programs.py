"""Runs commands in a sandbox and streams their output."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.rules.error_reasons import ErrorReason, with_reason
from blixard.domain.rules.limits import MAX_PROGRAM_OUTPUT_BYTES, POLL_SECONDS
from blixard.domain.text.quantities import format_size
from blixard.errors import BlixardError, Conflict, LimitExceeded
from blixard.protocol.boxes import ProgramOutput, ProgramView, StartProgramRequest, TerminalSize

if TYPE_CHECKING:
    from blixard.client.sandboxes import BlockingSandboxes, SandboxCalls

Show = Callable[[int, bytes], object]
"""An output callback, called with the stream number (1 for stdout, 2 for stderr) and a chunk of bytes."""


class OutputCollector:
    """Collects a command's output, also passing it to ``show`` as it arrives."""

    def __init__(self, show: Show | None = None) -> None:
        self._chunks: dict[int, list[bytes]] = {1: [], 2: []}
        self._show = show

    def add(self, stream: int, data: bytes) -> object:
        """Append a chunk of output and return the result of ``show``."""
        self._chunks[stream].append(data)
        return None if self._show is None else self._show(stream, data)

    def text(self, stream: int) -> str:
        return b"".join(self._chunks[stream]).decode(errors="replace")


def check_output(program: ProgramView) -> None:
    """Raise ``LimitExceeded`` if output was dropped, unless the program's ``problem`` already reports a failure."""
    if program.missing_bytes and not program.problem:
        state = "is still running" if program.exit_code is None else f"ended with exit code {program.exit_code}"
        error = LimitExceeded(
            f"the program {state}, but its output is incomplete: {format_size(program.missing_bytes)} did not fit in "
            f"the limit of {format_size(MAX_PROGRAM_OUTPUT_BYTES)}, or on the disk",
            hint="write the output to a file in the sandbox, and copy that file",
        )
        raise with_reason(error, ErrorReason.MISSING_OUTPUT)


async def run_program(sandboxes: SandboxCalls, sandbox: str, request: StartProgramRequest, show: Show) -> ProgramView:
    """Run a command and stream its output until it exits. Cancelling this call terminates the command."""
    starting = sandboxes.start(sandbox, msgspec.structs.replace(request, wait=POLL_SECONDS))
    return await follow_after_start(sandboxes, sandbox, request.id, starting, show, signal.SIGTERM)


async def follow_after_start(
    sandboxes: SandboxCalls, sandbox: str, program: str, starting: Awaitable[ProgramOutput], show: Show, number: int
) -> ProgramView:
    """Await a command's start and stream its output until it exits. If interrupted, send it signal ``number``."""
    try:
        return await follow_program(sandboxes, sandbox, program, show, await starting)
    except BlixardError:
        raise
    except BaseException:
        await asyncio.gather(sandboxes.signal(sandbox, program, number), return_exceptions=True)
        raise


def follow_blocking(
    sandboxes: BlockingSandboxes,
    sandbox: str,
    program: str,
    start: Callable[[], ProgramOutput],
    show: Show,
    number: int,
) -> ProgramView:
    """Start a command and stream its output synchronously. If interrupted, send it signal ``number``.

    ``show`` runs in the calling thread, so it may use the client.
    """
    try:
        found = start()
        while True:
            for part in found.parts:
                show(part.stream, part.data)
            if found.is_last:
                return found.program
            found = sandboxes.output(sandbox, program, after=found.next, wait=POLL_SECONDS)
    except BlixardError:
        raise
    except BaseException:
        with contextlib.suppress(BlixardError):
            sandboxes.signal(sandbox, program, number)
        raise


class InteractiveProgram:
    """Controls the standard input, signals and terminal size of a running command."""

    def __init__(self, sandboxes: SandboxCalls, sandbox: str, program: str) -> None:
        self._sandboxes = sandboxes
        self._names = (sandbox, program)
        self._offset = 0

    async def give(self, data: bytes) -> None:
        """Write to standard input, or close it if ``data`` is empty. Raises ``ConnectionError`` after exit."""
        try:
            await self._sandboxes.give(*self._names, data, at=self._offset, is_last=not data)
        except Conflict as error:
            raise ConnectionError(str(error)) from error
        self._offset += len(data)

    async def signal(self, number: int) -> None:
        await self._sandboxes.signal(*self._names, number)

    async def resize(self, rows: int, columns: int) -> None:
        await self._sandboxes.resize(*self._names, TerminalSize(rows=rows, columns=columns))


async def follow_program(
    sandboxes: SandboxCalls, sandbox: str, program: str, show: Show, found: ProgramOutput | None = None
) -> ProgramView:
    """Pass a command's output to ``show`` until it exits, and return its final state.

    If ``found`` is passed, streaming continues from that page. If ``show`` returns an awaitable, it is awaited.
    """
    found = found or await sandboxes.output(sandbox, program, wait=POLL_SECONDS)
    while True:
        for part in found.parts:
            shown = show(part.stream, part.data)
            if isinstance(shown, Awaitable):
                await shown
        if found.is_last:
            return found.program
        found = await sandboxes.output(sandbox, program, after=found.next, wait=POLL_SECONDS)
