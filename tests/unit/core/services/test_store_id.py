"""What changes a store's ID, and how workers and servers react to another one."""

import errno
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from blixard.core.cluster.store_lookup import find_store_id
from blixard.core.services.guards import store_identity
from blixard.execution.worker.gateways import backoff
from blixard.protocol.route import STORE_HEADER
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.protocol.transport.store_tracker import StoreTracker
from blixard.testing.clock import FakeClock
from tests.unit.server.api.harness import open_api
from tests.waiting import until


@pytest.fixture
def data(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/blixard.db").touch()
    return tmp_path / "data"


def test_writes_and_permissions_keep_the_id(data):
    before = find_store_id(data)
    (data / "blixard.db").write_text("jobs")
    for path in data.iterdir():
        path.chmod(0o660)
    assert find_store_id(data) == before is not None


def test_a_reused_inode_gets_a_new_id(data, tmp_path):
    find_store_id(data)
    archive = shutil.copytree(data, tmp_path / "archive")
    original = (data / "blixard.db").stat()

    def identify_with_old_inode():
        with mock.patch.object(Path, "stat", return_value=original):
            return find_store_id(data)

    def restore():
        shutil.rmtree(data)
        shutil.copytree(archive, data)
        return (data / "blixard.db").stat().st_ctime_ns > original.st_ctime_ns

    before = identify_with_old_inode()
    until(restore, "the kernel's coarse clock to advance")
    restore()
    assert identify_with_old_inode() not in (before, None)


def test_a_full_disk_postpones_the_id(data):
    with mock.patch("blixard.system.filesystem.sync_file", side_effect=OSError(errno.ENOSPC, "full")):
        assert find_store_id(data) is None
    assert find_store_id(data) is not None


@pytest.mark.parametrize(
    ("stores", "levels"),
    [("aa-a", ""), ("aabb", "W"), ("aba", "WW"), ("abababab", "WWE"), ("abcabcabc", "WWWE")],
)
def test_only_alternating_stores_are_an_error(stores, levels, caplog):
    tracker = StoreTracker("the proxy", "")
    for store in stores:
        tracker.observe(SimpleNamespace(status=200, headers={} if store == "-" else {STORE_HEADER: store}))
    assert "".join(record.levelname[0] for record in caplog.records) == levels
    assert bool(tracker.list_alternating()) == ("E" in levels)


async def test_lost_sessions_back_off_until_one_lasts():
    clock = FakeClock()
    sessions = backoff.SessionBackoff(clock)
    with mock.patch("asyncio.sleep", side_effect=clock.advance) as sleep:
        await sessions.wait_to_open()
        for _ in range(12):
            sessions.record_loss()
            await sessions.wait_to_open()
        assert backoff.MAX_SESSION_DELAY / 2 <= sleep.call_args.args[0] <= backoff.MAX_SESSION_DELAY
        clock.advance(backoff.STABLE_SESSION_SECONDS + 1)
        sessions.record_loss()
        await sessions.wait_to_open()
    assert sleep.call_count == 12


@pytest.mark.parametrize("scope", [None, Scope.READ, Scope.WORKER])
async def test_only_a_workers_token_raises_the_alert(tmp_path, monkeypatch, scope):
    async with open_api(tmp_path) as api:
        created = await api.plane.tokens.create("default", CreateTokenRequest(name="t", scopes=(scope or Scope.READ,)))
        headers = {STORE_HEADER: "store_1", "Authorization": f"Bearer {created.secret if scope else 'unknown'}"}
        assert (await api.client.get("/stats", headers=headers)).status_code == 503
        codes = [alert.code for alert in await api.plane.alerts.find("default")]
        assert codes == (["wrong_store"] if scope is Scope.WORKER else [])
        monkeypatch.setattr(store_identity, "ALERT_SECONDS", -1)
        assert await api.plane.alerts.find("default") == []
