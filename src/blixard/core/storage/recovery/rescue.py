"""Recover the intact data from a corrupt data directory."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import apsw
import msgspec

from blixard.core.storage.files.blobs import BlobStore, LocalBlobStore
from blixard.core.storage.files.logs import check_logs
from blixard.core.storage.recovery.backup import (
    BLOBS,
    DATABASE,
    LOGS,
    create_staging,
    list_blob_references,
    staging_directory,
)
from blixard.core.storage.recovery.backup_files import BlobRecord, copy_blobs
from blixard.core.storage.recovery.origin import record_origin
from blixard.core.storage.recovery.rescue_gaps import SCHEMA, fill_gaps, restore_migrations, restore_schema_pages
from blixard.core.storage.recovery.restart import prepare_copy
from blixard.core.storage.recovery.table_roots import is_jobs_leaf, restore_root
from blixard.core.storage.sealing import KEY_FILE
from blixard.core.storage.sqlite.commits import COUNT_JOBS, drain_intake
from blixard.core.storage.sqlite.existing import open_existing
from blixard.core.storage.sqlite.wal import check_wal
from blixard.errors import ConfigError, InvalidRequest, StoreFull, StoreUnavailable, is_disk_full
from blixard.system.filesystem import sync_path, sync_tree

_RECOUNT = """
DELETE FROM class_counts;
INSERT INTO class_counts (class_id, state, n) SELECT class_id, state, count(*) FROM jobs GROUP BY 1, 2;
DELETE FROM batch_counts;
INSERT INTO batch_counts (namespace, batch, state, n)
SELECT namespace, batch, state, count(*) FROM jobs WHERE batch IS NOT NULL GROUP BY 1, 2, 3;
"""
_RESET_LANES = """
INSERT INTO queues (namespace, name, created_at)
SELECT namespace, queue, min(created_at) FROM placement_classes
WHERE id IN (SELECT class_id FROM specs) GROUP BY namespace, queue
ON CONFLICT DO NOTHING;
INSERT INTO shares (namespace, queue, key, served)
SELECT namespace, queue, share, 0 FROM placement_classes WHERE share <> ''
ON CONFLICT DO NOTHING;
DELETE FROM keyed_counts;
UPDATE limit_keys SET leased = 0;
DELETE FROM due_classes;
DELETE FROM due_shares;
INSERT INTO refresh_class (class_id, now) SELECT id, 0 FROM placement_classes;
"""
_UNREADABLE = (apsw.CorruptError, apsw.IOError)
_KEEP = "INSERT INTO blob_refs (digest, namespace, owner) VALUES (?, '', 'rescue') ON CONFLICT DO NOTHING"


class RescueResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a rescue: how many jobs and blobs were recovered, and a description of each loss."""

    jobs: int
    blobs: int
    lost: list[str]


async def rescue(database: Path, blobs: BlobStore, data_dir: Path, target: Path) -> RescueResult:
    """Recover all intact data into ``target``, a new single-host data directory.

    The corrupt directory is only read, and must not be in use. Raises ``Conflict`` if ``target`` exists,
    ``ConfigError`` if the schema cannot be recovered, and ``StoreFull``.
    """
    partial = await asyncio.to_thread(create_staging, database, target)
    with staging_directory(partial):
        lost = await asyncio.to_thread(check_wal, database)
        lost += await asyncio.to_thread(_copy_database, database, partial / DATABASE)
        records, lost_blobs = await _copy_blobs(blobs, partial)
        lost += lost_blobs
        jobs = await asyncio.to_thread(_finish, partial, [record.digest for record in records], keep_all=bool(lost))
        lost += await asyncio.to_thread(_copy_files, data_dir, partial)
        partial.rename(target)
        sync_path(target.parent)
    return RescueResult(jobs=jobs, blobs=len(records), lost=lost)


def _copy_database(source: Path, target: Path) -> list[str]:
    with closing(_open_corrupt(source)) as reader:
        try:
            schema = _read_schema(reader)
        except (*_UNREADABLE, apsw.NotADBError) as error:
            return _copy_repaired(source, target, error)
        return _copy_tables(reader, schema, target)


def _copy_repaired(source: Path, target: Path, error: apsw.Error) -> list[str]:
    """Copy a database whose schema table is corrupt, by first repairing that table in a scratch copy."""
    failure = ConfigError(f"the schema of {source} is corrupt: {error}", hint="restore a backup")
    with _scratch_copy(source, target) as repaired:
        if not restore_schema_pages(repaired):
            raise failure from error
        try:
            with closing(_open_corrupt(repaired)) as reader:
                lost = _copy_tables(reader, _read_schema(reader), target)
        except (*_UNREADABLE, apsw.SQLError):  # some tables are still missing
            raise failure from error
    return ["the schema was corrupt and has been rebuilt", *lost]


