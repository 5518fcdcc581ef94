"""Fixes of the hiqlite patch that concern snapshots and the database. ``storage/hiqlite/DESIGN.md`` lists all fixes."""

import asyncio
import contextlib
import os
import shutil
import uuid

import apsw
import blixard_hiqlite
import pytest

from blixard.core.storage.hiqlite.disk import DATABASE, find_snapshot, measure_disk
from tests.cluster.bare_engine import add_engine
from tests.support.disks import fill_disk, small_disk
from tests.waiting import until_async

__all__ = ["add_engine"]
pytestmark = pytest.mark.release


@pytest.fixture
async def leader(add_engine):
    return await add_engine(logs_until_snapshot=20)


@pytest.fixture
async def on_full_disk(add_engine, tmp_path):
    with small_disk(tmp_path, 32):
        engine = await add_engine()
        await engine.write()
        fill_disk(tmp_path / "filling")
        yield engine


@contextlib.asynccontextmanager
async def tracing_syncs(output):
    command = ["strace", "-f", "-y", "-e", "fdatasync", "-o", output, "-p", str(os.getpid())]
    tracer = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    try:
        assert b"attached" in await tracer.stderr.readline()
        yield
    finally:
        tracer.terminate()
        await tracer.communicate()


async def restore_from_snapshot(engine):
    await engine.add_ballast(8)
    await engine.take_snapshot()
    await engine.end()
    shutil.rmtree(engine.directory / DATABASE.parent)
    await engine.start()
    assert await engine.read("SELECT length(content) FROM ballast") == [(8 << 20,)]


async def test_a_snapshot_is_synced_in_steps(leader, tmp_path):
    await leader.add_ballast(17)
    async with tracing_syncs(tmp_path / "trace"):
        snapshot = await leader.take_snapshot()
    assert (tmp_path / "trace").read_text().count(f"{snapshot}.tmp>") >= 4


async def test_a_snapshot_ends_after_its_cleanup(leader):
    for number in range(5_000):  # A cleanup in the background would take long enough to be seen.
        (leader.snapshots / str(uuid.UUID(int=number))).touch()
    snapshot = await leader.take_snapshot()
    assert set(leader.snapshots.iterdir()) <= set(leader.snapshots.glob(f"{snapshot.name}*"))


async def test_a_restore_prints_nothing(leader, capfd):
    await restore_from_snapshot(leader)
    assert capfd.readouterr().out == ""


async def test_a_restore_leaves_no_copy_in_the_wal(leader):
    await restore_from_snapshot(leader)
    assert measure_disk(leader.directory).wal < 1 << 20


async def test_a_received_snapshot_replaces_the_older_one(leader, add_engine):
    await leader.take_snapshot()
    learner = await add_engine(is_learner=True)
    await learner.catch_up(leader)
    old = find_snapshot(learner.directory)
    await learner.end()
    await leader.take_snapshot()
    await learner.start()
    await learner.catch_up(leader)
    assert not old.exists()


async def test_a_received_snapshot_gets_only_a_quick_check(leader, add_engine):
    """Only the full check notices an index that does not match its table."""
    await leader.write("CREATE TABLE pairs AS SELECT 1 AS a, 2 AS b; CREATE INDEX lookup ON pairs (a)")
    snapshot = await leader.take_snapshot()
    with contextlib.closing(apsw.Connection(str(snapshot))) as connection:
        connection.pragma("writable_schema", True)
        connection.execute("UPDATE sqlite_schema SET sql = 'CREATE INDEX lookup ON pairs (b)' WHERE name = 'lookup'")
    learner = await add_engine(is_learner=True)
    assert await learner.read("SELECT a, b FROM pairs") == [(1, 2)]


async def test_the_log_position_is_stored_between_snapshots(add_engine):
    engine = await add_engine()
    before = await engine.read("SELECT data FROM _metadata")
    for _ in range(1_001):
        await engine.write()
    assert not await engine.get("snapshot")
    assert await engine.read("SELECT data FROM _metadata") != before


async def test_ending_during_a_write_does_not_panic(on_full_disk, capfd):
    writing = asyncio.create_task(on_full_disk.add_ballast(1))
    await until_async(on_full_disk.node.trouble, "the write stalls")
    await on_full_disk.end()
    with pytest.raises(blixard_hiqlite.HiqliteError):
        await writing
    assert "panicked" not in capfd.readouterr().err


async def test_ending_on_a_full_disk_keeps_the_lock_file(on_full_disk, capfd):
    await on_full_disk.end()
    assert "panicked" not in capfd.readouterr().err
    assert on_full_disk.lock.exists()
