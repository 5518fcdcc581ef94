"""Keep a server from writing to database files that were deleted, replaced or overwritten.

SQLite continues with the files that it has open, and applies a WAL to whichever database it finds beside it. For the
fields of the header, see https://www.sqlite.org/fileformat.html#the_database_header.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

import apsw

from blixard.core.storage.sqlite.existing import PAGE, get_file_size
from blixard.core.storage.sqlite.lost_wal import mark_in_use, mark_lost, unmark_in_use
from blixard.core.storage.sqlite.presence import HEADER_BYTES, UsageLock
from blixard.errors import StoreUnavailable
from blixard.system.filesystem import translate_os_errors
from blixard.system.held_files import HeldFiles, lost_file_error

_log = logging.getLogger(__name__)
_JOURNAL_MODE = slice(18, 20)
_ROLLBACK_MODE = b"\x01\x01"
"""The journal mode of every backup."""
_STARTS = slice(60, 64)
"""``user_version``, which counts the servers that have opened the database."""
_FRAMES = slice(16, 20)
"""``mxFrame`` in the WAL's index: see https://www.sqlite.org/walformat.html."""


def check_wal_belongs(path: Path) -> None:
    """Raise ``StoreUnavailable`` if a backup's database was copied beside another's WAL, which would corrupt it."""
    wal = Path(f"{path}-wal")
    if not get_file_size(wal):
        return
    with translate_os_errors(path.parent, "the database"), closing(UsageLock(path)) as usage:
        header = usage.read_header()
    if header[_JOURNAL_MODE] == _ROLLBACK_MODE:
        raise StoreUnavailable(
            f"{path} is from a backup, but {wal.name} belongs to the database that it replaced",
            hint="restore the backup into a new directory: `blixard --data-dir NEW restore BACKUP`",
        )


def count_start(connection: apsw.Connection, path: Path) -> None:
    """Make the database file differ from all earlier copies of it."""
    with suppress(apsw.FullError, apsw.IOError, apsw.BusyError):  # A full disk must not stop the server.
        connection.pragma("user_version", connection.pragma("user_version") + 1)
        if get_file_size(path) > PAGE:  # ``check_not_lost`` recognizes a new database by its single page.
            connection.wal_checkpoint()


class FileGuard:
    """Watches the files of an open database. Once a check has failed, all later ones fail. Usable from any thread."""

    def __init__(self, path: Path, usage: UsageLock) -> None:
        self._path = path
        self._wal = Path(f"{path}-wal")
        self._shared_memory = Path(f"{path}-shm")
        self._usage = usage
        self._files = HeldFiles([path, self._wal, self._shared_memory])
        self._starts = usage.read_header()[_STARTS]
        self._version = (0, 0)
        """The database file's inode and modification time at the last full check."""
        self._is_overwritten = False
        self._is_wal_emptied = False
        self._failure: StoreUnavailable | None = None

    def check_quickly(self) -> None:
        """Like ``check``, but cheap enough for every commit. Of the WAL, it checks only the existence."""
        # A stat of the WAL would make Linux 6.13 store a new timestamp with each write, which slows down the sync.
        if self._failure or self._read_version() != self._version or not os.access(self._wal, os.F_OK):
            self.check()

    def check(self) -> None:
        """Raise ``StoreUnavailable`` if a file was deleted, replaced or overwritten."""
        if self._failure is not None:
            raise StoreUnavailable(self._failure.message, hint=self._failure.hint)
        version = self._read_version()
        try:
            self._check_header()
            self._files.check()
            self._check_wal()
        except StoreUnavailable as error:
            self._failure = error
            raise
        if not get_file_size(self._wal):  # Another program's checkpoint has moved everything to the database file.
            unmark_in_use(self._path)
            self._version = (0, 0)
        elif version is not None and version != self._version:
            mark_in_use(self._path, version[1])
            self._version = version

    def prepare_to_close(self, connections: Sequence[apsw.Connection]) -> None:
        """Save what can be saved, and protect the files now at these paths. The writer's connection is the first."""
        with suppress(StoreUnavailable):
            self.check()
            unmark_in_use(self._path)
            return
        for connection in connections:  # Closing would also delete the WAL by its name.
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        with suppress(StoreUnavailable):  # It may have been overwritten since the first failure.
            self._check_header()
        with suppress(OSError):
            if self._has_other_database():
                self._set_wal_aside()
        if not (self._is_overwritten or self._is_wal_emptied):
            with suppress(apsw.Error):  # This reads the open file, so it saves the commits in a deleted WAL.
                frames, saved = connections[0].wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_FULL)
                if frames == saved and self._files.is_in_place(self._path):
                    unmark_in_use(self._path)

    def _read_version(self) -> tuple[int, int] | None:
        try:
            status = self._path.stat()
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns

    def _check_header(self) -> None:
        """Detect a copy over the file, which keeps its inode."""
        with suppress(OSError):
            header = self._usage.read_header()
            if header[_JOURNAL_MODE] == _ROLLBACK_MODE or header[_STARTS] < self._starts:
                self._is_overwritten = True
                raise lost_file_error(self._path, "overwritten")

    def _check_wal(self) -> None:
        """Detect a WAL that was truncated like a log file. A checkpoint would copy its holes into the database."""
        with suppress(OSError):
            index = self._usage.read_index_header()
            with self._wal.open("rb", buffering=0) as file:  # SQLite holds no lock on this file.
                has_header = any(file.read(HEADER_BYTES))
            # SQLite resets the index before it truncates the WAL itself.
            if not has_header and any(index[_FRAMES]) and self._usage.read_index_header() == index:
                self._is_wal_emptied = True
                mark_lost(self._path)
                raise lost_file_error(self._wal, "emptied")

    def _has_other_database(self) -> bool:
        """Return whether the path leads to a database that the WAL does not fit. It does fit an exact copy."""
        if not get_file_size(self._path):
            return False
        if self._files.is_in_place(self._path):
            return self._is_overwritten
        with self._path.open("rb") as file:
            return file.read(HEADER_BYTES) != self._usage.read_header()

    def _set_wal_aside(self) -> None:
        if self._files.is_in_place(self._wal):
            kept = self._wal.replace(f"{self._wal}.replaced")
            _log.warning("the latest writes to the replaced database were moved to %s", kept)
        if self._files.is_in_place(self._shared_memory):
            self._shared_memory.unlink()
