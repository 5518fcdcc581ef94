"""Histories are compared at different positions, and only an agreeing majority stops a node."""

import asyncio
import contextlib
import itertools
from collections import Counter
from unittest.mock import AsyncMock

import apsw
import msgspec
import pytest

from blixard.core.cluster import divergence
from blixard.core.cluster.binding import find_sources
from blixard.core.cluster.divergence import HistoryMonitor, check_stopped_store
from blixard.core.storage.hiqlite import history
from blixard.core.storage.hiqlite.disk import DATABASE
from blixard.core.storage.hiqlite.history import build_history, check_not_diverged, differ, read_stopped_history
from blixard.errors import StoreDiverged
from blixard.protocol.transport.short_http import HttpReply
from tests.seeds import seeded
from tests.unit.core.cluster.identities import make_identity
from tests.waiting import PATIENCE

IDENTITY = make_identity(nodes=3)


def replay(writers):
    """Yield the history after each write, as the engine records it. Each character names a writer."""
    rows = {}
    numbers = Counter()
    for commit, writer in enumerate(writers, start=1):
        numbers[writer] += 1
        rows[writer] = (writer.encode().hex().upper(), numbers[writer], commit)
        if commit % 10 == 0:
            rows = {name: row for name, row in rows.items() if row[2] >= commit - history.MEMORY_COMMITS}
        yield build_history(commit, sorted(rows.values(), key=lambda row: -row[2])[: history.MAX_WRITERS])


def after(writers):
    return list(replay(writers))[-1]


def store(directory, writes):
    path = directory / "store" / DATABASE
    path.parent.mkdir(parents=True)
    with contextlib.closing(apsw.Connection(str(path))) as connection, connection:
        connection.execute("CREATE TABLE _blixard_origins (origin, number, commit_number)")
        rows = [(name, *write) for name, write in writes.items()]
        connection.executemany("INSERT INTO _blixard_origins VALUES (unhex(?), ?, ?)", rows)
    return path


@pytest.fixture
def peers(monkeypatch):
    """The writes of the peers that respond, by node."""
    writes = {}
    query = AsyncMock(side_effect=lambda _client, _own, node, _action: writes.get(node.id) and after(writes[node.id]))
    monkeypatch.setattr(divergence, "query_history", query)
    return writes


@pytest.fixture
def database():
    made = AsyncMock()
    made.status.return_value = {"leader": 1, "term": 1, "members": [(n, "", "", n != 4) for n in (1, 2, 3, 4)]}
    made.read_history.return_value = after("abx")
    return made


@pytest.mark.parametrize(("memory", "most"), [(15, 100), (100, 3), (15, 4)])
def test_lag_is_no_divergence(monkeypatch, memory, most):
    monkeypatch.setattr(history, "MEMORY_COMMITS", memory)
    monkeypatch.setattr(history, "MAX_WRITERS", most)
    for seed in range(5):
        writers = seeded(seed).choices("abcdefgh", [30, 20, 10, 2, 2, 2, 2, 2], k=80)
        assert not any(itertools.starmap(differ, itertools.combinations(replay(writers), 2)))


def test_mark_reveals_every_fork():
    chance = seeded()
    for _ in range(300):
        common, one, other = ("".join(chance.choices("abc", k=chance.randint(1, 6))) for _ in range(3))
        assert differ(after(common + one), after(common + "M" + other[1:]))


def test_request_has_one_commit():
    assert differ(after("ab"), after("aab"))


def test_memory_matches_the_engine():
    assert f"MEMORY_COMMITS: u64 = {history.MEMORY_COMMITS:_};" in (find_sources() / "src/executor.rs").read_text()


def test_history_is_bounded(tmp_path):
    store(tmp_path, {f"{commit:08X}": (1, commit) for commit in range(10_000)})
    found = read_stopped_history(tmp_path / "store")
    assert (len(found.writers), found.commit) == (history.MAX_WRITERS, 9_999)


