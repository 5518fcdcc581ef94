"""Stream the standard input of `run` to the running job, if it is intended for the job."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import stat
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from blixard.cli.console import is_ready, wait_for_input
from blixard.cli.output import note
from blixard.cli.run.stdin_sharing import is_read_by_caller
from blixard.domain.job_io.standard_input import HEARTBEAT_SECONDS
from blixard.domain.rules.limits import MAX_STDIN_BYTES, MIB
from blixard.errors import BlixardError, InvalidRequest
from blixard.protocol.jobs import InputPart
from blixard.system.platforms import IS_LINUX, IS_WINDOWS, read_at
lazy from blixard.client.async_client import AsyncClient

if not IS_WINDOWS:
    import fcntl
    import termios

    from blixard.system.descriptors import resize_pipe


PART_BYTES = 1 * MIB
BACKPRESSURE_WAIT_SECONDS = 20.0
"""Long-poll timeout while waiting for the job to accept more input."""
CLOSING_SECONDS = 2.0
"""Timeout for reporting the end of the input when the job finishes first."""


def _is_terminal_or_null(descriptor: int) -> bool:
    """Return whether the file descriptor is a terminal or /dev/null. Neither is forwarded by default."""
    status = os.fstat(descriptor)
    return os.isatty(descriptor) or (stat.S_ISCHR(status.st_mode) and status.st_rdev == Path(os.devnull).stat().st_rdev)


def find_input(*, requested: bool | None) -> int | None:
    """Return the file descriptor to forward to the job, if any.

    ``requested`` is the user's choice; if it is None, the type of the descriptor decides. Raises ``InvalidRequest`` if
    standard input is a directory.
    """
    if requested is False:
        return None
    try:
        descriptor = sys.stdin.fileno()
        status = os.fstat(descriptor)
        is_readable = IS_WINDOWS or fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
    except OSError, io.UnsupportedOperation:
        return None
    if stat.S_ISDIR(status.st_mode):
        raise InvalidRequest("standard input is a directory", field="--stdin")
    if requested:
        return descriptor
    if _is_terminal_or_null(descriptor) or not is_readable:
        return None
    # Other systems cannot inspect the caller, so they forward the pipe, as ssh does.
    if IS_LINUX and not stat.S_ISREG(status.st_mode) and is_read_by_caller(status):
        _warn_if_data_pending(descriptor)
        return None
    return descriptor


def _warn_if_data_pending(descriptor: int) -> None:
    try:
        waiting = int.from_bytes(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)), sys.byteorder)
    except OSError:  # Not every device supports FIONREAD.
        return
    if waiting:
        note(
            "standard input is not forwarded to the job, because the calling process also reads it; "
            "use --stdin to forward it, or --no-stdin to hide this message"
        )


class InputSender:
    """Streams a file descriptor to a job until EOF, pausing while the job is not ready for more."""

    def __init__(self, client: AsyncClient, job_id: str, descriptor: int, *, eager: bool = False) -> None:
        """With ``eager``, send everything immediately instead of waiting for the job to read it."""
        self._client = client
        self._job_id = job_id
        self._descriptor = descriptor
        self._eager = eager
        self._sent = 0
        self._finished = False
        is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        self._offset = os.lseek(descriptor, 0, os.SEEK_CUR) if is_file else None
        """Read offset in a regular file. The descriptor's own offset is left alone, because it may be shared."""
        if IS_LINUX:
            resize_pipe(descriptor, PART_BYTES)  # With the default size, a part would often have only 64 KiB.

    async def send(self) -> None:
        """Send all input and return once it is stored. Errors from the client propagate."""
        while not self._finished:
            data = await self._read()
            if data is None:
                await self._send(InputPart(offset=self._sent, data=b".", beat=True))
            elif self._sent + len(data) > MAX_STDIN_BYTES:
                note(f"only the first {MAX_STDIN_BYTES // MIB} MiB of standard input can be sent (MAX_STDIN_BYTES)")
                await self.mark_truncated()
            else:
                await self._send(InputPart(offset=self._sent, data=data, ended=not data))

    async def mark_truncated(self) -> None:
        """Notify the job that its input was truncated."""
        if not self._finished:
            await self._send(InputPart(offset=self._sent, ended=True, cut=True))

    async def _send(self, part: InputPart) -> None:
        reply = await self._client.send_input(self._job_id, part)
        self._sent += len(part.data)
        self._finished = part.ended
        while reply.wanted <= self._sent and not (self._finished or self._eager):
            reply = await self._client.send_input(
                self._job_id, InputPart(offset=self._sent, wait=BACKPRESSURE_WAIT_SECONDS)
            )

    async def _read(self) -> bytes | None:
        """Return the next chunk, empty bytes at EOF, or None if nothing arrived in time."""
        if self._offset is not None:
            data = await asyncio.to_thread(read_at, self._descriptor, PART_BYTES, self._offset)
            self._offset += len(data)
            return data
        try:
            async with asyncio.timeout(HEARTBEAT_SECONDS):
                await wait_for_input(self._descriptor)
        except TimeoutError:
            return None
        return self._read_available()

    def _read_available(self) -> bytes:
        """Return the available data without waiting for more."""
        chunks: list[bytes] = []
        size = 0
        while size < PART_BYTES and (not chunks or is_ready(self._descriptor)):
            chunk = os.read(self._descriptor, PART_BYTES - size)
            if not chunk:
                break  # The next call sees EOF again.
            chunks.append(chunk)
            size += len(chunk)
        return b"".join(chunks)


@contextlib.asynccontextmanager
async def forward_stdin(client: AsyncClient, job_id: str, descriptor: int | None) -> AsyncIterator[None]:
    """Stream standard input to the job during the block. Leaving it before EOF marks the input as truncated."""
    if descriptor is None:
        yield
        return
    sender = InputSender(client, job_id, descriptor)
    task = asyncio.create_task(_send_and_report(sender), name="run: send input")
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        with contextlib.suppress(BlixardError, TimeoutError):
            async with asyncio.timeout(CLOSING_SECONDS):
                await sender.mark_truncated()


async def _send_and_report(sender: InputSender) -> None:
    try:
        await sender.send()
    except (BlixardError, OSError) as error:
        note(f"failed to send all of standard input: {error}")
        with contextlib.suppress(BlixardError):
            await sender.mark_truncated()
