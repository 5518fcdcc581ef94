"""Schema migrations for SQLite: numbered files, each applied once and in order.

A file is named ``NNNN_name.sql``. Its first line is ``-- phase: before`` (safe while the previous release is still
running) or ``-- phase: after`` (safe only once every process runs the new release).
"""

from __future__ import annotations

import enum
import hashlib
import logging
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
lazy from importlib.resources.abc import Traversable

import apsw
import msgspec

from blixard.errors import InternalError, StoreUnavailable

_log = logging.getLogger(__name__)
_FILE = re.compile(r"(?P<number>\d{4})_(?P<name>[a-z0-9_]+)\.sql")
_PHASE = re.compile(r"-- phase: (?P<phase>before|after)")
MIGRATIONS_TABLE = """
CREATE TABLE IF NOT EXISTS schema_migrations (
    number INTEGER NOT NULL PRIMARY KEY,
    name TEXT NOT NULL,
    digest TEXT NOT NULL,
    applied_at INTEGER NOT NULL
) STRICT
"""


class MigrationPhase(enum.StrEnum):
    BEFORE = "before"
    """May be applied while the previous release still runs."""
    AFTER = "after"
    """May be applied only after all processes of the previous release have stopped."""


class Migration(msgspec.Struct, frozen=True, kw_only=True):
    """A schema migration. ``digest`` is the file's SHA-256, used to detect edits after it was applied."""

    number: int
    name: str
    phase: MigrationPhase
    sql: str
    digest: str


def load_migrations(directory: Traversable) -> tuple[Migration, ...]:
    """Return the migrations in a directory, in order. Gaps in the numbering are allowed.

    Raises ``InternalError`` for a malformed name, a duplicate number or a missing phase.
    """
    files = sorted((file for file in directory.iterdir() if file.name.endswith(".sql")), key=lambda file: file.name)
    migrations = tuple(_read_migration(file) for file in files)
    for before, migration in pairwise(migrations):
        if migration.number == before.number:
            raise InternalError(
                f"migrations {before.name} and {migration.name} have the same number {before.number:04}"
            )
    return migrations


def _read_migration(file: Traversable) -> Migration:
    name = _FILE.fullmatch(file.name)
    if not name:
        raise InternalError(f"{file.name} is not a valid migration name; expected a name like 0001_jobs.sql")
    text = file.read_text(encoding="utf-8")
    phase = _PHASE.fullmatch(text.partition("\n")[0].rstrip())
    if not phase:
        raise InternalError(f"{file.name}: the first line must be '-- phase: before' or '-- phase: after'")
    return Migration(
        number=int(name["number"]),
        name=name["name"],
        phase=MigrationPhase(phase["phase"]),
        sql=text,
        digest=hashlib.sha256(text.encode()).hexdigest(),
    )


def is_up_to_date(connection: apsw.Connection, directory: Traversable) -> bool:
    """Return whether the applied migrations match the directory. For fast startup, only numbers are compared."""
    found = (_FILE.fullmatch(file.name) for file in directory.iterdir())
    return _read_applied(connection).keys() == {int(name["number"]) for name in found if name}


def migrate(connection: apsw.Connection, migrations: Sequence[Migration], *, applied_at: int) -> int:
    """Apply all pending migrations or none, and return how many were applied.

    After a failure, the previous release can therefore still open the store. ``applied_at`` is an informational
    timestamp in microseconds since the epoch. Concurrent calls are safe, because the migrations are rechecked under the
    write lock. Raises the same errors as ``find_pending``.
    """
    if find_pending(_read_applied(connection), migrations) == ():
        return 0
    connection.execute("BEGIN IMMEDIATE")
    try:
        connection.execute(MIGRATIONS_TABLE)
        done = _read_applied(connection)
        pending = find_pending(done, migrations)
        if done and pending and connection.filename:
            _log.warning(
                "migrating %s from schema %d to %d; once this succeeds, earlier versions of Blixard cannot open it",
                connection.filename,
                max(done),
                migrations[-1].number,
            )
        for migration in pending:
            _apply(connection, migration, applied_at)
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
    return len(pending)


def _apply(connection: apsw.Connection, migration: Migration, applied_at: int) -> None:
    try:
        connection.execute(
            migration.sql
        ).fetchall()  # without fetchall(), a script stops at the first statement that returns a row
    except apsw.SQLError as error:
        raise InternalError(f"migration {migration.number:04}_{migration.name} failed: {error}") from error
    connection.execute(
        "INSERT INTO schema_migrations (number, name, digest, applied_at) VALUES (?, ?, ?, ?)",
        (migration.number, migration.name, migration.digest, applied_at),
    )


def find_pending(done: Mapping[int, str], migrations: Sequence[Migration]) -> tuple[Migration, ...]:
    """Return the migrations not yet applied. ``done`` maps the numbers of the applied ones to their digests.

    Raises ``StoreUnavailable`` if the schema is too new, and ``InternalError`` if an applied migration was edited.
    """
    newest, known = max(done, default=0), max((migration.number for migration in migrations), default=0)
    if newest > known:
        raise StoreUnavailable(
            f"this data directory was written by a newer Blixard (schema {newest}; this version supports {known})",
            hint="upgrade Blixard, or use another data directory",
        )
    for migration in migrations:
        digest = done.get(migration.number)
        if digest is not None and digest != migration.digest:
            raise InternalError(
                f"migration {migration.number:04}_{migration.name} was changed after it had been applied"
            )
    return tuple(migration for migration in migrations if migration.number not in done)


def _read_applied(connection: apsw.Connection) -> dict[int, str]:
    exists = connection.execute(
        "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'schema_migrations'"
    ).fetchall()
    if not exists:
        return {}
    rows = connection.execute("SELECT number, digest FROM schema_migrations").fetchall()
    return {int(str(number)): str(digest) for number, digest in rows}
