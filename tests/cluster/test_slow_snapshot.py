"""A node joins a cluster with a long log, although its snapshot takes longer than every timeout for starting."""

import contextlib

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.core.storage.hiqlite import database, log
from tests.cluster.addresses import API_PORT, RAFT_PORT, make_member, make_settings, pick_host
from tests.cluster.relay import Relay
from tests.waiting import until_async

BYTES_PER_SECOND = 1 << 20
SIZE = 50 * BYTES_PER_SECOND
"""The engine's request to join times out after 30 seconds."""
ENTRIES = 10
"""Between snapshots. The log is long once it has twice as many."""


@pytest.mark.release
@pytest.mark.timeout(240)
async def test_a_new_node_waits_for_its_snapshot(tmp_path, monkeypatch):
    members = (make_member(1), make_member(2))
    first = make_settings(1, members[:1], tmp_path / "first")
    second = make_settings(2, members, tmp_path / "second")
    behind_proxy = pick_host()
    leader = database.HiqliteDatabase(msgspec.structs.replace(first, entries_until_snapshot=ENTRIES))
    learner = database.HiqliteDatabase(msgspec.structs.replace(second, listen=behind_proxy, is_learner=True))

    async def has_long_log():
        await leader.write(Statement("nothing", "SELECT 1"))
        purged = (await leader.status())["purged"] or 0
        return purged > filled_at + 2 * ENTRIES

    async with contextlib.AsyncExitStack() as stack:
        for port in (RAFT_PORT, API_PORT):
            await stack.enter_async_context(Relay(BYTES_PER_SECOND).serving(second.listen, behind_proxy, port))
        for node in (leader, learner):
            stack.push_async_callback(node.abandon)
        await leader.open()
        await leader.write(Statement("fill", f"CREATE TABLE ballast AS SELECT zeroblob({SIZE}) AS content"))
        filled_at = (await leader.status())["last_log"]
        await until_async(has_long_log)
        monkeypatch.setattr(database, "START_SECONDS", 12.0)
        monkeypatch.setattr(log, "READ_SECONDS", 1.0)
        await learner.open()
        ((size,),) = await learner.read(Statement("size", "SELECT length(content) FROM ballast", is_local=True))
        assert size == SIZE
