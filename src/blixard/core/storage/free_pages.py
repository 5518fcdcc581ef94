"""Count the pages that deletions have freed inside a database, and return them to the file system."""

from __future__ import annotations

import math
import time

import msgspec

from blixard.core.storage.database import CheckpointingDatabase, Database, Statement

PAGE_BYTES = 4096
MAX_STEP_PAGES = 256
STEP_BUDGET = 50_000_000
"""Limit for a step's pages times all free pages, since SQLite may search the whole freelist for each page."""
_COUNT = Statement(
    "count_pages",
    "SELECT page_count, freelist_count, auto_vacuum FROM pragma_page_count, pragma_freelist_count, pragma_auto_vacuum",
    is_local=True,
)


class PageCounts(msgspec.Struct, frozen=True):
    """The pages of the local database file. A file created before release 0.5 cannot shrink until it is compacted."""

    total: int
    free: int
    can_shrink: bool


async def count_pages(database: Database) -> PageCounts:
    (row,) = await database.read(_COUNT)
    total, free, mode = msgspec.convert(row, tuple[int, int, int])
    return PageCounts(total, free, can_shrink=mode != 0)


async def release_pages(database: Database, seconds: float = math.inf) -> int:
    """Shrink the file in short transactions for at most ``seconds``, and return the number of pages released."""
    deadline = time.monotonic() + seconds
    pages = await count_pages(database)
    released = 0
    while pages.can_shrink and pages.free and time.monotonic() < deadline:
        step = min(STEP_BUDGET // pages.free + 1, MAX_STEP_PAGES)
        # A transaction returns no rows, which would differ between the nodes of a cluster.
        await database.transaction([(Statement("release_pages", f"PRAGMA incremental_vacuum({step})"), {})])
        before = pages.total
        pages = await count_pages(database)
        if pages.total >= before:
            break
        released += before - pages.total
    if isinstance(database, CheckpointingDatabase):
        await database.checkpoint()
    return released
