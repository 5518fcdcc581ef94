"""Which directories have lost their log, and what such a node does with its peers' responses."""

import shutil
from unittest.mock import AsyncMock

import msgspec
import pytest

from blixard.core.cluster import readmission
from blixard.core.cluster.identity import load_identity, save_identity, store_settings
from blixard.core.storage.hiqlite.member_files import has_lost_log, move_remains, record_membership
from blixard.errors import Conflict, OutcomeUnknown, StoreUnavailable
from blixard.protocol.cluster import Greeting, Readmission
from blixard.protocol.transport.connections import ConnectionBroken
from blixard.protocol.transport.problems import problem_from_error
from blixard.protocol.transport.short_http import HttpReply
from tests.unit.core.cluster.identities import make_identity

DATABASE = "state_machine/db/hiqlite.db"
OLD = "0.8.0"
NEW = "0.9.0"


def make_store(directory, number=2):
    settings = store_settings(make_identity(number, nodes=3), directory)
    for name in ("logs/1.wal", "logs/meta.hql", DATABASE):
        (settings.data_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (settings.data_dir / name).write_text(str(number))
    record_membership(settings)
    return settings


def refusal(error):
    problem = problem_from_error(error)
    return HttpReply(problem.status, {}, msgspec.json.encode(problem))


def admission():
    return HttpReply(200, {}, msgspec.json.encode(Readmission(node_id=4, nodes=make_identity(nodes=4).nodes)))


@pytest.fixture
def restart(tmp_path, monkeypatch):
    """Return a function that starts a node without its log, beside running peers of the given versions."""

    async def run(versions, replies=(), *, seconds=0, cluster="cluster_0123"):
        identity = make_identity(2, nodes=3)
        save_identity(tmp_path, identity)
        shutil.rmtree(make_store(tmp_path).data_dir / "logs")
        common = {"cluster_id": cluster, "cluster_name": "test", "now": identity.made_at, "authority": ""}
        running = zip(identity.peers, versions, strict=False)
        greetings = [(node, Greeting(node_id=node.id, version=version, **common)) for node, version in running]
        run.call_peer = AsyncMock(side_effect=replies)
        monkeypatch.setattr(readmission, "fetch_greetings", AsyncMock(return_value=greetings))
        monkeypatch.setattr(readmission, "call_peer", run.call_peer)
        return await readmission.readmit(identity, tmp_path, seconds)

    monkeypatch.setattr(readmission, "__version__", NEW)
    monkeypatch.setattr(readmission, "RETRY_SECONDS", 0)
    monkeypatch.setattr(readmission, "check_not_running", AsyncMock())
    return run


@pytest.mark.parametrize("name", ["", "logs", "logs/1.wal", "logs/meta.hql", "member", DATABASE, "../store.founded"])
def test_lost_files(tmp_path, name):
    settings = make_store(tmp_path)
    (settings.data_dir / name).rename(tmp_path / "lost")
    assert has_lost_log(settings) == (name not in {DATABASE, "../store.founded"})


@pytest.mark.parametrize("number", [1, 2])
def test_only_node_1_needs_a_log_at_first(tmp_path, number):
    assert has_lost_log(store_settings(make_identity(number, nodes=3), tmp_path)) == (number == 1)


def test_log_belongs_to_one_number(tmp_path):
    settings = make_store(tmp_path)
    (settings.data_dir / "member").write_text("")  # as 0.7.0 leaves it
    assert not has_lost_log(settings)
    record_membership(settings)
    (tmp_path / "store.founded").unlink()
    assert has_lost_log(msgspec.structs.replace(settings, node_id=4))


def test_only_the_latest_remains_are_kept(tmp_path):
    for number in (1, 2, 2, 3):
        settings = make_store(tmp_path, number)
        remains = move_remains(settings)
    (remains / "member").rename(settings.data_dir / "member")  # as after an interruption
    assert move_remains(settings) == remains
    assert move_remains(settings) is None
    assert list(settings.data_dir.iterdir()) == [remains]
    assert (remains / DATABASE).read_text() == "3"


@pytest.mark.parametrize("versions", [[NEW], [OLD, OLD]])
async def test_new_number(restart, tmp_path, versions):
    identity = await restart(versions, [admission()])
    assert identity.node_id == 4
    assert load_identity(tmp_path) == identity
    assert not has_lost_log(store_settings(identity, tmp_path))
    assert (tmp_path / "store/former-node-2" / DATABASE).exists()


async def test_retries_use_one_key(restart):
    replies = [ConnectionBroken("reset"), refusal(OutcomeUnknown("late")), HttpReply(502, {}, b"<html>"), admission()]
    assert (await restart([NEW, NEW], replies, seconds=60)).node_id == 4
    assert len({call.args[-1].key for call in restart.call_peer.call_args_list}) == 1


@pytest.mark.parametrize(("versions", "reason"), [([], "not running"), ([NEW], "no leader")])
async def test_waiting_changes_nothing(restart, tmp_path, versions, reason):
    with pytest.raises(StoreUnavailable, match=reason):
        await restart(versions, [refusal(StoreUnavailable("no leader"))])
    assert has_lost_log(store_settings(load_identity(tmp_path), tmp_path))
    assert (tmp_path / "store" / DATABASE).exists()


async def test_peer_without_readmission_is_refused(restart, tmp_path):
    with pytest.raises(Conflict, match="more than one release apart"):
        await restart(["0.7.0", "0.7.0"])
    assert (tmp_path / "store" / DATABASE).exists()


async def test_refusal_is_final(restart):
    with pytest.raises(Conflict, match="removed"):
        await restart([NEW, NEW], [refusal(Conflict("removed")), admission()])


async def test_other_cluster_gets_no_request(restart):
    with pytest.raises(Conflict, match="another cluster"):
        await restart([NEW], [admission()], cluster="cluster_other")
