"""The rules for a node whose disk hangs, on a scripted engine. ``test_bad_disks.py`` uses real ones."""

import asyncio
import threading

import blixard_hiqlite
import pytest

from blixard.core.services import health
from blixard.core.storage.database import Statement
from blixard.core.storage.files import logs, stall_guard, temp_blob
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogAppend
from blixard.core.storage.hiqlite import database, stall, watches
from blixard.core.storage.hiqlite.database import HiqliteDatabase, _RunningNode
from blixard.domain.job_io.log import LogRecord
from blixard.errors import OutcomeUnknown, StoreUnavailable
from tests.cluster.addresses import make_member, make_settings
from tests.waiting import PATIENCE, until_async

QUERY = Statement("query", "SELECT 1")


class Engine:
    """The leader of term 1. While ``disk`` is not set, its requests hang and its status stands still."""

    def __init__(self):
        self.disk = asyncio.Event()
        self.disk.set()
        self.state = "leader"
        self.term = 1
        self.peers_term = 1
        self.commit = 5
        self.last_log = 5
        self.leaders_commit = 5
        self.polls = 0
        self.ticks = 0
        self.is_ticking = True
        self.queries = 0
        self.local_reads = 0
        self.empty_writes = []

    def hang(self):
        self.disk.clear()
        self.is_ticking = False

    async def status(self):
        self.polls += 1
        self.ticks += self.is_ticking
        members = [(number, "", f"node-{number}", True) for number in (1, 2, 3)]
        leadership = {"state": self.state, "term": self.term, "leader": 1, "quorum_ms": 0}
        log = {"last_log": self.last_log, "last_applied": self.commit}
        return {**leadership, **log, "members": members, "failure": None, "ticks": self.ticks}

    async def query_term(self, address):
        self.queries += 1
        if address == "node-2":  # A silent node must not delay the verdict.
            await asyncio.sleep(0 if self.peers_term == self.term else PATIENCE)
        return self.peers_term

    def progress(self):
        return self.commit, self.commit

    def trouble(self):
        return None

    async def next_change(self, _):
        await asyncio.Event().wait()

    async def write(self, operations, origin, *_):
        if not operations:
            self.empty_writes.append(origin)
            raise blixard_hiqlite.OutcomeUnknown("no answer in time")
        await self.disk.wait()
        return self.leaders_commit, [[(1,)]] * len(operations)

    async def read(self, operations, is_consistent, min_commit, _):
        if is_consistent:
            await self.disk.wait()
            return self.leaders_commit, [[("leader",)]] * len(operations)
        self.local_reads += 1
        if self.commit < min_commit:
            raise blixard_hiqlite.Behind("not yet")
        return self.commit, [[("replica",)]] * len(operations)


@pytest.fixture
def engine():
    return Engine()


