"""Track how far a client's transfers are, and show that on a terminal or as lines of a log.

The code that moves the bytes is several layers below the code that knows the total, so they share a context variable.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextvars import ContextVar

from blixard.domain.text.quantities import format_size
from blixard.protocol.transport.opening import enter_loop

PROGRESS_SECONDS = 2.0
"""The first interval between the lines of a log. Later ones grow, so that a long transfer does not flood it."""
MAX_PROGRESS_SECONDS = 30.0
REDRAW_SECONDS = 0.5
STATUS_LINE: ContextVar[Callable[[object, str], None] | None] = ContextVar("blixard status line", default=None)
"""Shows a transfer's text on a terminal, or removes it if the text is empty."""


class FileProgress:
    """The position in one file. Threads may update it."""

    def __init__(self) -> None:
        self.position = 0
        self.hashed = 0
        """How much has been read to compute the digest, which comes before an upload."""

    def count_hashed(self, size: int) -> None:
        self.hashed += size


_CURRENT_FILE: ContextVar[FileProgress] = ContextVar("blixard current file")


def restart_file() -> FileProgress:
    """Return the progress of the file that the current task is about to transfer from its start."""
    file = _CURRENT_FILE.get(FileProgress())
    file.position = 0
    return file


async def count_chunks(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Pass on the content of the current task's file, and record its progress."""
    file = restart_file()
    async for chunk in chunks:
        yield chunk
        file.position += len(chunk)


class TransferProgress:
    """The progress of a group of files."""

    def __init__(self) -> None:
        self._total_files = 0
        self._total_bytes = 0
        self._done_files = 0
        self._done_bytes = 0
        self._running: set[FileProgress] = set()

    def expect(self, sizes: Sequence[int]) -> None:
        """Add files to the total."""
        self._total_files += len(sizes)
        self._total_bytes += sum(sizes)

    @contextlib.contextmanager
    def track_file(self, size: int) -> Iterator[None]:
        """Count what the block transfers. Afterwards, the whole file counts, even if it did not have to be sent."""
        file = FileProgress()
        self._running.add(file)
        token = _CURRENT_FILE.set(file)
        try:
            yield
        finally:
            _CURRENT_FILE.reset(token)
            self._running.remove(file)
        self.complete([size])

    def complete(self, sizes: Sequence[int]) -> None:
        self._done_files += len(sizes)
        self._done_bytes += sum(sizes)

    def describe(self) -> str:
        done = format_size(self._done_bytes + sum(file.position for file in self._running))
        text = f"{self._done_files:,} of {self._total_files:,} files, {done} of {format_size(self._total_bytes)}"
        hashed = sum(file.hashed for file in self._running if not file.position)
        return f"{text} ({format_size(hashed)} read)" if hashed else text


@contextlib.asynccontextmanager
async def show_progress(
    verb: str, subject: object, sizes: Sequence[int] = (), report: Callable[[str], None] | None = None
) -> AsyncIterator[TransferProgress]:
    """Show a slow transfer on the status line, or else pass lines to ``report``. ``verb`` is a stem like "upload"."""
    progress = TransferProgress()
    progress.expect(sizes)
    draw = STATUS_LINE.get()
    timer: asyncio.TimerHandle

    def show(interval: float) -> None:
        nonlocal timer
        text = f"{verb}ing {subject}: {progress.describe()}"
        if draw is not None:
            draw(progress, text)
        elif report is not None:
            report(text)
            interval = min(interval * 1.5, MAX_PROGRESS_SECONDS)
        timer = loop.call_later(interval, show, interval)

    await enter_loop()
    loop = asyncio.get_running_loop()
    started_at = time.monotonic()
    delay = PROGRESS_SECONDS if draw is None else REDRAW_SECONDS
    timer = loop.call_later(delay, show, delay)
    try:
        yield progress
    finally:
        timer.cancel()
        if draw is not None:
            draw(progress, "")
    if report is not None and time.monotonic() - started_at > PROGRESS_SECONDS:
        report(f"{verb}ed {subject}: {progress.describe()}")
