"""Letting machines in and taking nodes out, on the real statements; what the engine does is played."""

from __future__ import annotations

import datetime as dt
import itertools
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock

import apsw
import msgspec
import pytest

from blixard.core.cluster import service as service_module
from blixard.core.cluster.certificates import fingerprint, make_authority, make_csr, make_key
from blixard.core.cluster.compatibility import MAX_CLOCK_DIFFERENCE_SECONDS
from blixard.core.cluster.identity import Certificates, ClusterIdentity, load_identity, save_identity
from blixard.core.cluster.join_token import JoinToken, parse_token
from blixard.core.cluster.service import NodeClusterService
from blixard.core.cluster.status import NodeReport
from blixard.core.services.cluster import ClusterService
from blixard.core.storage.database import Statement
from blixard.core.storage.repositories.cluster import ClusterRepository
from blixard.core.storage.sqlite.database import MEMORY, SqliteDatabase
from blixard.domain.rules.limits import MAX_CLUSTER_NODES, MAX_JOIN_TOKENS, MIB
from blixard.errors import (
    BlixardError,
    Conflict,
    InvalidRequest,
    LimitExceeded,
    NotFound,
    StoreDiverged,
    StoreUnavailable,
    Unauthenticated,
)
from blixard.protocol.cluster import CreateJoinTokenRequest, JoinReply, JoinRequest, NewNode, NodeState
from blixard.testing.clock import FakeClock
from tests.unit.core.cluster.identities import make_identity
from tests.waiting import PATIENCE

if TYPE_CHECKING:
    from blixard_hiqlite import Status

VERSION = "0.1.0"
DAY = 24 * 3600.0


class PlayedNode(SqliteDatabase):
    """SQLite with what a node knows of its cluster beside it."""

    def __init__(self) -> None:
        super().__init__(MEMORY)
        self.members: dict[int, str] = {}
        self.voters: set[int] = set()
        self.silent: set[int] = set()
        self.logs: dict[int, Iterator[int]] = {}
        """The log positions that lagging nodes report, one for each query."""
        self.is_full = False
        """Whether those that are silent run, and have a full disk."""

    async def status(self) -> Status:
        return {
            "node_id": 1,
            "state": "leader",
            "leader": 1,
            "term": 3,
            "last_log": 100,
            "last_applied": 100,
            "snapshot": None,
            "purged": None,
            "quorum_ms": 1,
            "failure": None,
            "members": [(number, api, api, number in self.voters) for number, api in self.members.items()],
            "replicated": [],
        }

    async def remove_member(self, node_id: int) -> None:
        del self.members[node_id]
        self.voters.discard(node_id)

    async def set_voters(self, voters: Sequence[int]) -> None:
        self.voters = set(voters)

    def hear(self, others: list[tuple[int, str]]) -> dict[int, NodeReport]:
        positions = {member: next(self.logs[member]) if member in self.logs else 100 for member, _ in others}
        return {
            member: NodeReport(state="follower", last_log=position, last_applied=position)
            for member, position in positions.items()
            if member not in self.silent
        }