@pytest.fixture
async def store(engine, tmp_path, monkeypatch):
    for name in ("POLL_SECONDS", "OVERDUE_SECONDS", "QUIET_SECONDS"):
        monkeypatch.setattr(stall, name, 0.01)
    monkeypatch.setattr(watches, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(stall.StallMonitor, "_query_term", lambda _, address: engine.query_term(address))
    settings = make_settings(1, (make_member(1),), tmp_path).with_heartbeat(0.005)
    store = HiqliteDatabase(settings)
    running = store._running = _RunningNode(engine, settings)
    running.log.stall.on_change = store._report_stall
    running.start()
    store._watches.follow(engine, running.is_lagging)
    yield store
    engine.disk.set()
    await store._watches.leave()
    await running.stop()


async def wait_for_rounds(engine, count=5):
    """Wait until the node has asked its peers several times, each of which could have had consequences."""
    target = engine.queries + 2 * count
    await until_async(lambda: engine.queries >= target)


async def test_deposed_leader_ends_calls_and_recovers(store, engine, tmp_path):
    watch = store.watch()
    engine.hang()
    sent_write = asyncio.create_task(store.write(QUERY))
    read = asyncio.create_task(store.read(QUERY))
    await wait_for_rounds(engine)
    queued_write = asyncio.create_task(store.write(QUERY))
    assert not sent_write.done()

    engine.peers_term = 2
    with pytest.raises(OutcomeUnknown):
        await sent_write
    for call in (read, queued_write, store.read(QUERY.local_read()), store.transaction([(QUERY, {})])):
        with pytest.raises(StoreUnavailable, match=f"the disk of {tmp_path}"):
            await call
    await anext(watch)
    assert not await store.is_leader()
    assert store.check_left_behind()

    engine.term = 2
    engine.disk.set()
    await until_async(lambda: not store.check_left_behind())
    assert await store.write(QUERY) == [(1,)]


@pytest.mark.parametrize("node", ["cut off", "learner"])
async def test_running_engine_is_not_blamed_on_its_disk(store, engine, node):
    engine.hang()
    engine.is_ticking = node == "cut off"
    engine.state = "leader" if node == "cut off" else "learner"
    engine.peers_term = 2
    read = asyncio.create_task(store.read(QUERY))
    await until_async(lambda: engine.empty_writes)
    polls = engine.polls
    await until_async(lambda: engine.polls > polls + 20)
    engine.disk.set()
    assert await read == [("leader",)]


async def test_healthy_node_sends_nothing(store, engine):
    for _ in range(20):
        await store.write(QUERY)
        await store.read(QUERY)
        await asyncio.sleep(stall.POLL_SECONDS)  # sleep: the monitors must get their turns
    assert (engine.queries, engine.empty_writes) == (0, [])


async def test_overdue_read_makes_the_leader_write(store, engine):
    for count in (1, 2):
        engine.hang()
        read = asyncio.create_task(store.read(QUERY))
        await until_async(lambda count=count: len(engine.empty_writes) == count)
        await wait_for_rounds(engine, 10)
        assert len(engine.empty_writes) == count
        engine.disk.set()
        await read
    assert len(set(engine.empty_writes)) == 1, "each origin adds a record"


@pytest.mark.parametrize("activity", ["own write", "other node's write", "commits"])
async def test_busy_cluster_gets_no_empty_write(store, engine, monkeypatch, activity):
    engine.hang()
    calls = [asyncio.create_task(store.read(QUERY))]
    if activity == "commits":
        commits = iter(range(5, 1 << 30))
        monkeypatch.setattr(engine, "progress", lambda: (next(commits), 0))
    elif activity == "own write":
        calls.append(asyncio.create_task(store.write(QUERY)))
    else:
        engine.last_log += 1
    await wait_for_rounds(engine, 10)
    assert engine.empty_writes == []
    engine.disk.set()
    await asyncio.gather(*calls)


async def test_late_answer_prevents_the_empty_write(store, engine):
    monitor = store._running.log.stall
    await monitor.stop()
    async with monitor.watch(is_write=False):
        test = asyncio.create_task(monitor._test_leader())
        await asyncio.sleep(0)  # sleep: the check must start while the read waits
    await test
    assert engine.empty_writes == []


async def test_lagging_replica_is_skipped_until_it_catches_up(store, engine, monkeypatch):
    monkeypatch.setattr(database, "LAG_SECONDS", 0)
    engine.leaders_commit = 6
    await store.write(QUERY)
    assert await store.read(QUERY.local_read()) == [("leader",)]
    assert engine.local_reads == 0
    watch = store.watch()
    for _ in range(3):  # The replica applies nothing, so waiting calls must poll.
        await anext(watch)
    assert not store.check_left_behind()
    monkeypatch.setattr(database, "LEFT_BEHIND_SECONDS", 0)
    assert store.check_left_behind()

    engine.commit = 6
    assert await store.read(QUERY.local_read()) == [("replica",)]
    assert not store.check_left_behind()


async def test_lower_commit_of_a_new_leader_ends_the_lag(store, engine, monkeypatch):
    monkeypatch.setattr(database, "LEFT_BEHIND_SECONDS", 0)
    engine.leaders_commit = 100
    await store.read(QUERY)
    assert store.check_left_behind()
    engine.leaders_commit = engine.commit
    await store.read(QUERY)
    assert not store.check_left_behind()


async def test_idle_node_writes_to_learn_that_it_is_behind(store, engine, monkeypatch):
    monkeypatch.setattr(database, "LEFT_BEHIND_SECONDS", 0.01)
    engine.leaders_commit = 6
    await until_async(store.check_left_behind)


@pytest.fixture
def disk():
    responds = threading.Event()
    yield responds
    responds.set()


@pytest.mark.parametrize("files", [LocalBlobStore, LocalLogStore])
async def test_file_write_ends_once_the_node_is_left_behind(tmp_path, monkeypatch, disk, files):
    monkeypatch.setattr(stall_guard, "WAIT_SECONDS", 1e-6)
    monkeypatch.setattr(stall_guard, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(temp_blob, "sync_file", lambda _: disk.wait())
    monkeypatch.setattr(logs._OpenLog, "write", lambda *_: disk.wait())
    store = files(tmp_path)
    verdicts = []
    store.stall_guard.is_left_behind = lambda: verdicts.append(None) or len(verdicts) > 3
    output = [LogAppend(namespace="default", job_id="job", attempt=1, records=[LogRecord(0, "stdout", b"line")])]

    def write():
        return store.put(b"content") if files is LocalBlobStore else store.append(output)

    for _ in range(2):
        with pytest.raises(StoreUnavailable, match=f"the disk of {tmp_path}"):
            await write()
    assert len(store.stall_guard._cancelled) <= 1, "a write that is refused must not block another thread"

    disk.set()
    await until_async(lambda: not store.write_monitor.measure_wait() and not store.stall_guard._cancelled)
    monkeypatch.setattr(stall_guard, "WAIT_SECONDS", PATIENCE)
    await write()  # The node is still behind, but its disk works.
    assert not list(tmp_path.glob("tmp/*"))
    if files is LocalLogStore:
        await store.close()


async def test_readiness_checks_share_a_hung_write(tmp_path, monkeypatch, disk):
    writes = []
    monkeypatch.setattr(health, "write_private", lambda *_: writes.append(None) or disk.wait())
    probe = health.FileProbe(tmp_path)
    checks = [asyncio.create_task(probe.check()) for _ in range(3)]
    await until_async(lambda: writes)
    checks.pop(0).cancel()
    monkeypatch.setattr(health, "CHECK_SECONDS", 0)
    with pytest.raises(StoreUnavailable, match=f"the disk of {tmp_path}"):
        await probe.check()
    disk.set()
    await asyncio.gather(*checks)
    assert len(writes) == 1