@contextmanager
def _scratch_copy(source: Path, target: Path) -> Iterator[Path]:
    """Yield a scratch copy of a corrupt database next to ``target``, with its WAL checkpointed if possible."""
    repaired = target.with_name(f"{target.name}-mended")
    try:
        for suffix in ("", "-wal"):
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{source}{suffix}", f"{repaired}{suffix}")
        with suppress(apsw.Error), closing(apsw.Connection(str(repaired))) as connection:
            connection.pragma("writable_schema", True)
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        yield repaired
    finally:
        for suffix in ("", "-wal", "-shm"):
            Path(f"{repaired}{suffix}").unlink(missing_ok=True)


def _copy_jobs_from_leaves(source: Path, target: Path, writer: apsw.Connection) -> None:
    """Copy the jobs from all intact leaf pages, including those reachable only through a corrupt page."""
    with _scratch_copy(source, target) as repaired:
        with closing(_open_corrupt(repaired)) as reader:
            root = int(str(reader.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'jobs'").get))
        if restore_root(repaired, root, is_jobs_leaf):
            with closing(_open_corrupt(repaired)) as reader:
                _TableCopier(reader, writer, "jobs").copy()


def _open_corrupt(path: Path) -> apsw.Connection:
    connection = open_existing(path)
    connection.set_busy_timeout(30_000)
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.pragma("writable_schema", True)  # otherwise SQLite refuses to read a truncated file
    connection.pragma("cell_size_check", True)
    return connection


def _read_schema(reader: apsw.Connection) -> list[tuple[str, str, str]]:
    return [(str(kind), str(name), str(sql)) for kind, name, sql in reader.execute(SCHEMA)]


def _copy_tables(reader: apsw.Connection, schema: list[tuple[str, str, str]], target: Path) -> list[str]:
    with closing(apsw.Connection(str(target))) as writer:
        writer.pragma("synchronous", "OFF")  # everything is synced at the end
        writer.pragma("auto_vacuum", "INCREMENTAL")
        writer.pragma("secure_delete", True)
        writer.execute("BEGIN")
        corrupt = []
        for _, name, sql in (entry for entry in schema if entry[0] == "table"):
            writer.execute(sql)
            if not _TableCopier(reader, writer, name).copy():
                corrupt.append(name)
        if "jobs" in corrupt:
            _copy_jobs_from_leaves(Path(reader.filename), target, writer)
        lost = [f"the table {name} has rows that cannot be read" for name in corrupt]
        lost += _list_lost_jobs(reader, writer)
        lost += _copy_counters(reader, writer)
        for _, _, sql in (entry for entry in schema if entry[0] != "table"):
            writer.execute(sql)
        if "schema_migrations" in corrupt and not restore_migrations(writer):
            raise ConfigError(
                "the migration history is corrupt, and this release does not recognize the schema",
                hint="use the release that last wrote to the database",
            )
        writer.execute(_RECOUNT)  # triggers maintain the counters from here on
        drain_intake(writer)
        lost += fill_gaps(writer)
        if writer.table_exists("main", "due_classes"):  # The database may be older than lanes.
            writer.execute(_RESET_LANES + _RECOUNT)
        writer.execute("COMMIT")
        return lost


class _TableCopier:
    """Copy the rows of one table: scan from both ends up to the corruption, then search in between."""

    def __init__(self, reader: apsw.Connection, writer: apsw.Connection, name: str) -> None:
        columns = reader.execute("SELECT name, pk FROM pragma_table_info(?) ORDER BY cid", (name,)).fetchall()
        (no_rowid,) = reader.execute("SELECT wr FROM pragma_table_list(?)", (name,)).fetchall()[0]
        keys = sorted((int(str(position)), f'"{column}"') for column, position in columns if position)
        self._name = name
        self._keys = [column for _, column in keys] if no_rowid else ["rowid"]
        self._has_rowid = not no_rowid
        self._columns = ", ".join(f'"{column}"' for column, _ in columns)
        self._insert = f'INSERT OR IGNORE INTO "{name}" ({self._columns}) VALUES ({", ".join("?" * len(columns))})'
        self._reader, self._writer = reader, writer

    def copy(self) -> bool:
        """Copy the table; return whether all rows were readable and valid."""
        low, is_intact = self._walk("", (), down=False)
        if is_intact:
            return True
        bound = f"WHERE ({', '.join(self._keys)}) > ({', '.join('?' * len(self._keys))})" if low else ""
        high, _ = self._walk(bound, low, down=True)
        if self._has_rowid and high:
            self._search(int(str(low[0])) if low else 0, int(str(high[0])))
        return False

    def _search(self, low: int, high: int) -> None:
        """Copy the readable rows between two rowids by bisection, since several pages may be corrupt."""
        gaps = [(low, high)]
        while gaps:
            low, high = gaps.pop()
            if high - low < 2:
                continue
            middle = (low + high) // 2
            last, is_intact = self._walk("WHERE rowid >= ? AND rowid < ?", (middle, high), down=False)
            if not is_intact:
                gaps.append((int(str(last[0])) if last else middle, high))
            last, is_intact = self._walk("WHERE rowid < ? AND rowid > ?", (middle, low), down=True)
            if not is_intact:
                gaps.append((low, int(str(last[0])) if last else middle - 1))

    def _walk(
        self, where: str, bounds: Sequence[apsw.SQLiteValue], *, down: bool
    ) -> tuple[tuple[apsw.SQLiteValue, ...], bool]:
        """Copy rows in order until one is unreadable. Return the last key and whether every row was copied."""
        order = ", ".join(f"{key} {'DESC' if down else 'ASC'}" for key in self._keys)
        keys = ", ".join(self._keys)
        last: tuple[apsw.SQLiteValue, ...] = ()
        is_intact = True
        try:
            sql = f'SELECT {keys}, {self._columns} FROM "{self._name}" NOT INDEXED {where} ORDER BY {order}'
            for row in self._reader.execute(sql, bounds):
                last = row[: len(self._keys)]
                try:
                    self._writer.execute(self._insert, row[len(self._keys) :])
                    is_intact = is_intact and self._writer.changes() == 1
                except apsw.ConstraintError:
                    is_intact = False
        except _UNREADABLE:
            return last, False
        return last, is_intact


def _list_lost_jobs(reader: apsw.Connection, writer: apsw.Connection) -> list[str]:
    """List the lost jobs using the id index, which is stored on separate pages."""
    known = "SELECT 1 FROM jobs WHERE namespace = ? AND id = ?"
    lost = []
    try:
        for namespace, job in reader.execute("SELECT namespace, id FROM jobs ORDER BY namespace, id"):
            lost += [] if writer.execute(known, (namespace, job)).fetchall() else [f"the job {job} cannot be read"]
    except _UNREADABLE:
        lost.append("the job id index is corrupt, so more jobs may be missing")
    return lost


def _copy_counters(reader: apsw.Connection, writer: apsw.Connection) -> list[str]:
    """Copy the AUTOINCREMENT counters, so that new rows do not reuse the numbers of deleted ones."""
    try:
        counters = reader.execute("SELECT * FROM sqlite_sequence").fetchall()
    except _UNREADABLE:
        return ["the row counters cannot be read; ids of deleted rows may be reused"]
    writer.execute("DELETE FROM sqlite_sequence")
    writer.executemany("INSERT INTO sqlite_sequence VALUES (?, ?)", counters)
    return []


async def _copy_blobs(source: BlobStore, partial: Path) -> tuple[list[BlobRecord], list[str]]:
    """Copy all readable blobs. Return their records and a description of each lost blob."""
    digests = set(await asyncio.to_thread(list_blob_references, partial / DATABASE))
    copied: list[BlobRecord] = []
    lost: list[str] = []
    try:
        digests |= {digest async for digest in source.list_digests()}
    except OSError as error:
        lost.append(f"could not list all blobs: {error}")
    for digest in sorted(digests):
        try:
            records, missing = await copy_blobs([digest], source, LocalBlobStore(partial / BLOBS))
        except StoreFull:
            raise
        except (OSError, InvalidRequest, StoreUnavailable) as error:
            reason = error.__cause__ if isinstance(error.__cause__, OSError) else error
            lost.append(f"the blob {digest} cannot be read: {reason}")
        else:
            copied += records
            lost += [f"the blob {digest} is missing or corrupt" for _ in missing]
    return copied, lost


def _finish(partial: Path, digests: list[str], *, keep_all: bool) -> int:
    """Finalize the new database and return its job count.

    ``keep_all`` exempts the blobs from garbage collection, since the rows that referenced them may have been lost.
    """
    with closing(apsw.Connection(str(partial / DATABASE))) as writer:
        prepare_copy(writer)
        record_origin(writer, "rescue")
        if keep_all:
            with writer:
                writer.executemany(_KEEP, [(digest,) for digest in digests])
        return int(str(writer.execute(COUNT_JOBS).get))


def _copy_files(data_dir: Path, partial: Path) -> list[str]:
    lost: list[str] = []
    if (data_dir / LOGS).is_dir():

        def record_error(error: OSError) -> None:
            lost.append(f"could not list all logs: {error}")

        for directory, _, names in os.walk(data_dir / LOGS, onerror=record_error, followlinks=True):
            target = partial / Path(directory).relative_to(data_dir)
            target.mkdir(mode=0o700)
            for name in names:
                lost += _copy_file(Path(directory, name), target / name)
    if (data_dir / KEY_FILE).is_file():
        lost += _copy_file(data_dir / KEY_FILE, partial / KEY_FILE)
    sync_tree(partial)
    return lost + list(check_logs(partial / LOGS))


def _copy_file(source: Path, target: Path) -> list[str]:
    """Copy as much of a file as is readable. Return a problem description if the copy is incomplete."""
    try:
        shutil.copy2(source, target)
    except OSError as error:
        if is_disk_full(error):
            raise
        return [f"{source} cannot be read: {error.strerror or error}"]
    return []
