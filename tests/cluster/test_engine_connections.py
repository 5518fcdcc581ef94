"""Fixes of the hiqlite patch that concern connections. ``storage/hiqlite/DESIGN.md`` lists all fixes."""

import asyncio
import contextlib
import re
import socket

import blixard_hiqlite
import pytest

from blixard.core.storage.hiqlite.settings import MIB
from tests.cluster.addresses import RAFT_PORT
from tests.cluster.bare_engine import add_engine
from tests.cluster.relay import Relay
from tests.support.processes import run
from tests.waiting import until_async

__all__ = ["add_engine"]
pytestmark = pytest.mark.release


@pytest.fixture
async def leader(add_engine):
    return await add_engine(logs_until_snapshot=30)


@pytest.fixture
async def learner(leader, add_engine):
    engine = await add_engine(is_learner=True)
    await engine.catch_up(leader)
    return engine


async def is_served(engine):
    with contextlib.suppress(blixard_hiqlite.HiqliteError):
        return bool(await engine.read(consistent=True))
    return False


async def test_dropped_entries_are_sent_on_a_new_connection(leader, learner):
    learner.relay.mute()
    await leader.write()
    await learner.wait_for("last_log", await leader.get("last_log"))


async def test_a_vote_replaces_a_dead_connection(add_engine):
    first = await add_engine(heartbeat_ms=100, election_ms=(500, 700))
    second = await add_engine(heartbeat_ms=100, election_ms=(500, 700))
    await second.catch_up(first)
    for _ in range(2):  # The first candidate has no connection yet.
        term = await first.get("term")
        first.relay.mute()
        second.relay.mute()
        await first.wait_for("term", term + 1)
        await until_async(lambda: is_served(first), "the nodes elect a leader")


async def test_requests_to_a_frozen_node_are_limited(leader, add_engine):
    follower = await add_engine()
    await until_async(lambda: is_served(leader))
    follower.relay.mute()

    async def sends_nothing_more():
        before = follower.relay.dropped_bytes
        await asyncio.gather(*(is_served(leader) for _ in range(200)))
        return 0 < before == follower.relay.dropped_bytes

    await until_async(sends_nothing_more, "checks of leadership are no longer sent")


async def test_a_stopped_node_is_retried_promptly(leader, learner):
    """With openraft's default backoff, each of the two connections gets at most two attempts per second."""
    await learner.end()
    await leader.write()  # Heartbeats alone time out, which causes no backoff.
    dead_end = Relay()

    async def is_retried_often():
        before = dead_end.connections
        await asyncio.sleep(1)  # sleep: the interval in which attempts are counted
        return dead_end.connections - before >= 6

    async with dead_end.serving(learner.host, learner.settings["listen_raft"], RAFT_PORT):
        await until_async(is_retried_often)


async def test_a_silent_address_is_abandoned_early(learner):
    await learner.end()
    retransmissions = {}

    async def has_abandoned_early():
        _, listing, _ = await run(["ss", "-Htno", "state", "syn-sent", "dst", f"{learner.host}:{RAFT_PORT}"])
        pending = dict(re.findall(r":(\d+) .*timer:\(on,.*,(\d+)\)", listing))
        retransmissions.update(pending)
        return any(int(count) < 2 for port, count in retransmissions.items() if port not in pending)

    # Once its backlog is full, a listener ignores requests to connect.
    with socket.create_server((learner.host, RAFT_PORT), backlog=0), socket.socket() as filler:
        filler.setblocking(False)
        filler.connect_ex((learner.host, RAFT_PORT))
        await until_async(has_abandoned_early, "an attempt ends before its second retransmission")


async def test_the_last_chunk_of_a_snapshot_has_a_longer_timeout(leader, learner):
    """Chunks have 3 MiB. The last one here has 1 MiB, and 19 seconds instead of 10."""
    relay = learner.relay
    await learner.end()
    await leader.add_ballast(37)
    await leader.take_snapshot()
    relay.mute_after = 37 * MIB
    await learner.start()
    await until_async(lambda: relay.dropped_bytes, "the end of the last chunk is dropped")
    await asyncio.sleep(12)  # sleep: longer than the timeout of other chunks
    assert relay.dropped_bytes < MIB
    await until_async(lambda: relay.dropped_bytes > MIB, "the chunk is sent again")


async def test_a_node_starts_no_election_during_a_snapshot(leader, add_engine):
    """The transfer takes at least six seconds, and an election is due after five."""
    await add_engine()
    behind = await add_engine()
    await leader.add_ballast(24)
    await behind.catch_up(leader)
    await behind.end()
    await leader.take_snapshot()
    term = await leader.get("term")
    behind.settings["election_ms"] = (2_400, 2_500)
    behind.relay.bytes_per_second = 4 * MIB
    await behind.start()
    last = await leader.get("last_log")

    async def has_caught_up():
        assert await behind.get("term") == term
        return await behind.get("last_applied") >= last

    await until_async(has_caught_up)
