"""What one real engine does about a lost log and a diverged history."""

import shutil
import traceback

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.core.storage.hiqlite.database import HiqliteDatabase
from blixard.core.storage.hiqlite.history import check_not_diverged, read_stopped_history
from blixard.errors import StoreDiverged, StoreFull, StoreUnavailable
from tests.cluster.addresses import make_member, make_settings, make_single

PING = Statement("ping", "SELECT 1")


@pytest.fixture
async def database(tmp_path):
    (tmp_path / "migrations").mkdir()
    (tmp_path / "migrations/0001_test.sql").write_text("-- phase: before\nCREATE TABLE t (n INTEGER) STRICT;")
    made = HiqliteDatabase(make_single(tmp_path / "store"), migrations=tmp_path / "migrations")
    await made.open()
    yield made
    await made.abandon()


async def test_reads_recover_from_a_diverged_leader(database):
    log = database._running.log
    log._acknowledged = log._initial_commit = 500  # as received from a leader with a longer history
    assert await database.read(PING) == [(1,)]
    assert await log.read_local([]) == await log.read_local([], may_lag=True) == []


async def test_only_marks_add_rows(database):
    before = await database.read_history()
    await database.write(PING)
    await database.read(PING)
    assert await database.write_mark()
    after = await database.read_history(is_current=True)
    assert (len(after.writers), after.commit) == (len(before.writers) + 1, before.commit + 3)


async def test_quarantine_keeps_the_files(database, tmp_path):
    history = await database.read_history()
    await database.quarantine()
    depths = set()
    for _ in range(3):
        with pytest.raises(StoreDiverged) as refusal:
            await database.read(PING.local_read())
        depths.add(len(traceback.extract_tb(refusal.tb)))
    assert len(depths) == 1, "each refusal leaks its frames"
    with pytest.raises(StoreDiverged):
        check_not_diverged(tmp_path / "store")
    assert read_stopped_history(tmp_path / "store").writers == history.writers


async def test_no_rejoin_without_the_log(database, tmp_path):
    await database._stop_monitor()
    await database._leave(StoreFull("the disk is full"))
    database._mark.wait_until_unlocked()
    shutil.rmtree(tmp_path / "store/logs")
    await database._check_health()
    with pytest.raises(StoreUnavailable, match="so the server stops"):
        database.check_files()
    assert not (tmp_path / "store/logs").exists()


async def test_new_node_waits_for_a_peer(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.core.storage.hiqlite.database.START_SECONDS", 0.1)
    settings = make_settings(2, (make_member(1), make_member(2)), tmp_path / "store")
    with pytest.raises(StoreUnavailable, match="no other node responds"):
        await HiqliteDatabase(msgspec.structs.replace(settings, may_found=False)).open()
    assert list(settings.data_dir.iterdir()) == []
