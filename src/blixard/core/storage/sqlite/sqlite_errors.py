"""Translate SQLite errors to ``BlixardError``."""

from __future__ import annotations

import os
from pathlib import Path

import apsw

from blixard.core.storage.sqlite.existing import find_data_directories
from blixard.errors import (
    BlixardError,
    ConstraintFailed,
    InternalError,
    OutcomeUnknown,
    StoreDamaged,
    StoreFull,
    StoreUnavailable,
)
from blixard.system.filesystem import is_full

STORE_BROKEN = (
    apsw.FullError,
    apsw.IOError,
    apsw.CorruptError,
    apsw.NotADBError,
    apsw.CantOpenError,
    apsw.ReadOnlyError,
    apsw.PermissionsError,
    apsw.BusyError,
    apsw.LockedError,
    apsw.ProtocolError,
    apsw.NoMemError,
    apsw.NoLFSError,
    apsw.InterruptError,
)
"""Errors caused by the store rather than the statement, so the next statement would fail as well."""
known_corruption: dict[str, StoreDamaged] = {}
"""The latest corruption error that this process has seen, by database path."""
_SYNC_FAILED = {apsw.SQLITE_IOERR_FSYNC, apsw.SQLITE_IOERR_DIR_FSYNC}


def translate_error(error: BaseException, *, path: str, statement: str) -> BlixardError:
    """Translate an error raised while running ``statement`` on the database at ``path``."""
    if isinstance(error, BlixardError):
        return error
    if isinstance(error, apsw.ConstraintError):
        return ConstraintFailed(f"{statement}: {error}")
    if is_out_of_space(error, path):
        return StoreFull(
            f"the disk is full: {path} could not be written",
            hint="free up disk space or inodes; no acknowledged write is lost",
        )
    if isinstance(error, STORE_BROKEN):
        return _unavailable_error(error, path)
    return InternalError(f"the statement {statement!r} failed: {type(error).__name__}: {error}")


def is_out_of_space(error: BaseException, path: str) -> bool:
    """Return whether a full disk has caused an error of the database at ``path``."""
    return isinstance(error, apsw.FullError) or (isinstance(error, STORE_BROKEN) and is_full(Path(path).parent))


def add_system_error(error: BaseException, connection: apsw.Connection) -> None:
    """Add the system's error to the message of an I/O error that ``connection`` has just raised.

    SQLite has one message for all of them, whether the disk is broken, read-only or over its quota.
    """
    if isinstance(error, apsw.IOError | apsw.CantOpenError) and connection.system_errno:
        error.args = (f"{error} ({os.strerror(connection.system_errno)})",)


def translate_commit_error(error: BaseException, *, path: str) -> BlixardError:
    """Return the error for the callers of a failed COMMIT.

    After a failed fsync the outcome is unknown: the commit record may already be in the file.
    """
    if isinstance(error, apsw.IOError) and getattr(error, "extendedresult", None) in _SYNC_FAILED:
        return OutcomeUnknown(f"the disk failed to sync {path}: {error}", hint="check the disk, then retry the request")
    return translate_error(error, path=path, statement="commit")


def _is_blixard_database(path: Path) -> bool:
    """Return whether an invalid database file is Blixard's, judging by its name or the files next to it."""
    return path.name == "hiqlite.db" or bool(find_data_directories(path.parent))


def _unavailable_error(error: BaseException, path: str) -> StoreUnavailable:
    if isinstance(error, apsw.CorruptError) or (
        isinstance(error, apsw.NotADBError) and _is_blixard_database(Path(path))
    ):
        damage = known_corruption[path] = StoreDamaged(
            f"the database {path} is corrupt: {error}",
            hint="restore a backup, or recover the intact data: `blixard verify --rescue NEW`",
        )
        return damage
    if isinstance(error, apsw.NotADBError):
        return StoreUnavailable(
            f"{path} is not a Blixard database", hint="move the file, or use another data directory"
        )
    if isinstance(error, apsw.ReadOnlyError | apsw.PermissionsError):
        return StoreUnavailable(
            f"{path} cannot be written: {error}", hint="make the file writable, or use another data directory"
        )
    if isinstance(error, apsw.BusyError | apsw.LockedError):
        return StoreUnavailable(
            f"another process has kept {path} locked for too long",
            hint="check for a suspended Blixard process, then try again",
        )
    return StoreUnavailable(
        f"the database {path} cannot be used: {error}", hint="check the disk and the file's permissions"
    )