class Rig:
    """Node 1 of a cluster with certificates."""

    def __init__(self, directory: Path, *, encrypts: bool = True) -> None:
        self.directory = directory
        self.clock = FakeClock()
        self.database = PlayedNode()
        self.identity: ClusterIdentity = make_identity(tls=Certificates() if encrypts else None)
        authority = make_authority("test", self.identity.cluster_id, self.now)
        (directory / "tls").mkdir()
        (directory / "tls" / "authority.crt").write_text(authority.certificate)
        (directory / "tls" / "authority.key").write_text(authority.key)
        (directory / "secret.key").write_text("the keys of jobs' secrets")
        save_identity(directory, self.identity)
        self.service = NodeClusterService(self.identity, directory, self.database, self.clock, version=VERSION)
        self.numbers = iter(range(2, 1000))

    @property
    def now(self) -> dt.datetime:
        return dt.datetime.fromtimestamp(self.clock.now() / 1e6, tz=dt.UTC)

    async def open(self) -> None:
        await self.database.open()
        own = self.identity.local_node
        first = NewNode(id=1, raft=own.raft, api=own.api, http=own.http, key="the first", version=VERSION)
        await self.registry.add_first(first, self.clock.now())
        self.database.members[1] = own.api
        self.database.voters = {1}
        await self.service.open()

    @property
    def registry(self) -> ClusterRepository:
        return self.service._registry

    async def token(self, uses: int = 1, seconds: float = 3600.0) -> JoinToken:
        reply = await self.service.create_join_token(CreateJoinTokenRequest(uses=uses, expires_in=seconds))
        return parse_token(reply.token)

    # Any: whatever fields a test wants to be different.
    def request(self, token: JoinToken, **changes: Any) -> JoinRequest:
        number = next(self.numbers)
        asked = JoinRequest(
            secret=token.secret,
            version=VERSION,
            now=self.now,
            raft=f"10.0.0.{number}:3021",
            api=f"10.0.0.{number}:3022",
            http=f"10.0.0.{number}:3020",
            request=make_csr(make_key()),
        )
        return msgspec.structs.replace(asked, **changes)

    async def join(self, **changes: Any) -> JoinReply:
        """Let one more host in and have it start and copy all files."""
        reply = await self.service.admit(self.request(await self.token(), **changes))
        self.database.members[reply.node_id] = "10.0.0.9:1"
        await self.service.promote_learners()
        await self.registry.mark_synced(reply.node_id, self.clock.now())
        return reply

    async def known(self) -> list[int]:
        return [node.id for node in await self.registry.all_nodes() if not node.is_removed]

    async def refuse(self, request: JoinRequest, kind: type[BlixardError], match: str) -> None:
        """Expect a refusal that changes nothing."""
        before = (await self.known(), await self.tokens())
        with pytest.raises(kind, match=match):
            await self.service.admit(request)
        assert (await self.known(), await self.tokens()) == before

    async def tokens(self) -> list[tuple[object, ...]]:
        return list(
            await self.database.read(Statement("tokens", "SELECT hash, uses_left FROM join_tokens ORDER BY id"))
        )


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    made = Rig(tmp_path)

    async def ask(settings: object, others: list[tuple[int, str]]) -> dict[int, NodeReport]:
        return made.database.hear(others)

    async def ask_troubles(settings: object, urls: dict[int, str]) -> dict[int, BlixardError]:
        return dict.fromkeys(urls, StoreUnavailable("its disk is full")) if made.database.is_full else {}

    monkeypatch.setattr(service_module, "query_peers", ask)
    monkeypatch.setattr(service_module, "query_errors", ask_troubles)
    monkeypatch.setattr(service_module.HistoryMonitor, "compare", AsyncMock())
    await made.open()
    yield made
    await made.database.close()


async def test_a_machine_with_a_token_gets_all_that_makes_it_a_node(rig: Rig) -> None:
    token = await rig.token()
    assert token.url == rig.identity.url
    assert token.cluster_id == rig.identity.cluster_id
    reply = await rig.service.admit(rig.request(token))
    assert reply.node_id == 2
    assert [node.id for node in reply.nodes] == [1, 2]
    assert (reply.raft_secret, reply.api_secret) == (rig.identity.secrets.raft, rig.identity.secrets.api)
    assert fingerprint(reply.authority) == token.fingerprint
    assert "PRIVATE KEY" in reply.authority_key
    assert "BEGIN CERTIFICATE" in reply.certificate
    assert reply.sealing_keys == "the keys of jobs' secrets"
    assert "PRIVATE" not in repr(reply)
    remembered = load_identity(rig.directory)
    assert remembered is not None
    assert [node.id for node in remembered.nodes] == [1, 2]


async def lose_third_node(rig):
    """Return the request of node 3 after the loss of its log."""
    await rig.join()
    lost = (await rig.join()).nodes[2]
    rig.database.members[3] = lost.api
    rig.database.silent = {3, 4}
    return NewNode(id=3, raft=lost.raft, api=lost.api, http=lost.http, key="first try", version=VERSION)


async def test_readmission_retires_the_number(rig):
    request = await lose_third_node(rig)
    reply = await rig.service.readmit(request)
    assert (reply.node_id, reply.nodes[2].http) == (4, request.http)
    assert rig.database.voters == set(rig.database.members) == {1, 2}
    assert (await rig.service.greet()).removed == (3,)
    assert load_identity(rig.directory).nodes == reply.nodes
    assert not (await rig.registry.nodes())[2].is_synced


