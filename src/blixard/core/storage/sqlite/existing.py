"""Open an existing database for reading, even during writes, and detect a database file that was lost."""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

import apsw
import msgspec

from blixard.errors import ConfigError, StoreUnavailable
from blixard.system.filesystem import identify_file
from blixard.system.platforms import IS_MACOS
lazy from blixard.core.storage.files.blobs import has_blobs
lazy from blixard.core.storage.files.logs import has_logs

_log = logging.getLogger(__name__)
PAGE = 4096
MANIFEST = "manifest.json"
MANIFEST_CHECKSUM = "manifest.sha256"
_BUSY_MILLISECONDS = 5_000


def open_existing(path: Path) -> apsw.Connection:
    """Return a connection that sees all committed data.

    Raises ``apsw.Error``, ``ConfigError`` if the latest writes are inaccessible, and the errors of ``check_not_lost``.
    """
    check_not_lost(path)
    if os.access(path.parent, os.W_OK):  # SQLite creates auxiliary files even for reading
        connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
        enable_full_sync(connection)  # The last connection to close makes a checkpoint.
        connection.pragma("secure_delete", True)
        return connection
    wal = path.with_name(f"{path.name}-wal")
    if wal.exists() and wal.stat().st_size:
        raise ConfigError(
            f"{path.parent} is not writable, and the latest writes are still in {wal.name}",
            hint="copy the directory to a writable location and use the copy",
        )
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    return apsw.Connection(f"{path.absolute().as_uri()}?immutable=1", flags=flags)


def enable_full_sync(connection: apsw.Connection) -> None:
    """Make commits and checkpoints flush the drive's cache, which ``fsync`` does not do on macOS."""
    if IS_MACOS:
        connection.pragma("fullfsync", True)


def read_table(path: Path, table: str) -> list[dict[str, object]]:
    """Return the rows of a small table without migrating the database. Raises the errors of ``open_existing``."""
    with contextlib.closing(open_existing(path)) as connection:
        connection.set_busy_timeout(_BUSY_MILLISECONDS)
        cursor = connection.execute(f"SELECT * FROM {table}")
        return [dict(zip((name for name, _ in cursor.get_description()), row, strict=True)) for row in cursor]


def check_not_lost(path: Path) -> None:
    """Raise ``StoreUnavailable`` if the database is missing or empty although its blobs, logs or WAL exist.

    A new database would garbage-collect those files, and SQLite would delete the WAL of an empty file. A single page
    without a WAL counts as empty: its tables were all in a WAL that was deleted or not copied.
    """
    if not _is_empty(path):
        return
    wal = path.with_name(f"{path.name}-wal")
    leftovers = [*find_data_directories(path.parent), *([wal.name] if get_file_size(wal) else [])]
    if leftovers and _is_empty(path):  # check again: another process may have just created everything
        state = "empty" if path.exists() else "missing"
        raise StoreUnavailable(
            f"the database {path} is {state}, but related files still exist: {', '.join(leftovers)}",
            hint=(
                f"restore the database file (and {wal.name}, if any), or restore a backup into a new directory: "
                "`blixard --data-dir NEW restore BACKUP`. To start without the old data, use another data directory, "
                "or move this one aside"
            ),
        )


def is_unopened_backup(path: Path) -> bool:
    """Return whether the database lies in a backup, or in a copy of one, and has never been opened as a store."""
    is_backup = all(os.path.lexists(path.with_name(name)) for name in (MANIFEST, MANIFEST_CHECKSUM, path.name))
    return is_backup and not path.with_name(f"{path.name}-turn").exists()


def check_not_backup(path: Path) -> None:
    """Raise ``ConfigError`` if the database belongs to a backup that has never been opened as a store.

    A copy of a backup only causes a warning, because a recovery script may use it as a data directory.
    """
    if not is_unopened_backup(path):
        return
    with contextlib.suppress(OSError, msgspec.DecodeError):
        manifest = msgspec.json.decode(path.with_name(MANIFEST).read_bytes(), type=dict)
        if manifest.get("file_identity") == identify_file(path):
            raise ConfigError(
                f"{path.parent} is a backup, and could no longer be restored if it were used as a data directory",
                hint=f"use a copy: blixard --data-dir NEW restore {path.parent}",
            )
    _log.warning("%s was a backup, and is now a data directory that `blixard restore` refuses", path.parent)


def _is_empty(path: Path) -> bool:
    size = get_file_size(path)
    return not size or (size <= PAGE and not get_file_size(path.with_name(f"{path.name}-wal")))


def get_file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def find_data_directories(directory: Path) -> list[str]:
    """Return the subdirectories that contain Blixard's blobs or logs.

    The contents are checked because another program may have its own ``logs`` or ``blobs`` directory there.
    """
    found = [name for name in ("blobs", "logs") if (directory / name).is_dir()]
    if not found:
        return []

    checks = {"blobs": has_blobs, "logs": has_logs}
    return [name for name in found if checks[name](directory / name)]
