"""Deleted rows leave no copy in the database file or its WAL."""

import contextlib
import random
import re

import apsw
import pytest

from blixard.core.storage.database import Statement
from blixard.core.storage.sqlite import wal_erasure
from blixard.core.storage.sqlite.database import SqliteDatabase
from tests.migrated_store import prepare_data_dir

PUT = Statement("put", "INSERT INTO store_facts VALUES (:name, :value) ON CONFLICT DO UPDATE SET value = :value")
DELETE = Statement("delete", "DELETE FROM store_facts WHERE name = :name")


@pytest.fixture
def path(tmp_path):
    prepare_data_dir(tmp_path / "data")
    return tmp_path / "data/blixard.db"


@pytest.fixture
async def database(path):
    database = SqliteDatabase(path, is_long_lived=True)
    await database.open()
    yield database
    await database.close()


def connect(path):
    connection = apsw.Connection(str(path))
    assert connection.pragma("journal_mode") == "wal"  # A connection opens the WAL on its first use.
    return contextlib.closing(connection)


@pytest.fixture
def reader(database, path):
    with connect(path) as connection:
        yield connection


def find_markers(path):
    content = path.read_bytes() + path.with_name("blixard.db-wal").read_bytes()
    return set(re.findall(r"<row \d+>", content.decode("latin-1")))


async def test_rebalanced_pages_keep_no_deleted_row(database, path):
    draw = random.Random(0)
    names = [f"{draw.random()}<row {number}>" for number in range(5000)]
    for _ in range(2):
        await database.transaction([(PUT, {"name": name, "value": "1" * draw.randint(1, 300)}) for name in names])
    await database.transaction([(DELETE, {"name": name}) for name in names[:3000]])
    assert await database.erase_wal()
    assert find_markers(path) == {f"<row {number}>" for number in range(3000, 5000)}
    await database.write(PUT, {"name": "later", "value": "1"})
    database.check_files()


async def test_a_reader_of_an_earlier_state_prevents_erasure(database, path, reader, monkeypatch):
    monkeypatch.setattr(wal_erasure, "PATIENCE_SECONDS", 0)
    await database.write(PUT, {"name": "<row 1>", "value": "1"})
    reader.execute("BEGIN; SELECT count(*) FROM store_facts").fetchall()
    await database.write(DELETE, {"name": "<row 1>"})
    assert not await database.erase_wal()
    assert reader.execute("SELECT count(*) FROM store_facts WHERE name = '<row 1>'").get == 1


async def test_a_permanent_reader_that_makes_checkpoints(database, path, reader):
    """Litestream reads all the time, except during its own checkpoints, after which it writes."""
    for number in range(20):
        await database.write(PUT, {"name": f"<row {number}>", "value": "1"})
    await database.transaction([(DELETE, {"name": f"<row {number}>"}) for number in range(20)])
    wal = path.with_name("blixard.db-wal")
    generation = wal_erasure.read_generation(wal)
    reader.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_RESTART)
    reader.execute("INSERT INTO store_facts VALUES ('<row 99>', '1'); BEGIN; SELECT 1 FROM store_facts").fetchall()
    assert "<row 19>" in find_markers(path)
    with connect(path) as writer:
        assert wal_erasure.erase_generation(writer, wal, generation)
    assert find_markers(path) == {"<row 99>"}
    assert reader.execute("ROLLBACK; PRAGMA integrity_check").get == "ok"
    database.check_files()