async def test_readmission_is_idempotent_per_key(rig):
    request = await lose_third_node(rig)
    first = await rig.service.readmit(request)
    rig.database.members[4] = request.api
    assert await rig.service.readmit(request) == first
    assert 4 in rig.database.members
    assert (await rig.service.readmit(msgspec.structs.replace(request, key="after a rollback"))).node_id == 5
    assert 4 not in rig.database.members


async def test_readmission_repeats_a_discarded_removal(rig):
    request = await lose_third_node(rig)
    await rig.registry.replace(3, request, rig.clock.now())
    assert (await rig.service.readmit(request)).node_id == 4
    assert 3 not in rig.database.members


async def test_no_number_without_a_majority(rig):
    request = await lose_third_node(rig)
    rig.database.remove_member = AsyncMock(side_effect=StoreUnavailable("no leader"))
    with pytest.raises(StoreUnavailable):
        await rig.service.readmit(request)
    assert await rig.known() == [1, 2, 3]


async def test_running_node_is_not_readmitted(rig):
    request = await lose_third_node(rig)
    rig.database.silent = set()
    with pytest.raises(Conflict, match="still running"):
        await rig.service.readmit(request)
    assert rig.database.voters == {1, 2, 3}


async def test_removed_node_is_not_readmitted(rig):
    request = await lose_third_node(rig)
    await rig.service.remove(3, leave_two=True)
    with pytest.raises(Conflict, match="node 3 was removed"):
        await rig.service.readmit(request)


@pytest.mark.parametrize("has_stopped", [False, True])
async def test_status_shows_a_diverged_node(rig, monkeypatch, has_stopped):
    await rig.join()
    await rig.join()
    if has_stopped:
        rig.database.silent = {3}
        monkeypatch.setattr(service_module, "query_errors", AsyncMock(return_value={3: StoreDiverged("it differs")}))
    else:
        rig.service._histories.differing = frozenset({3})
    view = await rig.service.view()
    assert [node.is_diverged for node in view.nodes] == [False, False, True]
    assert (view.is_degraded, view.tolerates, view.leader) == (True, 0, 1)
    assert sum("differs" in advice for advice in view.advice) == 1
    assert [alert.code for alert in await rig.service.find_alerts()] == ["node_diverged"]


async def test_a_token_counts_as_often_as_it_says(rig: Rig) -> None:
    token = await rig.token(uses=2)
    for expected in (2, 3):
        assert (await rig.service.admit(rig.request(token))).node_id == expected
    await rig.refuse(rig.request(token), Unauthenticated, "already been used")


async def test_the_secret_is_stored_only_as_a_hash(rig: Rig, tmp_path: Path) -> None:
    token = await rig.token()
    assert token.secret not in repr(token)
    assert token.secret not in str(await rig.tokens())


async def test_the_same_machine_asking_again_gets_the_same_answer_and_costs_no_use(rig: Rig) -> None:
    request = rig.request(await rig.token())
    first = await rig.service.admit(request)
    again = await rig.service.admit(request)
    assert (again.node_id, again.nodes) == (first.node_id, first.nodes)
    other_place = msgspec.structs.replace(request, raft="10.9.9.9:1")
    await rig.refuse(other_place, Conflict, "key already belongs to node 2")


async def test_a_wrong_and_an_expired_token_are_refused(rig: Rig) -> None:
    token = await rig.token(seconds=60)
    await rig.refuse(rig.request(token, secret="wrong"), Unauthenticated, "not valid for this cluster")
    late = rig.request(token)
    rig.clock.advance(61)
    await rig.refuse(late, Unauthenticated, "has expired")


async def test_another_version_is_refused_by_name(rig: Rig) -> None:
    request = rig.request(await rig.token(), version="0.2.0")
    await rig.refuse(request, Conflict, r"Blixard 0\.2\.0, but the cluster runs 0\.1\.0")


@pytest.mark.parametrize(("seconds", "word"), [(95.5, "ahead"), (-DAY, "behind")])
async def test_clocks_far_apart_are_refused_and_how_far_is_said(rig: Rig, seconds: float, word: str) -> None:
    request = rig.request(await rig.token(), now=rig.now + dt.timedelta(seconds=seconds))
    await rig.refuse(request, Conflict, rf"{abs(seconds):,.1f} s {word}")


async def test_clocks_that_differ_a_little_are_no_matter(rig: Rig) -> None:
    for sign in (1, -1):
        now = rig.now + sign * dt.timedelta(seconds=MAX_CLOCK_DIFFERENCE_SECONDS - 0.1)
        await rig.service.admit(rig.request(await rig.token(), now=now))


