"""Remove the copies of deleted data from this host. This is the last step of ``prune --unused``."""

from __future__ import annotations

import asyncio
from pathlib import Path

from blixard.core.services.core import Core
from blixard.core.services.maintenance.pruner import BLOB_BATCH_SIZE
from blixard.core.storage.database import ErasingDatabase
from blixard.core.storage.files.worker_caches import delete_entries, list_caches, list_entries
from blixard.core.storage.litestream import is_replicated
from blixard.errors import Conflict
from blixard.system.filesystem import translate_os_errors


async def erase_copies(core: Core) -> dict[str, int]:
    """Erase ended sandboxes' details, the cached blobs that no job has, and the WAL. Return counts by type.

    Raises ``Conflict`` if another process keeps reading the WAL.
    """
    counts = {"sandboxes": await core.repositories.sandboxes.erase_ended(core.config.pruner.step)}
    if (data_dir := core.config.data_dir) is None:
        return counts
    counts["cached_blobs"] = await _erase_caches(core, data_dir)
    if copies := await asyncio.to_thread(_count_former_copies, data_dir):
        counts["kept_copies"] = copies
    if isinstance(core.database, ErasingDatabase) and not await core.database.erase_wal():
        reader = "Litestream" if is_replicated(data_dir) else "a backup or another program"
        raise Conflict(
            f"the data is deleted, but the write-ahead log still has a copy, because {reader} is reading it",
            hint="run `blixard prune --unused` again when that has finished or is stopped",
        )
    return counts


def _count_former_copies(data_dir: Path) -> int:
    """Count what a move to a cluster or an object store has set aside. Only the user knows if it is still needed."""
    patterns = ("blixard.db.before-cluster*", "blobs.moved-*", "store/former-node-*")
    copies = (path for pattern in patterns for path in data_dir.glob(pattern))
    return sum(copy.is_file() or any(map(Path.is_file, copy.rglob("*"))) for copy in copies)


async def _erase_caches(core: Core, data_dir: Path) -> int:
    # A worker of another server may use this directory too, and its running jobs need their files.
    directories = [
        directory
        for cache in await asyncio.to_thread(list_caches, data_dir)
        if not cache.session or await core.repositories.sessions.find(cache.session) is not None
        for directory in cache.directories
    ]
    entries = await asyncio.to_thread(list_entries, directories)
    removed = 0
    cached = list(entries)
    for start in range(0, len(cached), BLOB_BATCH_SIZE):
        digests = cached[start : start + BLOB_BATCH_SIZE]
        unused = set(digests) - await core.repositories.maintenance.referenced_blobs(digests)
        with translate_os_errors(data_dir, "the workers' caches"):
            await asyncio.to_thread(delete_entries, [path for digest in unused for path in entries[digest]])
        removed += len(unused)
    return removed
