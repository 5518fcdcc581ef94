"""Engines in this process without ``HiqliteDatabase``, whose retries, cleanup and restarts would hide their faults."""

import asyncio
import contextlib
import fcntl
import secrets

import blixard_hiqlite
import pytest
from blixard_hiqlite import Failure, Operation

from blixard.core.storage.hiqlite.database import to_engine_settings
from blixard.core.storage.hiqlite.disk import find_snapshot
from tests.cluster.addresses import RAFT_PORT, make_member, make_settings, pick_host
from tests.cluster.relay import Relay
from tests.waiting import PATIENCE, until_async

NO_ELECTIONS = (3_600_000, 3_600_001)


class Engine:
    """The last of ``members``. Its Raft port is behind ``relay``, and ``overrides`` are settings of the binding."""

    def __init__(self, directory, members, **overrides):
        settings = make_settings(members[-1].id, members, directory)
        defaults = {"listen_raft": pick_host(), "heartbeat_ms": 50, "election_ms": NO_ELECTIONS}
        self.settings = to_engine_settings(settings) | defaults | overrides
        self.host = settings.listen
        self.directory = directory
        self.snapshots = directory / "state_machine/snapshots"
        self.lock = directory / "state_machine/lock"
        self.relay = Relay()
        self.node = None
        self._stack = contextlib.AsyncExitStack()

    async def start(self):
        await self._stack.enter_async_context(self.relay.serving(self.host, self.settings["listen_raft"], RAFT_PORT))
        self.node = await blixard_hiqlite.start(self.settings)

    async def end(self):
        """Stop the relay and the engine, and wait until the engine's threads have released their files."""
        await self._stack.aclose()
        if self.node is not None:
            await asyncio.to_thread(self.node.end, PATIENCE)
            await until_async(lambda: all(map(is_unlocked, self.directory.glob("*/lock*"))))

    async def get(self, field):
        return (await self.node.status())[field] or 0

    async def write(self, sql="SELECT 1"):
        commit, _ = self.node.progress()
        _, (outcome,) = await self.node.write([Operation.script(sql)], secrets.token_bytes(8), 1, commit, PATIENCE)
        assert not isinstance(outcome, Failure), outcome.message

    async def read(self, sql="SELECT 1", *, consistent=False):
        _, (rows,) = await self.node.read([Operation.rows(sql, {})], consistent, 0, PATIENCE)
        assert not isinstance(rows, Failure), rows.message
        return rows

    async def add_ballast(self, mebibytes):
        await self.write(f"CREATE TABLE ballast AS SELECT zeroblob({mebibytes << 20}) AS content")

    async def take_snapshot(self):
        """Write until a snapshot is due, wait until it has replaced the log, and return its file."""
        last = await self.get("last_log")
        due = await self.get("snapshot") + self.settings["logs_until_snapshot"]
        for _ in range(due - last):
            await self.write()
        await self.wait_for("purged", last + 1)
        return find_snapshot(self.directory)

    async def wait_for(self, field, least):
        async def has_reached():
            return await self.get(field) >= least

        await until_async(has_reached, f"{field} reaches {least}")

    async def catch_up(self, leader):
        await self.wait_for("last_applied", await leader.get("last_log"))


def is_unlocked(path):
    try:
        with contextlib.suppress(FileNotFoundError), path.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@pytest.fixture
async def add_engine(tmp_path):
    """A function that starts the next member of one cluster. By default, the first one remains the leader."""
    members = []

    async def add(**overrides):
        members.append(make_member(len(members) + 1))
        engine = Engine(tmp_path / f"node-{len(members)}", tuple(members), **overrides)
        stack.push_async_callback(engine.end)
        await engine.start()
        await engine.wait_for("last_applied", 1)
        return engine

    async with contextlib.AsyncExitStack() as stack:
        yield add
