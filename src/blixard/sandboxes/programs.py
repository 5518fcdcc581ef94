"""Host-side state, input and output of a sandbox's programs."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import struct
import tempfile
import time
from pathlib import Path
from typing import IO

import msgspec

from blixard.domain.cell import DISPLAY_STREAM, CellEvent, encode_event
from blixard.domain.job_io.log import MESSAGE_PREFIX
from blixard.domain.rules.limits import KIB, MAX_CELL_RESULT_BYTES, MAX_PROGRAM_OUTPUT_BYTES, MIB, POLL_SECONDS
from blixard.errors import Conflict, InvalidRequest
from blixard.execution.backends.contract import OutputStream
from blixard.execution.backends.masking import Masker
from blixard.protocol.boxes import (
    GiveInputRequest,
    OutputPart,
    ProgramOutput,
    ProgramState,
    ProgramView,
    StartProgramRequest,
)
from blixard.sandboxes.agent.messages import INPUT_WINDOW

STREAMS = {1: OutputStream.STDOUT, 2: OutputStream.STDERR}
MAX_PART_BYTES = 64 * KIB
COALESCE_SECONDS = 0.005
"""Delay after the first output. More output or the exit often follows immediately, which saves the client a call."""
READ_BYTES = 1 * MIB
"""Maximum bytes of output per response."""
IN_MEMORY_BYTES = 16 * KIB
"""Output up to this size is kept in memory instead of in a file."""
OUTPUT_CUT = (
    f"{MESSAGE_PREFIX}the command has exited, but a background process keeps its output open; later output is not "
    "shown. Redirect that output to a file, or end the command with `wait`\n"
).encode()
_HEAD = struct.Struct("!BI")


class SavedProgram(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a program whose VM is saved, except for its output."""

    number: int
    request: StartProgramRequest
    view: ProgramView
    seconds_left: float | None
    spool: tuple[int, int, int, int]
    flow_control: tuple[int, int, int]
    unmasked: dict[OutputStream, bytes]
    """Output that may be the start of a secret."""


class Spool:
    """A program's ordered output. Large output spills to a temporary file that lasts no longer than this process."""

    def __init__(self, directory: Path) -> None:
        self._file = tempfile.SpooledTemporaryFile(  # noqa: SIM115 -- open for as long as the program is retained
            IN_MEMORY_BYTES, dir=str(directory), buffering=0
        )
        self._kept = 0
        self._display_bytes = 0
        self._start = 0
        """The output position at which the file starts. Earlier output was discarded."""
        self.size = 0
        self.missing = 0

    def add(self, stream: int, data: bytes) -> None:
        """Append output up to ``MAX_PROGRAM_OUTPUT_BYTES``, and count what is dropped as ``missing``."""
        kept = b"" if self._file.closed else data[: MAX_PROGRAM_OUTPUT_BYTES - self._kept]
        for start in range(0, len(kept), MAX_PART_BYTES):
            part = kept[start : start + MAX_PART_BYTES]
            try:
                self._write(_HEAD.pack(stream, len(part)) + part)
            except OSError:  # the disk is full
                kept = kept[:start]
                break
        self._kept += len(kept)
        self.missing += len(data) - len(kept)

    def add_display(self, line: bytes) -> None:
        """Append a cell's displayed value in full, or drop it if it does not fit."""
        if self._file.closed or self._display_bytes + len(line) > MAX_CELL_RESULT_BYTES:
            self.missing += len(line)
            return
        start = self.size
        try:
            for offset in range(0, len(line), MAX_PART_BYTES):
                part = line[offset : offset + MAX_PART_BYTES]
                self._write(_HEAD.pack(DISPLAY_STREAM, len(part)) + part)
            self._display_bytes += len(line)
        except OSError:  # the disk is full
            self.size = start
            self.missing += len(line)

    def _write(self, record: bytes) -> None:
        """Append a record. After a partial write, the next record overwrites the fragment."""
        self._file.seek(self.size - self._start)
        if self._file.write(record) != len(record):
            raise OSError("short write")
        self.size += len(record)

    def read(self, after: int) -> tuple[list[OutputPart], int]:
        """Return the output from position ``after``, and the next position.

        Raise ``InvalidRequest`` if ``after`` is not at a record boundary.
        """
        if self._file.closed:  # the sandbox was deleted while a client was waiting
            return [], after
        after = max(after, self._start)
        if after >= self.size:
            return [], after
        self._file.seek(after - self._start)
        data = self._file.read(min(READ_BYTES, self.size - after))
        parts, offset = [], 0
        while offset + _HEAD.size <= len(data):
            stream, length = _HEAD.unpack_from(data, offset)
            if stream not in (1, 2, DISPLAY_STREAM) or length > MAX_PART_BYTES:
                raise InvalidRequest(
                    f"invalid output offset {after}",
                    field="after",
                    hint="use the `next` value from a previous response",
                )
            if offset + _HEAD.size + length > len(data):
                break
            parts.append(OutputPart(stream, data[offset + _HEAD.size : offset + _HEAD.size + length]))
            offset += _HEAD.size + length
        return parts, after + offset

    def discard_all(self) -> None:
        """Discard all output so far."""
        self._kept, self._start = 0, self.size
        if not self._file.closed:
            self._file.truncate(0)

    def save(self, file: IO[bytes]) -> tuple[int, int, int, int]:
        """Append the output to a file, and return the counters that ``restore`` needs."""
        self._file.seek(0)
        file.write(self._file.read(self.size - self._start))
        return self._start, self.size, self._kept, self._display_bytes

    def restore(self, counters: tuple[int, int, int, int], file: IO[bytes]) -> None:
        self._start, self.size, self._kept, self._display_bytes = counters
        self._file.write(file.read(self.size - self._start))

    def close(self) -> None:
        self._file.close()


