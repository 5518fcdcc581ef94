"""Record in a closed database that it is a copy of another store."""

from __future__ import annotations

import time

import apsw
import msgspec

from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.maintenance.store_facts import ORIGIN, Origin, OriginKind

_CREATE_FACTS = """
CREATE TABLE IF NOT EXISTS store_facts (
    name TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL CHECK (json_valid(value))
) STRICT, WITHOUT ROWID
"""
"""As in migration 0085. A copy is not migrated, so that the release that wrote it can still open it."""


def record_origin(connection: apsw.Connection, kind: OriginKind) -> None:
    put_fact(connection, ORIGIN, Origin(kind=kind, at=time.time_ns() // 1_000))


def put_fact(connection: apsw.Connection, name: str, value: object) -> None:
    """Set a store fact in a database of any release."""
    connection.execute(_CREATE_FACTS)
    connection.execute(STATEMENTS["put_store_fact"].sql, {"name": name, "value": msgspec.json.encode(value).decode()})
