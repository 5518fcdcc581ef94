"""In-memory database and blob store that use the production code.

Applying the migrations and compiling the statements take longer than most tests, so a process does both only once.
"""

from __future__ import annotations

import functools
import uuid
from contextlib import closing
from importlib.resources import files
from typing import ClassVar
lazy from collections.abc import Buffer

import apsw
from obstore.store import MemoryStore

from blixard.core.storage.files.object_blobs import ObjectBlobStore
from blixard.core.storage.sqlite.database import MEMORY, SqliteDatabase, configure_connection
from blixard.core.storage.sqlite.migrator import Migration, load_migrations, migrate
from blixard.core.storage.sqlite.sqlite_errors import known_corruption
from blixard.core.storage.sqlite.statement_keeper import STATEMENT_CACHE, StatementKeeper

RESTORED_SCHEMA_VERSION = 1
MIGRATIONS = files("blixard.core.storage") / "migrations"


def memory_database() -> SqliteDatabase:
    """Return an unopened in-memory SQLite database with the production schema and SQL."""
    return RecycledDatabase(MEMORY)


def memory_blob_store() -> ObjectBlobStore:
    return ObjectBlobStore(MemoryStore())


@functools.cache
def product_migrations() -> tuple[Migration, ...]:
    return load_migrations(MIGRATIONS)


@functools.cache
def migrated_content(auto_vacuum: str = "NONE") -> bytes:
    """Return the pages of an empty database with the current schema."""
    with closing(apsw.Connection(MEMORY)) as connection:
        configure_connection(connection)
        connection.pragma("auto_vacuum", auto_vacuum)
        migrate(connection, product_migrations(), applied_at=0)
        return connection.serialize("main")


def copy_migrated_content(connection: apsw.Connection) -> None:
    with closing(apsw.Connection(MEMORY)) as source:
        source.deserialize("main", migrated_content())
        with connection.backup("main", source, "main") as backup:
            backup.step()


class RecyclableConnection(apsw.Connection):
    """A connection to a database in memory that a second connection can overwrite."""

    def __init__(self) -> None:
        self._name = f"/{uuid.uuid4()}"
        self._is_replaced = False
        super().__init__(self._name, vfs="memdb", statementcachesize=STATEMENT_CACHE)
        configure_connection(self)
        self.pragma("temp_store", "MEMORY")
        self.keeper = StatementKeeper(self)

    def restore(self) -> None:
        """Overwrite every page with the migrated database, without invalidating the compiled statements."""
        with closing(apsw.Connection(self._name, vfs="memdb")) as other:
            copy_migrated_content(other)
            other.pragma("schema_version", RESTORED_SCHEMA_VERSION)  # A backup increments it.

    def deserialize(self, name: str, contents: Buffer) -> None:
        self._is_replaced = True
        super().deserialize(name, contents)

    def is_reusable(self) -> bool:
        """Return False if a test replaced the database, left a transaction open or changed the schema."""
        if self._is_replaced or self.in_transaction or self.txn_state() != apsw.SQLITE_TXN_NONE:
            return False
        return bool(self.pragma("schema_version") == RESTORED_SCHEMA_VERSION)


class RecycledDatabase(SqliteDatabase):
    """An empty database in memory, on the connection of one that was closed.

    Compiling the statements and their triggers takes longer than most tests, and the connection caches them. A test
    that sets hooks or pragmas on the connection needs a plain ``SqliteDatabase``.
    """

    _idle: ClassVar[list[RecyclableConnection]] = []

    def _open_all(self) -> apsw.Connection:
        known_corruption.pop(self._path, None)
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = RecyclableConnection()
        self._connections.append(connection)
        connection.restore()
        return connection

    def _get_keeper(self, write_connection: apsw.Connection) -> StatementKeeper:
        assert isinstance(write_connection, RecyclableConnection)
        return write_connection.keeper

    def _close_blocking(self) -> None:
        match self._connections:
            case [RecyclableConnection() as connection] if connection.is_reusable():
                self._connections.clear()
                self._idle.append(connection)
        super()._close_blocking()