async def test_an_id_is_never_given_twice(rig: Rig) -> None:
    assert (await rig.join(node_id=7)).node_id == 7
    await rig.refuse(rig.request(await rig.token(), node_id=7), Conflict, "node 7 already belongs to the cluster")
    await rig.service.remove(7)
    await rig.refuse(rig.request(await rig.token(), node_id=7), Conflict, "node 7 was removed")
    assert (await rig.join()).node_id == 8
    assert (await rig.service.greet()).removed == (7,)


@pytest.mark.parametrize("field", ["raft", "api", "http"])
async def test_an_address_is_never_given_twice_while_its_node_belongs(rig: Rig, field: str) -> None:
    first = await rig.join()
    taken = next(node for node in first.nodes if node.id == 2).http
    await rig.refuse(rig.request(await rig.token(), **{field: taken}), Conflict, "is already used by node 2")
    await rig.service.remove(2)
    assert (await rig.join(**{field: taken})).node_id == 3


@pytest.mark.parametrize(
    ("change", "match"),
    [
        ({"raft": "10.0.0.9"}, "raft|host"),
        ({"raft": "[::1]:3021"}, "IPv6"),
        ({"api": "0.0.0.0:3022"}, "other hosts cannot connect"),
        ({"http": "10.0.0.9:99999"}, "no port"),
        ({"http": "300.0.0.1:3020"}, "IPv4"),
        ({"raft": "a b:3021"}, "not a valid host name"),
        ({"raft": "10.0.0.9:3022", "api": "10.0.0.9:3022"}, "must be distinct"),
        ({"request": "nonsense"}, "certificate signing request"),
    ],
)
async def test_what_cannot_be_a_node_is_refused(rig: Rig, change: dict[str, str], match: str) -> None:
    await rig.refuse(rig.request(await rig.token(), **change), InvalidRequest, match)


async def test_a_cluster_has_no_more_nodes_than_the_limit(rig: Rig) -> None:
    while len(await rig.known()) < MAX_CLUSTER_NODES:
        await rig.join()
    await rig.refuse(rig.request(await rig.token()), LimitExceeded, "MAX_CLUSTER_NODES")


async def test_there_are_no_more_tokens_than_the_limit_and_old_ones_go(rig: Rig) -> None:
    for _ in range(MAX_JOIN_TOKENS):
        await rig.token(seconds=60)
    with pytest.raises(LimitExceeded, match="MAX_JOIN_TOKENS"):
        await rig.token()
    rig.clock.advance(61)
    await rig.token()
    assert len(await rig.tokens()) == MAX_JOIN_TOKENS + 1
    rig.clock.advance(2 * DAY)
    await rig.token()
    assert len(await rig.tokens()) == 1


async def test_a_token_that_lives_too_long_is_refused(rig: Rig) -> None:
    for seconds in (0.0, -1.0, 8 * DAY, float("nan")):
        with pytest.raises(InvalidRequest, match="expires_in"):
            await rig.token(seconds=seconds)


async def test_a_cluster_on_loopback_takes_only_loopback_nodes(tmp_path: Path) -> None:
    rig = Rig(tmp_path, encrypts=False)
    await rig.open()
    token = await rig.token()
    assert token.fingerprint == ""
    await rig.refuse(rig.request(token), Conflict, "without encryption")
    local = rig.request(token, raft="127.0.0.1:1", api="127.0.0.1:2", http="localhost:3")
    reply = await rig.service.admit(local)
    assert (reply.authority, reply.certificate) == ("", "")
    await rig.database.close()


async def test_removals_that_cannot_be_are_refused(rig: Rig) -> None:
    with pytest.raises(Conflict, match="last node"):
        await rig.service.remove(1)
    await rig.join()
    await rig.join()
    with pytest.raises(NotFound, match="node 9 is not a member") as refused:
        await rig.service.remove(9)
    assert refused.value.hint == "current nodes: [1, 2, 3]"
    with pytest.raises(Conflict, match="cannot remove itself"):
        await rig.service.remove(1)
    rig.database.silent = {3}
    with pytest.raises(Conflict, match="without node 2, only 1 of 2 nodes"):
        await rig.service.remove(2)
    assert await rig.known() == [1, 2, 3]
    assert sorted(rig.database.members) == [1, 2, 3]


