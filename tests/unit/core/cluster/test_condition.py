"""What is said about a cluster, for every way it can be."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING

import pytest

from blixard.core.cluster.status import (
    LAG_WARNING_THRESHOLD,
    ClusterSnapshot,
    NodeReport,
    build_cluster_view,
    list_alerts,
)
from blixard.core.storage.repositories.cluster import StoredNode
from blixard.protocol.cluster import ClusterView, NodeState
from tests.unit.core.cluster.identities import make_node

if TYPE_CHECKING:
    from blixard_hiqlite import Status


NOW = dt.datetime(2026, 12, 17, tzinfo=dt.UTC)


def look(
    nodes: int,
    *,
    down: frozenset[int] = frozenset(),
    leader: int | None = 1,
    waiting: frozenset[int] = frozenset(),
    versions: tuple[str, ...] = (),
    applied: dict[int, int] | None = None,
    failure: str | None = None,
    own_leader: int | None = 0,
    errors: dict[int, str] | None = None,
    clocks: dict[int, float] | None = None,
    copying: frozenset[int] = frozenset(),
) -> ClusterView:
    """Return what node 1 says of a cluster; ``waiting`` were let in and have not started. ``own_leader``: whom node 1
    takes for the leader, if not it.
    """
    status: Status = {
        "node_id": 1,
        "state": "leader" if leader == 1 else "follower" if leader else "candidate",
        "leader": leader if own_leader == 0 else own_leader,
        "term": 4,
        "last_log": 100_000,
        "last_applied": 100_000,
        "snapshot": None,
        "purged": None,
        "quorum_ms": None,
        "failure": failure,
        "members": [(n, f"h{n}:1", f"h{n}:2", True) for n in range(1, nodes + 1) if n not in waiting],
        "replicated": [(n, 40_000) for n in down],
    }
    heard = {
        n: NodeReport(
            state="leader" if n == leader else "follower" if leader else "candidate",
            last_log=100_000,
            last_applied=(applied or {}).get(n, 100_000),
            clock=NOW + dt.timedelta(seconds=(clocks or {}).get(n, 0.0)),
        )
        for n in range(1, nodes + 1)
        if n not in down | waiting
    }
    stored = [
        StoredNode(
            addresses=make_node(n, f"10.0.0.{n}"),
            key=str(n),
            version=versions[n - 1] if versions else "0.1.0",
            join_token=None,
            is_synced=n not in copying,
        )
        for n in range(1, nodes + 1)
    ]
    return build_cluster_view(
        ClusterSnapshot(
            cluster_id="c",
            name="prod",
            scheme="https",
            version="0.1.0",
            store_bytes=1,
            status=status,
            nodes=stored,
            reports=heard,
            errors=errors or {},
            disk_warnings=(),
            now=NOW,
        )
    )


@pytest.mark.parametrize(
    ("nodes", "down", "tolerates"),
    [(1, 0, 0), (2, 0, 0), (3, 0, 1), (3, 1, 0), (4, 0, 1), (5, 0, 2), (5, 1, 1), (5, 2, 0)],
)
def test_how_many_failures_are_tolerated(nodes: int, down: int, tolerates: int) -> None:
    view = look(nodes, down=frozenset(range(nodes - down + 1, nodes + 1)))
    assert view.tolerates == tolerates
    assert view.is_degraded == (down > 0)


def test_who_alone_has_files_must_not_be_lost() -> None:
    view = look(3, copying=frozenset({2, 3}))
    assert (view.tolerates, view.is_degraded) == (0, False)
    (advice,) = view.advice
    assert advice.startswith("node 2 (10.0.0.2), node 3 (10.0.0.3) still copy inputs, results and logs of jobs")
    assert advice.endswith("only on node 1 (10.0.0.1), which must be kept until the copy finishes")
    assert look(3, copying=frozenset({3})).tolerates == 1


def test_a_cluster_in_order_needs_no_advice() -> None:
    view = look(3, leader=2)
    assert view.advice == ()
    assert (view.leader, view.term, view.answered_by, view.name) == (2, 4, 1, "prod")
    assert [node.state for node in view.nodes] == [NodeState.FOLLOWER, NodeState.LEADER, NodeState.FOLLOWER]
    assert [node.lag for node in view.nodes] == [0, 0, 0]
    assert view.nodes[1].url == "https://10.0.0.2:7022"


def test_a_node_that_is_down_is_named_with_what_to_do() -> None:
    view = look(3, down=frozenset({3}))
    assert view.nodes[2].state is NodeState.UNREACHABLE
    assert view.nodes[2].lag == 60_000
    (advice,) = view.advice
    assert "node 3 (10.0.0.3) does not respond; the cluster is available and tolerates no further failure" in advice
    assert "`blixard cluster remove 3`" in advice


def test_a_node_that_runs_and_takes_no_part_says_why() -> None:
    view = look(3, down=frozenset({3}), errors={3: "its disk is nearly full; free some space"})
    assert view.is_degraded
    assert view.advice == (
        "node 3 (10.0.0.3) is running but not participating: its disk is nearly full; free some space",
    )


def test_clocks_that_are_apart_are_said() -> None:
    assert look(3, clocks={2: 9.0, 3: -9.0}).advice == ()
    ahead, behind = look(3, clocks={2: 11.0, 3: -86_400.0}).advice
    assert ahead.startswith("the clock of node 2 (10.0.0.2) is 11 s ahead of that of node 1: synchronize the clocks")
    assert behind.startswith("the clock of node 3 (10.0.0.3) is 86,400 s behind that of node 1")


@pytest.mark.parametrize("leader", [None, 1])
def test_without_a_majority_it_says_what_is_missing(leader: int | None) -> None:
    """Also one that has not noticed yet that it leads nobody."""
    view = look(3, down=frozenset({2, 3}), leader=leader)
    assert view.leader is None
    assert view.is_degraded
    assert view.tolerates == 0
    (advice,) = view.advice
    assert advice.startswith("no leader: 1 of 3 nodes are reachable and 2 are needed")
    assert "restart node 2 (10.0.0.2), node 3 (10.0.0.3) with" in advice


def test_an_election_is_called_so() -> None:
    view = look(3, leader=None)
    assert view.is_degraded
    assert "an election takes a few seconds" in view.advice[0]
    assert "their sync time" in view.advice[0]
    assert "their sync time" in list_alerts(view)[0].unblock
    assert view.nodes[0].state is NodeState.ELECTING


def test_a_node_that_was_removed_sees_the_others_go_on_without_it() -> None:
    view = look(3, leader=2, own_leader=None)
    assert view.is_degraded
    assert view.leader is None
    (advice,) = view.advice
    assert advice.startswith("node 2 (10.0.0.2) is the leader, but node 1 was removed or cannot reach it")


def test_a_leader_that_does_not_answer_is_no_leader() -> None:
    assert look(3, down=frozenset({2}), leader=2).leader is None


def test_one_and_two_nodes_are_warned_of() -> None:
    assert "one node cannot tolerate a failure" in look(1).advice[0]
    assert "two nodes cannot tolerate a failure" in look(2).advice[0]
    assert "one more host" in look(2).advice[0]


def test_a_node_that_waits_lags_or_has_another_version_is_said() -> None:
    view = look(
        4,
        waiting=frozenset({4}),
        applied={3: 100_000 - LAG_WARNING_THRESHOLD - 1},
        versions=("0.2.0", "0.1.0", "0.1.0", "0.1.0"),
    )
    assert not view.is_degraded
    assert view.nodes[3].state is NodeState.NOT_STARTED
    waits, lags, versions = view.advice
    assert waits == "node 4 (10.0.0.4) was admitted but has not started: run `blixard serve` on it"
    assert lags == "node 3 (10.0.0.3) is 10,001 entries behind and catching up"
    assert versions == "the nodes run Blixard 0.1.0 and 0.2.0: finish the upgrade"


def test_a_store_that_failed_is_said() -> None:
    view = look(3, failure="disk I/O error")
    assert view.is_degraded
    assert "the store of node 1 has failed: disk I/O error" in view.advice[0]
