"""What a node finds after a kill, and what a snapshot of a large database costs those who write meanwhile."""

from __future__ import annotations

import asyncio
import fcntl
import signal
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.core.storage.free_pages import release_pages
from blixard.core.storage.hiqlite.database import HiqliteDatabase
from blixard.core.storage.hiqlite.disk import measure_disk
from tests.cluster.addresses import make_single
from tests.cluster.nodes import Cluster, NodeProcess
from tests.waiting import PATIENCE, until_async

SCHEMA = "CREATE TABLE items (name TEXT NOT NULL PRIMARY KEY, size INTEGER NOT NULL DEFAULT 0) STRICT;"
ADD = "INSERT INTO items (name) VALUES (:name) RETURNING name"
GROW = "UPDATE items SET size = size + 1 RETURNING size"
LIST = "SELECT name, size FROM items ORDER BY name"
TABLES = "SELECT name FROM sqlite_schema ORDER BY name"
CREATE = Statement("create", "CREATE TABLE ballast (content BLOB NOT NULL) STRICT")
FILL = Statement("fill", "INSERT INTO ballast (content) VALUES (:content)")
ALLOCATE = Statement("allocate", "INSERT INTO ballast (content) VALUES (zeroblob(:size))")
ENTRIES = 50
"""Of the log, from one snapshot to the next."""
LONG_LOG = 2_100


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path / "cluster", SCHEMA, entries_until_snapshot=ENTRIES)
    try:
        await made.start()
        yield made
    finally:
        await made.stop()


def database_of(node: NodeProcess) -> Path:
    return node.settings.data_dir / "state_machine" / "db" / "hiqlite.db"


def snapshots_of(node: NodeProcess) -> Path:
    return node.settings.data_dir / "state_machine" / "snapshots"


@pytest.mark.timeout(240)
async def test_a_killed_process_finds_its_database_again_and_a_machine_that_went_down_builds_it_anew(
    cluster: Cluster,
) -> None:
    """Either way each write has been done once, on all nodes."""
    writer, killed, cut = cluster.nodes
    await writer.write(ADD, name="x" * 600_000)  # travels in parts
    for number in range(20):
        await cluster.nodes[number % 3].write(GROW)
    await asyncio.gather(killed.kill(), cut.kill())
    mark = cut.settings.data_dir / "running"
    boot, *rest = mark.read_text().split()
    mark.write_text(" ".join([boot[::-1], *rest]))
    old = [database_of(node).stat().st_ino for node in (killed, cut)]
    # As long as it has another name, its number is not given again.
    (cut.settings.data_dir / "old").hardlink_to(database_of(cut))
    await asyncio.gather(killed.start(), cut.start())
    assert await writer.write(GROW) == [[21]]
    contents = await cluster.contents(LIST)
    assert contents == [[["x" * 600_000, 21]]] * 3
    new = [database_of(node).stat().st_ino for node in (killed, cut)]
    assert [before == after for before, after in zip(old, new, strict=True)] == [True, False]


async def grow(node: NodeProcess, times: int) -> None:
    """Write one after the other: what waits together is one entry of the log."""
    for _ in range(times):
        await node.write(GROW)


