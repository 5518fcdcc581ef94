"""Tell a database from its copies, and from an earlier state of it that another tool has put back.

A database records the identity of its file, which no copy shares. Overwriting the file keeps that identity, so a *mark*
beside it records the newest event number that it has had. Whatever is missing or unreadable is no evidence of a copy.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import apsw

from blixard.core.storage.database import Statement
from blixard.core.storage.sqlite.existing import is_unopened_backup
from blixard.system.filesystem import identify_file, is_same_file

DATABASE_FILE = "database_file"
"""The name of the store fact with the identity of the file in which the store was last opened."""
NEWEST_EVENT = Statement("find_newest_event", "SELECT coalesce(max(seq), 0) FROM events")
_FIND_FILE = f"SELECT value ->> '$' FROM store_facts WHERE name = '{DATABASE_FILE}'"
_PUT_FILE = f"INSERT OR REPLACE INTO store_facts (name, value) VALUES ('{DATABASE_FILE}', json_quote(?))"


class CopyCheck:
    """Create this before the database is opened as a store, which makes a backup unrecognizable. Raises ``OSError``."""

    def __init__(self, database: Path) -> None:
        self._path = database.resolve()
        self._mark = Path(f"{self._path}-mark")
        self._file = identify_file(self._path)
        self._is_backup = is_unopened_backup(database)
        self._marked = 0

    def is_copy(self, connection: apsw.Connection) -> bool:
        """Return whether the store may have gone on elsewhere, or further. The database may be of any release."""
        marked = self._read_mark()  # First, so that another process cannot move it past the number that is read below.
        if marked is None or marked > connection.execute(NEWEST_EVENT.sql).get:
            return True
        self._marked = marked
        recorded = _find_file(connection)
        return self._is_backup if recorded is None else not is_same_file(recorded, self._file, self._path)

    def adopt(self, connection: apsw.Connection, on_copy: Callable[[apsw.Connection], None]) -> None:
        """Record that the store lives in this file. For a copy, call ``on_copy`` in the same transaction."""
        is_copy = False
        try:
            is_copy = self.is_copy(connection)
            if is_copy or _find_file(connection) != self._file:
                is_copy = self._record(connection, on_copy)
        except apsw.FullError, apsw.IOError, apsw.CorruptError, apsw.BusyError:
            if is_copy:  # Any other store must still open on a full or failing disk.
                raise
        else:
            if is_copy:
                self._marked = 0
                self._mark.unlink(missing_ok=True)

    def advance(self, newest_event: int) -> None:
        """Record an event number that has been committed. A mark that stays behind is harmless, so this cannot fail."""
        if newest_event <= self._marked:
            return
        fresh = Path(f"{self._mark}.{secrets.token_hex(4)}")
        try:
            with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644), "w") as file:
                file.write(f"{self._file} {identify_file(fresh)} {newest_event}")
            fresh.replace(self._mark)
            self._marked = newest_event
        except OSError:
            with suppress(OSError):
                fresh.unlink()

    def _record(self, connection: apsw.Connection, on_copy: Callable[[apsw.Connection], None]) -> bool:
        connection.execute("BEGIN IMMEDIATE")
        try:
            is_copy = self.is_copy(connection)  # Another process may have come first.
            if is_copy:
                on_copy(connection)
            connection.execute(_PUT_FILE, (self._file,))
            connection.execute("COMMIT")
        finally:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
        return is_copy

    def _read_mark(self) -> int | None:
        """Return the marked event number, or None if an earlier mark was copied over it with the directory."""
        with suppress(OSError, ValueError):
            found = identify_file(self._mark)
            database, mark, number = self._mark.read_text("ascii").split()
            if is_same_file(database, self._file, self._path) and identify_file(self._mark) == found:
                return int(number) if is_same_file(mark, found, self._mark) else None
        return 0


def _find_file(connection: apsw.Connection) -> str | None:
    recorded = connection.execute(_FIND_FILE).get if connection.table_exists("main", "store_facts") else None
    return None if recorded is None else str(recorded)
