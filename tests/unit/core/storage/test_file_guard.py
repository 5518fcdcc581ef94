"""A server's database whose files are deleted, replaced or overwritten."""

import contextlib
import shutil

import apsw
import pytest

from blixard.core.storage.database import Statement
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.core.storage.sqlite.lost_wal import has_lost_writes
from blixard.core.storage.sqlite.presence import UsageLock
from blixard.errors import StoreUnavailable
from tests.migrated_store import prepare_data_dir

ADD = Statement("add", "INSERT INTO store_facts (name, value) VALUES (:name, '1')")


@pytest.fixture
def path(tmp_path):
    prepare_data_dir(tmp_path / "data")
    shutil.copy(tmp_path / "data/blixard.db", tmp_path / "earlier.db")
    return tmp_path / "data/blixard.db"


@pytest.fixture
async def database(path):
    database = SqliteDatabase(path, is_long_lived=True)
    await database.open()
    await database.write(ADD, {"name": "before"})
    yield database
    await database.close()


@pytest.fixture
def crashed(database, path, tmp_path):
    return shutil.copytree(path.parent, tmp_path / "crashed") / path.name


def list_names(path):
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        assert connection.pragma("integrity_check") == "ok"
        return [name for (name,) in connection.execute("SELECT name FROM store_facts WHERE name <> 'created_at'")]


async def test_no_write_is_acknowledged_without_the_wal(database, path):
    path.with_name("blixard.db-wal").unlink()
    with pytest.raises(StoreUnavailable, match="db-wal was deleted"):
        await database.write(ADD, {"name": "after"})
    await database.close()
    assert not has_lost_writes(path)
    assert list_names(path) == ["before"]


@pytest.mark.parametrize("put", [shutil.copy, shutil.move])
async def test_earlier_copy_stays_intact(database, path, tmp_path, put):
    put(tmp_path / "earlier.db", path)
    with pytest.raises(StoreUnavailable, match="while the server was using it"):
        await database.write(ADD, {"name": "after"})
    await database.close()
    assert list_names(path) == []


async def test_closing_keeps_the_wal_of_another_store(database, path, crashed):
    shutil.rmtree(path.parent)
    crashed.parent.rename(path.parent)
    await database.close()
    assert list_names(path) == ["before"]


async def test_deleted_database_is_not_recreated(database, path):
    path.unlink()
    await database.close()
    with pytest.raises(StoreUnavailable, match="related files still exist"):
        await database.open()


async def test_deleted_wal_is_remembered(crashed):
    crashed.with_name("blixard.db-wal").unlink()
    database = SqliteDatabase(crashed)
    await database.open()
    await database.write(ADD, {"name": "after"})
    await database.close()
    assert has_lost_writes(crashed)


def test_wal_recovered_by_another_program(crashed):
    assert list_names(crashed) == ["before"]
    assert not crashed.with_name("blixard.db-wal").exists()
    assert not has_lost_writes(crashed)


async def test_backup_beside_another_wal_is_refused(crashed, tmp_path):
    with contextlib.closing(apsw.Connection(str(tmp_path / "earlier.db"))) as connection:
        connection.pragma("journal_mode", "DELETE")
    shutil.copy(tmp_path / "earlier.db", crashed)
    with pytest.raises(StoreUnavailable, match="is from a backup"):
        await SqliteDatabase(crashed).open()


async def test_checkpoint_of_another_program_loses_nothing(database, path, tmp_path):
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.set_busy_timeout(30_000)
        connection.pragma("wal_checkpoint")
        database.check_files()
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
    assert not has_lost_writes(path)
    without_wal = shutil.ignore_patterns("*-wal")
    for name, is_lost in (("idle", False), ("written", True)):
        database.check_files()
        assert has_lost_writes(shutil.copytree(path.parent, tmp_path / name, ignore=without_wal) / path.name) == is_lost
        await database.write(ADD, {"name": name})


async def test_emptied_wal_stays_out_of_the_database(database, path):
    path.with_name("blixard.db-wal").write_bytes(b"")
    with contextlib.suppress(StoreUnavailable):
        await database.write(ADD, {"name": "after"})
    with pytest.raises(StoreUnavailable, match="emptied"):
        database.check_files()
    await database.close()
    assert list_names(path) == []
    assert has_lost_writes(path)


async def test_checkpoint_during_a_check_is_no_emptied_wal(database, path, monkeypatch):
    read_index_header = UsageLock.read_index_header

    def read_before_a_checkpoint(usage):
        header = read_index_header(usage)
        monkeypatch.undo()
        with contextlib.closing(apsw.Connection(str(path))) as connection:
            connection.set_busy_timeout(30_000)
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        return header

    monkeypatch.setattr(UsageLock, "read_index_header", read_before_a_checkpoint)
    database.check_files()
    assert not has_lost_writes(path)
