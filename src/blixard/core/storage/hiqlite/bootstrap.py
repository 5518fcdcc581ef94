"""Bootstrap the first node of a cluster from a single-host database.

The engine cannot import a database. A node is therefore started and shut down cleanly, which leaves a database with the
engine's record of the applied log position. Everything but that record is then replaced. Finally the node is restarted,
takes a snapshot and purges its log, so that new nodes receive the snapshot rather than a log that lacks the imported
data.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from pathlib import Path

import apsw
import blixard_hiqlite
import msgspec

from blixard.core.storage.database import Statement
from blixard.core.storage.hiqlite.database import CLOSE_SECONDS, END_SECONDS, HiqliteDatabase, to_engine_settings
from blixard.core.storage.hiqlite.disk import DATABASE, LOG_BYTES, measure_disk
from blixard.core.storage.hiqlite.member_files import MEMBER_MARKER
from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.core.storage.recovery.origin import record_origin
from blixard.core.storage.recovery.restart import prepare_copy
from blixard.core.storage.sqlite.commits import drain_intake, omit_local_sandboxes
from blixard.core.storage.sqlite.copy_check import CopyCheck
from blixard.domain.text.quantities import format_sizes
from blixard.errors import ConfigError, StoreFull, StoreUnavailable
from blixard.system.filesystem import sync_tree

ENTRIES_UNTIL_SNAPSHOT = 8
POLL_SECONDS = 0.05
STALL_SECONDS = 60.0
"""How long an import waits for a snapshot that does not grow."""
_NO_OP = Statement("settle", "SELECT 1")


async def bootstrap_from(source: Path, settings: NodeSettings) -> None:
    """Import the SQLite file ``source``, which must have no writers, into the empty data directory of node 1.

    Raises ``ConfigError`` if the directory is not empty, the source is missing or the node is not node 1. If the import
    is killed, the directory must be deleted. The source is never modified. Raises ``StoreFull`` if the
    database and its snapshot do not fit.
    """
    _check(source, settings)
    single_node = msgspec.structs.replace(
        settings,
        members=tuple(member for member in settings.members if member.id == settings.node_id),
        entries_until_snapshot=ENTRIES_UNTIL_SNAPSHOT,
    )
    await _start_once(single_node)
    _check_space(source, settings.data_dir)
    await asyncio.to_thread(_replace_database, source, settings.data_dir)
    await _force_snapshot(single_node)


def _check(source: Path, settings: NodeSettings) -> None:
    if settings.node_id != 1:
        raise ConfigError("a cluster must be bootstrapped by node 1")
    if not source.is_file():
        raise ConfigError(f"the database {source} does not exist")
    if settings.data_dir.exists() and any(settings.data_dir.iterdir()):
        raise ConfigError(f"{settings.data_dir} is not empty", hint="use a dedicated directory for the cluster")


def _check_space(source: Path, data_dir: Path) -> None:
    free = shutil.disk_usage(data_dir).free
    needed = 2 * source.stat().st_size + LOG_BYTES
    if free < needed:
        available, required = format_sizes(free, needed)
        raise StoreFull(
            f"the database and its snapshot do not fit in {data_dir}: {available} available, {required} required",
            hint="use a larger disk; a node needs about four times the size of its database",
        )


async def _start_once(settings: NodeSettings) -> None:
    settings.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        node = await blixard_hiqlite.start(to_engine_settings(settings))
    except blixard_hiqlite.StartFailed as error:
        raise StoreUnavailable(f"node {settings.node_id} could not start: {error}") from error
    await node.close(CLOSE_SECONDS)
    await asyncio.to_thread(node.end, END_SECONDS)


def _replace_database(source: Path, data_dir: Path) -> None:
    target = data_dir / DATABASE
    fresh = target.with_name("imported.db")
    _copy(source, fresh)
    with apsw.Connection(str(target), flags=apsw.SQLITE_OPEN_READWRITE) as old:
        metadata = old.execute("SELECT key, data FROM _metadata").fetchall()
    old.close()
    new = apsw.Connection(str(fresh))
    new.execute("CREATE TABLE _metadata (key TEXT NOT NULL CONSTRAINT _metadata_pk PRIMARY KEY, data BLOB NOT NULL)")
    new.executemany("INSERT INTO _metadata (key, data) VALUES (?, ?)", metadata)
    new.close()
    for suffix in ("-wal", "-shm"):
        target.with_name(target.name + suffix).unlink(missing_ok=True)
    fresh.rename(target)
    (data_dir / MEMBER_MARKER).touch(mode=0o600)
    sync_tree(data_dir)


def _copy(source: Path, fresh: Path) -> None:
    reader = apsw.Connection(str(source), flags=apsw.SQLITE_OPEN_READWRITE)
    writer = apsw.Connection(str(fresh))
    with writer.backup("main", reader, "main") as copy:
        copy.step()
    writer.pragma("journal_mode", "DELETE")
    drain_intake(writer)
    omit_local_sandboxes(writer)
    if CopyCheck(source).is_copy(reader):  # A copy that has never been opened is not paused yet.
        prepare_copy(writer)
    record_origin(writer, "cluster")
    writer.close()
    reader.close()


async def _force_snapshot(settings: NodeSettings) -> None:
    """Run the node until a snapshot has replaced the start of its log, however long the copy takes."""
    database = HiqliteDatabase(settings)
    await database.open()
    try:
        for _ in range(ENTRIES_UNTIL_SNAPSHOT):
            await database.write(_NO_OP)
        written = 0
        grown_at = time.monotonic()
        while (await database.status())["purged"] is None:
            disk = await asyncio.to_thread(measure_disk, settings.data_dir)
            if disk.transient != written:
                written = disk.transient
                grown_at = time.monotonic()
            if time.monotonic() - grown_at > STALL_SECONDS:
                raise StoreUnavailable(
                    "the node did not take a snapshot of the imported database",
                    hint="check the disk and its free space",
                )
            await asyncio.sleep(POLL_SECONDS)  # The engine does not signal the end of a snapshot.
    finally:
        await database.close()