async def test_majority_stops_even_the_leader(peers, database, tmp_path):
    peers.update({2: "aby", 3: "abyy"})
    with pytest.raises(StoreDiverged):
        await HistoryMonitor(database, tmp_path).compare(IDENTITY)
    database.quarantine.assert_awaited_once()


@pytest.mark.parametrize("others", [{}, {3: "abz"}, {3: "ab"}, {3: "abx"}, {4: "aby"}])
async def test_minority_is_only_reported(peers, database, tmp_path, others):
    peers.update({2: "aby", **others})
    monitor = HistoryMonitor(database, tmp_path)
    await monitor.compare(make_identity(nodes=4))
    assert monitor.differing == {node for node, writes in peers.items() if not "abx".startswith(writes)}
    database.quarantine.assert_not_awaited()


async def test_silence_changes_no_verdict(peers, database, tmp_path):
    monitor = HistoryMonitor(database, tmp_path)
    for responses, expected in [({2: "aby"}, {2}), ({3: "aby"}, {2, 3}), ({2: "abx"}, {3})]:
        peers.clear()
        peers.update(responses)
        await monitor.compare(IDENTITY)
        assert monitor.differing == expected


@pytest.mark.usefixtures("peers")
async def test_one_mark_per_term(database, tmp_path):
    monitor = HistoryMonitor(database, tmp_path)
    database.write_mark.side_effect = [False, True, True]
    for term, leader, tries in [(1, 1, 1), (1, 1, 2), (1, 1, 2), (2, None, 2), (2, 3, 3)]:
        database.status.return_value.update(term=term, leader=leader)
        await monitor.compare(IDENTITY)
        assert database.write_mark.await_count == tries


@pytest.mark.parametrize("majority", ["abM", "abMc", "abMcc"])
async def test_stopped_store_is_marked(peers, tmp_path, majority):
    path = store(tmp_path, after("abaa").writers)
    content = path.read_bytes()
    peers.update({2: majority})
    await check_stopped_store(IDENTITY, tmp_path)
    peers.update({3: majority})
    with pytest.raises(StoreDiverged):
        await check_stopped_store(IDENTITY, tmp_path)
    with pytest.raises(StoreDiverged):
        check_not_diverged(tmp_path / "store")
    assert path.read_bytes() == content


async def test_start_waits_for_busy_peers(monkeypatch, tmp_path):
    async def call_peer(*_):
        await asyncio.sleep(0.02)  # sleep: the peer's latency
        return HttpReply(200, {}, msgspec.json.encode(after("abM")))

    monkeypatch.setattr(divergence, "REQUEST_TIMEOUT", 0.001)
    monkeypatch.setattr(divergence, "call_peer", call_peer)
    store(tmp_path, after("abaa").writers)
    with pytest.raises(StoreDiverged):
        await check_stopped_store(IDENTITY, tmp_path)


async def test_one_agreeing_peer_ends_the_wait(monkeypatch, tmp_path):
    async def query(_client, _own, node, action):
        if node.id == 3:
            await asyncio.Event().wait()
        return after("abaa" if action == "current-history" else "ab")

    monkeypatch.setattr(divergence, "query_history", query)
    store(tmp_path, after("abaa").writers)
    await asyncio.wait_for(check_stopped_store(IDENTITY, tmp_path), PATIENCE)
    assert not (tmp_path / "store/diverged").exists()


async def test_power_loss_is_no_divergence(peers, tmp_path):
    peers.update({2: "abMabc", 3: "abMabc"})
    path = store(tmp_path, {**after("a").writers, "63": (1, 6), "FF": ("another", "table")})
    await check_stopped_store(IDENTITY, tmp_path)
    path.write_bytes(b"corrupt" * 1000)
    await check_stopped_store(IDENTITY, tmp_path)
    assert not (tmp_path / "store/diverged").exists()