async def test_a_living_node_stays_until_others_have_its_files(rig: Rig) -> None:
    await rig.join()
    await rig.join()
    await rig.database.write(Statement("copying", "UPDATE nodes SET whole_at = NULL WHERE id <> 2"))
    with pytest.raises(Conflict, match="still copying job inputs, results and logs from node 2"):
        await rig.service.remove(2, leave_two=True)
    assert not await rig.service.is_synced()
    await rig.service.mark_synced()
    assert await rig.service.is_synced()
    await rig.service.remove(2, leave_two=True)
    assert await rig.known() == [1, 3]


async def test_a_node_counts_only_while_its_log_advances(rig, monkeypatch):
    for _ in range(2):
        await rig.join()
    await rig.database.write(Statement("copied", "UPDATE nodes SET whole_at = 1"))
    rig.database.logs[3] = itertools.chain([40, 40], itertools.count(41))
    monkeypatch.setattr("blixard.core.cluster.service.STALL_SECONDS", PATIENCE)
    view = await rig.service.view()
    assert (view.tolerates, view.is_degraded, await rig.service.find_alerts()) == (1, False, [])

    rig.database.logs[3] = itertools.repeat(40)
    monkeypatch.setattr("blixard.core.cluster.service.STALL_SECONDS", 0.01)
    view = await rig.service.view()
    assert (view.leader, view.tolerates, view.is_degraded) == (1, 0, True)
    assert "node 3 (10.0.0.3) is 60 entries behind and its log does not advance" in view.advice[0]
    (alert,) = await rig.service.find_alerts()
    assert (alert.code, alert.text) == ("node_lags", "Node 3 is 60 entries behind and its log does not advance")
    with pytest.raises(Conflict, match="not a majority"):
        await rig.service.remove(2, leave_two=True)

    rig.database.logs[2] = itertools.repeat(99)
    assert "reaches fewer than 2 of 3 nodes" in (await rig.service.view()).advice[0]
    assert [alert.code for alert in await rig.service.find_alerts()] == ["no_majority", "node_lags", "node_lags"]


async def test_a_cluster_that_cannot_read_is_degraded(rig, monkeypatch):
    read = rig.database.read

    async def read_only_locally(statement, params=None):
        if not statement.is_local:
            raise StoreUnavailable("not enough for a quorum")
        return await read(statement, params)

    monkeypatch.setattr(rig.database, "read", read_only_locally)
    view = await rig.service.view()
    assert (view.leader, view.is_degraded) == (None, True)
    assert "cannot read from the leader (not enough for a quorum)" in view.advice[0]


async def test_a_dead_node_is_removed_and_the_rest_says_how_it_stands(rig: Rig) -> None:
    await rig.join()
    await rig.join()
    rig.database.silent = {3}
    before = await rig.service.view()
    assert before.is_degraded
    assert [node.state for node in before.nodes] == [NodeState.LEADER, NodeState.FOLLOWER, NodeState.UNREACHABLE]
    with pytest.raises(Conflict, match="removing node 3 would leave two nodes") as refused:
        await rig.service.remove(3)
    assert "--leave-two" in str(refused.value.hint)
    assert sorted(rig.database.members) == [1, 2, 3]
    after = await rig.service.remove(3, leave_two=True)
    assert [node.id for node in after.nodes] == [1, 2]
    assert not after.is_degraded
    assert "two nodes cannot tolerate a failure" in after.advice[0]
    remembered = load_identity(rig.directory)
    assert remembered is not None
    assert [node.id for node in remembered.nodes] == [1, 2]


async def test_only_a_node_that_is_silent_is_asked_for_its_trouble(rig: Rig) -> None:
    await rig.join()
    await rig.join()
    rig.database.silent, rig.database.is_full = {3}, True
    (advice,) = (await rig.service.view()).advice
    assert "is running but not participating: its disk is full" in advice
    assert "node 3 (" in advice


async def test_the_second_node_gets_its_vote_with_the_third(rig: Rig) -> None:
    """Two that vote would stop when either does."""
    await rig.join()
    assert rig.database.voters == {1}
    (advice,) = (await rig.service.view()).advice
    assert "node 1 (127.0.0.1) is the only voter" in advice
    assert "one more host" in advice
    rig.database.silent = {2}
    await rig.join()
    assert rig.database.voters == {1}, "two that answer, and one that is away"
    rig.database.silent = set()
    assert await rig.service.promote_learners() == {"votes_given": 2}
    assert rig.database.voters == {1, 2, 3}
    assert await rig.service.promote_learners() == {}