@pytest.mark.timeout(240)
async def test_a_node_that_builds_its_database_anew_lists_nothing_old_meanwhile(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "cluster", SCHEMA)
    try:
        await cluster.start()
        leader = await cluster.find_leader()
        await leader.write(ADD, name="counter")
        await asyncio.gather(*(grow(node, LONG_LOG // 3) for node in cluster.nodes))
        node = next(node for node in cluster.nodes if node is not leader)
        await node.kill()
        (node.settings.data_dir / "running").write_text("")  # as after a power cut
        await node.start()
        assert await node.read(LIST, name="count_jobs") == [["counter", LONG_LOG]]
    finally:
        await cluster.stop()


@pytest.mark.timeout(240)
@pytest.mark.release
async def test_a_node_that_stood_still_for_longer_than_the_log_lasts_gets_a_snapshot_and_goes_on(
    cluster: Cluster,
) -> None:
    await cluster.nodes[0].write(ADD, name="counter")
    leader = await cluster.find_leader()
    late = next(node for node in cluster.nodes if node is not leader)
    for count in (3 * ENTRIES, 7):
        late.send(signal.SIGSTOP)
        for _ in range(3 * ENTRIES):
            await leader.write(GROW)
        late.send(signal.SIGCONT)
        for _ in range(count):
            await leader.write(GROW)
        for query in (LIST, TABLES):
            first, *others = await cluster.contents(query)
            assert others == [first] * 2
    assert [node.log for node in cluster.nodes if "left the cluster" in node.log] == []


async def grow_until_snapshot(node: NodeProcess) -> Path:
    """Write until the node has taken its first snapshot, and return the snapshot's file."""

    async def write_and_check() -> bool:
        await node.write(GROW)
        return (await node.status())["purged"] is not None

    await node.write(ADD, name="counter")
    await until_async(write_and_check, "a snapshot has replaced the log")
    return max(snapshots_of(node).glob("*-*-*-*-????????????"))


@pytest.mark.timeout(240)
@pytest.mark.release
async def test_a_leader_survives_the_replacement_of_a_snapshot_that_it_is_opening(tmp_path: Path) -> None:
    """A file lease holds the leader in ``open`` while the test does what the end of a new snapshot does."""
    cluster = Cluster(tmp_path / "cluster", SCHEMA, entries_until_snapshot=ENTRIES)
    try:
        await cluster.start(1)
        (leader,) = cluster.nodes
        new = await grow_until_snapshot(leader)
        unfinished = new.rename(tmp_path / "unfinished")
        old = new.with_name(str(uuid.UUID(int=1)))
        old.touch()
        async with asyncio.TaskGroup() as group:
            with old.open("rb") as lease:
                fcntl.fcntl(lease, fcntl.F_SETSIG, signal.SIGURG)  # the default, SIGIO, would end this process
                fcntl.fcntl(lease, fcntl.F_SETLEASE, fcntl.F_RDLCK)
                group.create_task(cluster.add())
                await until_async(lambda: fcntl.fcntl(lease, fcntl.F_GETLEASE) == fcntl.F_UNLCK, "the leader opens it")
                unfinished.rename(new)
                old.unlink()
            await leader.write(GROW)
        first, second = await cluster.contents(LIST)
        assert first == second
        assert "left the cluster" not in leader.log
    finally:
        await cluster.stop()


@pytest.mark.release
async def test_taking_a_snapshot_keeps_the_one_that_is_being_received(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "cluster", SCHEMA, entries_until_snapshot=ENTRIES)
    try:
        await cluster.start(1)
        (node,) = cluster.nodes
        received, old = snapshots_of(node) / "temp", snapshots_of(node) / str(uuid.UUID(int=1))
        received.touch()
        old.touch()
        new = await grow_until_snapshot(node)
        assert set(snapshots_of(node).iterdir()) == {received, new}
    finally:
        await cluster.stop()


async def test_a_node_shrinks_its_database_and_deletes_stale_snapshots(tmp_path):
    settings = make_single(tmp_path / "node")
    snapshots = settings.data_dir / "state_machine" / "snapshots"
    snapshots.mkdir(parents=True)
    (snapshots / "temp").touch()
    (snapshots / f"{uuid.UUID(int=1)}.tmp").touch()
    database = HiqliteDatabase(settings)
    await database.open()
    try:
        assert list(snapshots.iterdir()) == []
        await database.write(CREATE)
        await database.write(ALLOCATE, {"size": 20 << 20})
        await database.write(Statement("empty", "DELETE FROM ballast"))
        assert measure_disk(settings.data_dir).database > 20 << 20
        await release_pages(database)
        assert measure_disk(settings.data_dir).database < 2 << 20
    finally:
        await database.abandon()


async def test_a_grown_database_gets_a_longer_log_between_snapshots(tmp_path):
    settings = msgspec.structs.replace(make_single(tmp_path / "node"), entries_until_snapshot=100)
    database = HiqliteDatabase(settings)

    async def write_and_get_snapshot(size=1):
        await database.write(FILL, {"content": bytes(size)})
        return (await database.status())["snapshot"]

    await database.open()
    try:
        await database.write(CREATE)
        first = await until_async(write_and_get_snapshot)
        await database.write(ALLOCATE, {"size": 130 << 20})
        grown_at = (await database.status())["last_log"]
        for _ in range(1_000):
            latest = await write_and_get_snapshot()
        assert first <= latest <= grown_at
        assert not measure_disk(settings.data_dir).transient

        async def has_new_snapshot():
            return await write_and_get_snapshot() > grown_at

        await write_and_get_snapshot(17 << 20)
        await until_async(has_new_snapshot)
    finally:
        await database.abandon()


@pytest.mark.timeout(240)
async def test_writes_go_on_while_a_snapshot_is_taken(tmp_path: Path) -> None:
    settings = msgspec.structs.replace(make_single(tmp_path / "node"), entries_until_snapshot=200)
    snapshots = settings.data_dir / "state_machine" / "snapshots"
    database = HiqliteDatabase(settings)
    await database.open()
    try:
        await database.write(CREATE)
        for _ in range(20):
            await database.write(FILL, {"content": bytes(8 << 20)})
        async with asyncio.timeout(PATIENCE):
            while True:
                begun = set(snapshots.glob("*.tmp"))
                await database.write(FILL, {"content": bytes(100_000)})
                if begun & set(snapshots.glob("*.tmp")):
                    return  # it was being written before and after
    finally:
        await database.abandon()
