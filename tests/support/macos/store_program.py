"""Checks the store's calls on macOS. Run it on the imitation, in an empty directory."""

import contextlib
import sqlite3
from pathlib import Path

import apsw

import blixard
from blixard.errors import StoreUnavailable
from blixard.system.filesystem import check_local
from blixard.system.locks import boot_id

connections = []
apsw.connection_hooks.append(connections.append)
with blixard.Client(lambda: blixard.open_client(data_dir="data")) as client:
    client.jobs()
    settings = set()
    for connection in connections:
        with contextlib.suppress(apsw.ConnectionClosedError):
            settings.add(connection.pragma("fullfsync"))
    assert settings == {1}
    with contextlib.closing(sqlite3.connect("data/blixard.db")) as other:
        other.execute("SELECT count(*) FROM sqlite_schema").fetchall()
    assert Path("data/blixard.db-wal").exists(), "another copy of SQLite took itself for the last user"

assert len(boot_id()) == 36
Path("Volumes/share").mkdir(parents=True)
try:
    check_local(Path("Volumes/share/new/data"))
except StoreUnavailable as error:
    print(error.message)