@pytest.mark.parametrize("leader", [{"purged": 101, "last_applied": 110}, {"last_applied": 5_000}])
async def test_a_learner_that_is_catching_up_gets_no_vote(rig, monkeypatch, leader):
    get_status = rig.database.status

    async def get_later_status():
        return await get_status() | leader

    with monkeypatch.context() as patch:
        patch.setattr(rig.database, "status", get_later_status)
        await rig.join()
        await rig.join()
        assert rig.database.voters == {1}
    assert await rig.service.promote_learners() == {"votes_given": 2}


async def test_a_lagging_learner_does_not_promote_itself(rig, monkeypatch):
    await rig.join()
    await rig.join()
    rig.database.voters = {2, 3}
    status = await rig.database.status() | {"state": "learner", "leader": 2}
    positions = {1: 100, 2: 5_000}

    async def get_status():
        return status

    def report(members):
        return {node: NodeReport(state="", last_log=0, last_applied=positions[node]) for node, _ in members}

    monkeypatch.setattr(rig.database, "status", get_status)
    monkeypatch.setattr(rig.database, "hear", report)
    await rig.service.open()
    assert rig.database.voters == {2, 3}
    positions[1] = 4_990
    await rig.service.open()
    assert rig.database.voters == {1, 2, 3}


async def test_a_node_that_never_started_is_shown_and_can_be_removed(rig: Rig) -> None:
    await rig.service.admit(rig.request(await rig.token()))
    view = await rig.service.view()
    assert view.nodes[1].state is NodeState.NOT_STARTED
    assert any("has not started" in advice for advice in view.advice)
    assert [node.id for node in (await rig.service.remove(2)).nodes] == [1]


async def test_a_node_notes_the_version_it_was_started_with(rig: Rig) -> None:
    newer = NodeClusterService(rig.identity, rig.directory, rig.database, rig.clock, version="0.2.0")
    await newer.open()
    assert [node.version for node in (await newer.view()).nodes] == ["0.2.0"]


async def test_a_single_machine_says_so(tmp_path: Path) -> None:
    (tmp_path / "blixard.db").write_bytes(b"x" * 5000)
    single = ClusterService(tmp_path)
    view = await single.view()
    assert (view.is_cluster, view.store_bytes, view.nodes) == (False, 5000, ())
    assert "a standalone host" in view.advice[0]
    assert (await ClusterService().view()).store_bytes == 0
    request = JoinRequest(
        secret="s", version="1", now=dt.datetime.now(dt.UTC), raft="a:1", api="a:2", http="a:3", request=""
    )
    calls: list[Callable[[], Any]] = [
        single.greet,
        lambda: single.create_join_token(CreateJoinTokenRequest()),
        lambda: single.admit(request),
        lambda: single.remove(1),
    ]
    for call in calls:
        with pytest.raises(Conflict, match="standalone host"):
            await call()


def test_the_unique_indexes_are_those_of_nodes_that_belong() -> None:
    """The check before the write is for clear words; these hold when two nodes let machines in at once."""
    from importlib.resources import files

    connection = apsw.Connection(":memory:")
    connection.execute((files("blixard.core.storage") / "migrations" / "0008_cluster.sql").read_text())
    add = (
        "INSERT INTO nodes (id, raft, api, http, key, version, joined_at, removed_at) VALUES (?, ?, ?, ?, ?, '1', 1, ?)"
    )
    connection.execute(add, (1, "a", "b", "c", "k1", 5))
    connection.execute(add, (2, "a", "b", "c", "k2", None))
    for place, row in enumerate([(3, "a", "y", "z"), (3, "x", "b", "z"), (3, "x", "y", "c")]):
        with pytest.raises(apsw.ConstraintError):
            connection.execute(add, (*row, f"other {place}", None))


async def test_a_disk_that_fills_up_is_told_while_it_still_has_room(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = shutil.disk_usage(rig.directory)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=600 * MIB))
    for service in (rig.service, ClusterService(rig.directory)):
        advice = (await service.view()).advice[-1]
        assert (
            advice == f"the disk containing {rig.directory} has only 600 MiB left, "
            "and new jobs are rejected when it is full: free up disk space"
        )
