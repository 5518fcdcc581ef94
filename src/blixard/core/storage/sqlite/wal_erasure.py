"""Remove earlier versions of pages from a WAL, which keeps them until later commits happen to overwrite them.

For the format, see https://www.sqlite.org/fileformat.html#the_write_ahead_log.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import apsw

from blixard.core.storage.sqlite.commits import BUSY_SECONDS
from blixard.core.storage.sqlite.existing import PAGE

HEADER_BYTES = 32
WAL_FRAME_BYTES = 24 + PAGE
READER_MILLISECONDS = 50
"""How long one try waits for readers. All writes wait meanwhile."""
RETRY_SECONDS = 1.0
PATIENCE_SECONDS = 90.0
"""How long readers may keep the WAL. Litestream makes a checkpoint every minute by default."""
_HEADER_SALTS = slice(16, 24)
_FRAME_SALTS = slice(8, 16)


async def repeat_erasure(try_erasing: Callable[[], Awaitable[bool]]) -> bool:
    """Repeat a try until it succeeds. Return False after ``PATIENCE_SECONDS``."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not await try_erasing():
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(RETRY_SECONDS)
    return True


def read_generation(wal: Path) -> bytes:
    """Return the WAL's salts. They change when it starts over, after all its pages are in the database file."""
    with wal.open("rb") as file:
        return file.read(HEADER_BYTES)[_HEADER_SALTS]


def erase_generation(connection: apsw.Connection, wal: Path, generation: bytes) -> bool:
    """Try to remove the frames of ``generation`` and earlier ones. Return False if a reader still needs them."""
    connection.set_busy_timeout(READER_MILLISECONDS)
    try:
        with suppress(apsw.BusyError):
            connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            return True
    finally:
        connection.set_busy_timeout(int(BUSY_SECONDS * 1000))
    # Litestream never stops reading, so only its own checkpoints make the WAL start over. They do not truncate it.
    connection.execute("BEGIN IMMEDIATE")
    try:
        current = read_generation(wal)
        if current != generation:
            _cut_earlier_frames(wal, current)
        return current != generation
    finally:
        connection.execute("ROLLBACK")


def _cut_earlier_frames(wal: Path, current: bytes) -> None:
    with wal.open("r+b") as file:
        end = file.seek(HEADER_BYTES)
        while file.read(WAL_FRAME_BYTES)[_FRAME_SALTS] == current != b"":
            end = file.tell()
        file.truncate(min(end, wal.stat().st_size))