class SandboxProgram:
    """A program in a sandbox. ``number`` identifies it to the agent, and ``masker`` redacts secrets from its output."""

    def __init__(self, number: int, request: StartProgramRequest, spools: Path, masker: Masker | None = None) -> None:
        self._masker = masker or Masker(())
        self.number = number
        self.request = request
        self.spool = Spool(spools)
        self.state = ProgramState.RUNNING
        self.exit_code: int | None = None
        self.timed_out = False
        self.problem: str | None = None
        self.code: str | None = None
        self.timer: asyncio.TimerHandle | None = None
        """The timer for its timeout or linger period."""
        self._linger = request.linger
        self._pending_exit_code: int | None = None
        """Set while the program lingers: it has exited, but background processes keep its output open."""
        self.read_at = time.monotonic()
        """When a client last read its output."""
        self._started_at = dt.datetime.now(dt.UTC)
        self._ended_at: dt.datetime | None = None
        self._changed = asyncio.Event()
        self._unread = 0
        self._input_offset = 0
        self._window = INPUT_WINDOW - len(request.input)
        self._window_open = asyncio.Event()
        self.is_frozen = False
        """Whether it is saved in a paused VM, and continues in the next run."""

    def save(self, output: IO[bytes]) -> SavedProgram:
        if self._pending_exit_code is not None:
            self.stop_lingering()
        unmasked = self._masker.finish()
        for stream, data in unmasked.items():
            self._masker.feed(stream, data)
        return SavedProgram(
            number=self.number,
            request=msgspec.structs.replace(self.request, input=b""),
            view=self.view(),
            seconds_left=self.request.timeout
            if self.timer is None
            else self.timer.when() - asyncio.get_running_loop().time(),
            spool=self.spool.save(output),
            flow_control=(self._unread, self._input_offset, self._window),
            unmasked=unmasked,
        )

    def restore(self, saved: SavedProgram, output: IO[bytes]) -> None:
        view = saved.view
        self.state, self.exit_code, self.timed_out = view.state, view.exit_code, view.timed_out
        self.problem, self.code, self._started_at = view.problem, view.code, view.started_at
        self._ended_at = view.ended_at
        self._unread, self._input_offset, self._window = saved.flow_control
        self.spool.restore(saved.spool, output)
        self.spool.missing = view.missing_bytes
        for stream, data in saved.unmasked.items():
            self._masker.feed(stream, data)

    def freeze(self) -> None:
        self.is_frozen = True
        if self.timer is not None:
            self.timer.cancel()
        self._notify()

    @property
    def is_running(self) -> bool:
        return self.state is ProgramState.RUNNING

    async def wait_for_input_window(self, request: GiveInputRequest) -> tuple[bytes, int]:
        """Wait until the program can accept input.

        Return the new data that fits in the window, and how many bytes of ``asked.data`` have then been accepted in
        total.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                while self.is_running and self._window <= 0 and self._count_accepted(request) < len(request.data):
                    self._window_open.clear()
                    await self._window_open.wait()
        if not self.is_running:
            raise Conflict("the program has exited and accepts no more input")
        accepted = self._count_accepted(request)
        data = request.data[accepted : accepted + max(self._window, 0)]
        self._input_offset += len(data)
        self._window -= len(data)
        return data, min(accepted + len(data), len(request.data))

    def _count_accepted(self, request: GiveInputRequest) -> int:
        """Return how many bytes of this input were already accepted by an earlier call."""
        accepted = 0 if request.at is None else self._input_offset - request.at
        if accepted < 0:
            raise InvalidRequest(f"expected input at offset {self._input_offset}, got {request.at}", field="at")
        return accepted

    def grant_window(self, count: int) -> None:
        self._window = min(self._window + count, INPUT_WINDOW)
        self._window_open.set()

    def add(self, stream: int, data: bytes) -> None:
        # Terminal output cannot be buffered to match a partial secret, because the user is waiting for the echo.
        self.spool.add(stream, self._masker.feed(STREAMS[stream], data, may_wait=self.request.terminal is None))
        self._unread += len(data)
        self._notify()

    def show(self, event: CellEvent) -> None:
        self.spool.add_display(self._masker.mask_complete(encode_event(event)))
        self._notify()

    def discard_output(self) -> int:
        """Discard all output so far, and return the number of bytes received since the last call."""
        self.spool.discard_all()
        unread, self._unread = self._unread, 0
        return unread

    def record_exit(self, exit_code: int, *, is_output_open: bool) -> None:
        """Mark the program as finished, or let it linger if that was requested and its output is still open."""
        if not (self.is_running and is_output_open and self._linger):
            self.end(ProgramState.ENDED, exit_code)
            return
        loop, seconds = asyncio.get_running_loop(), self._linger
        if self.timer is not None:
            self.timer.cancel()
        if self.request.timeout is not None:  # a client with the same deadline must still receive the exit code
            elapsed = (dt.datetime.now(dt.UTC) - self._started_at).total_seconds()
            seconds = min(seconds, (self.request.timeout - elapsed) / 2)
        self._pending_exit_code = exit_code
        self.timer = loop.call_later(seconds, self.stop_lingering)

    def stop_lingering(self, *, is_output_open: bool = True) -> None:
        """Stop waiting for the output of background processes, now or when the program exits."""
        self._linger = None
        if self.is_running and self._pending_exit_code is not None:
            if is_output_open:
                self.add(2, OUTPUT_CUT)
            self.end(ProgramState.ENDED, self._pending_exit_code)

    def end(self, state: ProgramState, exit_code: int | None = None, problem: str | None = None) -> None:
        if self.is_running and not self.is_frozen:
            if self.timer is not None:
                self.timer.cancel()
            held = self._masker.finish()
            for number, stream in STREAMS.items():
                self.spool.add(number, held.get(stream, b""))
            self.state, self.exit_code = state, exit_code
            self._ended_at = dt.datetime.now(dt.UTC)
            self.problem = self.problem or problem
            self._window_open.set()
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self) -> None:
        """Wait for the program to finish."""
        while self.is_running:
            await self._changed.wait()

    def view(self) -> ProgramView:
        return ProgramView(
            id=self.request.id,
            argv=self.request.argv,
            state=self.state,
            exit_code=self.exit_code,
            timed_out=self.timed_out,
            problem=self.problem,
            missing_bytes=self.spool.missing,
            started_at=self._started_at,
            code=self.code,
            ended_at=self._ended_at,
        )

    async def output(self, after: int, wait: float) -> ProgramOutput:
        """Return the output from position ``after``, waiting up to ``wait`` seconds for output or for the exit."""
        self.read_at = time.monotonic()
        if self.is_running and self.spool.size <= after and wait > 0:
            if self.is_frozen:  # Resuming here would let any waiting client undo a pause.
                raise Conflict("the sandbox is paused", hint="resume the sandbox, and the program continues")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await self._changed.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COALESCE_SECONDS):
                    await self.wait()
        self.read_at = time.monotonic()
        parts, offset = self.spool.read(after)
        is_last = not self.is_running and (not parts or offset >= self.spool.size)
        return ProgramOutput(program=self.view(), parts=parts, next=offset, is_last=is_last)
