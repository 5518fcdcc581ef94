"""Derive a cluster's status and advice from the reports of its nodes."""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping, Sequence

import msgspec
lazy from blixard_hiqlite import Status

from blixard.core.services.guards.clock_skew import MAX_CLOCK_DIFFERENCE_SECONDS
from blixard.core.storage.repositories.cluster import StoredNode
from blixard.protocol.cluster import ClusterView, NodeState, NodeView
from blixard.protocol.troubles import NO_MAJORITY, NODE_DIVERGED, NODE_LAGS, NODE_UNREACHABLE, Trouble

LAG_WARNING_THRESHOLD = 10_000
"""Replication lag, in log entries, above which a node is reported as catching up."""
_CHECK_NETWORK = "check that the cluster's ports are open between all nodes in both directions"
_CHECK_DISKS = "check the nodes' disks, and that cluster.heartbeat is at least 2.5 times their sync time"
_STATES = {
    "leader": NodeState.LEADER,
    "follower": NodeState.FOLLOWER,
    "learner": NodeState.LEARNER,
    "candidate": NodeState.ELECTING,
}


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report about itself. ``clock`` is its time at the snapshot's ``now``, if that is known."""

    state: str
    last_log: int
    last_applied: int
    clock: dt.datetime | None = None


class ClusterSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """Everything known about a cluster.

    - ``scheme``: the URL scheme of the public addresses.
    - ``reports``: the reports of the nodes that responded, including this one.
    - ``errors``: why running nodes are not participating.
    - ``disk_warnings``: warnings about this node's disk.
    - ``now``: this node's current time.
    - ``stalled``: the nodes that are behind the leader, and whose log did not advance while it was watched.
    - ``read_error``: why a read from the leader failed, although a majority responded.
    - ``diverged``: the nodes whose history differs from this node's, or that have stopped for such a difference.
    """

    cluster_id: str
    name: str
    scheme: str
    version: str
    store_bytes: int
    status: Status
    nodes: Sequence[StoredNode]
    reports: Mapping[int, NodeReport]
    errors: Mapping[int, str]
    disk_warnings: Sequence[str]
    now: dt.datetime
    stalled: frozenset[int] = frozenset()
    read_error: str = ""
    diverged: frozenset[int] = frozenset()


def build_cluster_view(snapshot: ClusterSnapshot) -> ClusterView:
    """Return the user-facing cluster status: its nodes, whether it is degraded, and advice."""
    status = snapshot.status
    nodes = _build_node_views(snapshot)
    voters = [node for node in nodes if node.votes]
    alive = [node for node in voters if node.state is not NodeState.UNREACHABLE and not node.is_stalled]
    spare = len(alive) - quorum_size(len(voters))
    # A leader that has lost its majority still reports itself as the leader.
    leads = spare >= 0 and not snapshot.read_error and any(node.state is NodeState.LEADER for node in nodes)
    leader = status["leader"] if leads else None
    synced = _synced_nodes(snapshot.nodes, alive)
    is_split = any(node.is_diverged for node in alive)
    tolerates = max(0, min(spare, len(synced) - 1)) if leads and not is_split else 0
    has_failed_node = any(node.state is NodeState.UNREACHABLE or node.is_diverged for node in nodes)
    is_degraded = leader is None or has_failed_node or len(alive) < len(voters) or status["failure"] is not None
    return ClusterView(
        is_cluster=True,
        version=snapshot.version,
        store_bytes=snapshot.store_bytes,
        is_degraded=is_degraded,
        advice=tuple(_collect_advice(snapshot, nodes, leader, tolerates)),
        id=snapshot.cluster_id,
        name=snapshot.name,
        answered_by=status["node_id"],
        leader=leader,
        term=status["term"],
        tolerates=tolerates,
        nodes=tuple(nodes),
    )


def list_alerts(view: ClusterView) -> list[Trouble]:
    """Return the alerts for a cluster's status. Every namespace sees them, so they contain no addresses."""
    unblock = "run `blixard cluster status` for details"
    alerts = []
    if view.leader is None:
        text = f"Node {view.answered_by} has no leader with a majority, so it cannot store or start jobs"
        remedy = f"{unblock}; if all nodes are running, {_CHECK_DISKS}"
        alerts.append(Trouble(code=NO_MAJORITY, text=text, unblock=remedy))
    for node in view.nodes:
        if node.is_diverged:
            text = f"The data of node {node.id} differs from that of node {view.answered_by}"
            alerts.append(Trouble(code=NODE_DIVERGED, text=text, unblock=unblock))
        elif node.state is NodeState.UNREACHABLE:
            alerts.append(Trouble(code=NODE_UNREACHABLE, text=f"Node {node.id} does not respond", unblock=unblock))
        elif node.votes and (node.is_stalled or (node.lag or 0) > LAG_WARNING_THRESHOLD):
            alerts.append(Trouble(code=NODE_LAGS, text=f"Node {node.id} {_describe_lag(node)}", unblock=unblock))
    return alerts


def find_behind(reports: Mapping[int, NodeReport], leader: int | None) -> set[int]:
    """Return the nodes that lack some of the leader's log, or do not receive its heartbeats."""
    if leader is None or leader not in reports or reports[leader].state != "leader":
        return set()
    newest = reports[leader].last_log
    return {node for node, report in reports.items() if report.last_log < newest or report.state == "candidate"}


def quorum_size(voters: int) -> int:
    return voters // 2 + 1


def _build_node_views(snapshot: ClusterSnapshot) -> list[NodeView]:
    votes = {member: is_voter for member, _, _, is_voter in snapshot.status["members"]}
    newest = max((report.last_log for report in snapshot.reports.values()), default=0)
    replicated = dict(snapshot.status["replicated"])
    views = []
    for node in snapshot.nodes:
        report = snapshot.reports.get(node.id)
        applied = report.last_applied if report else replicated.get(node.id)
        views.append(
            NodeView(
                id=node.id,
                state=_get_node_state(node.id, votes, report),
                url=f"{snapshot.scheme}://{node.addresses.http}",
                raft=node.addresses.raft,
                api=node.addresses.api,
                version=node.version,
                votes=votes.get(node.id, False),
                lag=_replication_lag(newest, applied, report),
                is_stalled=node.id in snapshot.stalled,
                is_diverged=node.id in snapshot.diverged,
            )
        )
    return views


def _replication_lag(newest: int, applied: int | None, report: NodeReport | None) -> int | None:
    """Return a node's replication lag. Reports are not simultaneous, so any apparent lag of the leader is ignored."""
    if report is not None and report.state == "leader":
        return 0
    return None if applied is None else max(0, newest - applied)


def _get_node_state(node_id: int, votes: Mapping[int, bool], report: NodeReport | None) -> NodeState:
    if node_id not in votes:
        return NodeState.NOT_STARTED
    if report is None:
        return NodeState.UNREACHABLE
    return _STATES.get(report.state, NodeState.UNREACHABLE)


def _collect_advice(
    snapshot: ClusterSnapshot, nodes: Sequence[NodeView], leader: int | None, tolerates: int
) -> list[str]:
    voters = [node for node in nodes if node.votes]
    down = [node for node in voters if node.state is NodeState.UNREACHABLE]
    return [
        *_leader_advice(snapshot, voters, down, leader),
        *_failure_advice([node for node in down if node.id not in snapshot.errors], leader, tolerates),
        *_divergence_advice(snapshot, nodes),
        *_stall_advice(nodes),
        *_error_advice(snapshot, nodes),
        *_size_advice(nodes, down, leader),
        *_node_advice(nodes),
        *_sync_advice(_synced_nodes(snapshot.nodes, nodes), nodes, leader),
        *_clock_advice(snapshot, nodes),
        *_version_advice(nodes),
        *_store_advice(snapshot.status),
        *snapshot.disk_warnings,
    ]


def _synced_nodes(stored: Sequence[StoredNode], nodes: Sequence[NodeView]) -> list[NodeView]:
    """Return the nodes that have copied all files from before they joined."""
    ids = {node.id for node in stored if node.is_synced}
    return [node for node in nodes if node.id in ids]


def _join_names(nodes: Sequence[NodeView]) -> str:
    return ", ".join(f"node {node.id} ({node.url.partition('://')[2].rpartition(':')[0]})" for node in nodes)


def _leader_advice(
    snapshot: ClusterSnapshot, voters: Sequence[NodeView], down: Sequence[NodeView], leader: int | None
) -> list[str]:
    if leader is not None:
        return []
    own = snapshot.status["node_id"]
    needed, reachable = quorum_size(len(voters)), len(voters) - len(down)
    if reachable < needed:
        message = (
            f"no leader: {reachable} of {len(voters)} nodes are reachable and {needed} are needed, so writes are "
            "unavailable (no data is lost)"
        )
        recovery = 'if their stores are lost, follow "Recover from losing the majority" in the cluster guide'
        return [f"{message}; restart {_join_names(down)} with `blixard serve`; {recovery}"]
    if reachable - sum(node.is_stalled for node in voters) < needed:
        return [f"the leader's log reaches fewer than {needed} of {len(voters)} nodes, so writes are unavailable"]
    if snapshot.read_error:
        return [
            (
                f"a majority responds, but node {own} cannot read from the leader ({snapshot.read_error}); "
                f"{_CHECK_NETWORK}, and that cluster.heartbeat is at least 2.5 times their round-trip time. "
                f"Also {_CHECK_DISKS}"
            )
        ]
    elsewhere = [node for node in voters if node.state is NodeState.LEADER and node.id != own]
    if elsewhere:
        message = f"{_join_names(elsewhere)} is the leader, but node {own} was removed or cannot reach it"
        return [
            (
                f"{message}; query the leader with --server {elsewhere[0].url}. If this node was removed, "
                "stop `blixard serve` on it"
            )
        ]
    message = "there is currently no leader, so writes are unavailable; an election takes a few seconds"
    if followed := [node for node in down if node.id == snapshot.status["leader"]]:
        message += f". If none starts, {_join_names(followed)} still leads, but node {own} cannot connect to it: "
        message += _CHECK_NETWORK
    else:
        message += f". If none succeeds, {_CHECK_DISKS}"
    return [message]


def _divergence_advice(snapshot: ClusterSnapshot, nodes: Sequence[NodeView]) -> list[str]:
    return [
        f"the data of {_join_names([node])} differs from that of node {snapshot.status['node_id']}: back up both, then "
        'follow "Repair a diverged node" in the cluster guide'
        for node in nodes
        if node.is_diverged and node.id not in snapshot.errors
    ]


def _stall_advice(nodes: Sequence[NodeView]) -> list[str]:
    return [
        f"{_join_names([node])} {_describe_lag(node)}, so it does not count towards fault tolerance. Unless it is "
        "receiving a snapshot, check its disk, and that the leader can connect to its Raft port"
        for node in nodes
        if node.is_stalled
    ]


def _describe_lag(node: NodeView) -> str:
    if not node.lag:
        return "receives nothing from the leader"
    entries = "1 entry" if node.lag == 1 else f"{node.lag:,} entries"
    return f"is {entries} behind and {'its log does not advance' if node.is_stalled else 'catching up'}"


def _failure_advice(down: Sequence[NodeView], leader: int | None, tolerates: int) -> list[str]:
    if leader is None or not down:
        return []
    rest = "no further failure" if tolerates == 0 else f"{tolerates} more"
    does = "does" if len(down) == 1 else "do"
    message = f"{_join_names(down)} {does} not respond; the cluster is available and tolerates {rest}"
    replace = f"run `blixard cluster join` on a new host, then `blixard cluster remove {down[0].id}`"
    return [f"{message}. Restart it, or replace it: {replace}"]


def _size_advice(nodes: Sequence[NodeView], down: Sequence[NodeView], leader: int | None) -> list[str]:
    voters = [node for node in nodes if node.votes]
    members = [node for node in nodes if node.state is not NodeState.NOT_STARTED]
    if down or leader is None or len(voters) > 2:
        return []
    if len(voters) == 2:
        message = "two nodes cannot tolerate a failure: writes stop while either is down"
    elif len(members) == 1:
        message = "one node cannot tolerate a failure: writes stop while it is down"
    else:
        message = (
            f"{_join_names(voters)} is the only voter: writes stop while it is down. The other nodes are replicas and "
            "become voters once three nodes are running"
        )
    if len(nodes) > 2:
        return [message]
    missing = "two more hosts" if len(nodes) == 1 else "one more host"
    return [f"{message}. Run `blixard cluster token`, then `blixard cluster join` on {missing}"]


def _node_advice(nodes: Sequence[NodeView]) -> list[str]:
    waiting = [node for node in nodes if node.state is NodeState.NOT_STARTED]
    unreachable = [node for node in nodes if node.state is NodeState.UNREACHABLE and not node.votes]
    behind = [
        node for node in nodes if node.state is not NodeState.UNREACHABLE and (node.lag or 0) > LAG_WARNING_THRESHOLD
    ]
    message = [f"{_join_names([node])} was admitted but has not started: run `blixard serve` on it" for node in waiting]
    message += [f"{_join_names([node])}, a non-voter, does not respond: restart it" for node in unreachable]
    message += [f"{_join_names([node])} {_describe_lag(node)}" for node in behind if not node.is_stalled]
    return message


def _sync_advice(synced: Sequence[NodeView], nodes: Sequence[NodeView], leader: int | None) -> list[str]:
    copying = [node for node in nodes if node not in synced and node.state in _STATES.values()]
    if not copying or leader is None:
        return []
    message = (
        f"{_join_names(copying)} still {'copies' if len(copying) == 1 else 'copy'} inputs, results and logs of jobs"
    )
    return [f"{message}: some may exist only on {_join_names(synced)}, which must be kept until the copy finishes"]


def _error_advice(snapshot: ClusterSnapshot, nodes: Sequence[NodeView]) -> list[str]:
    return [
        f"{_join_names([node])} is running but not participating: {snapshot.errors[node.id]}"
        for node in nodes
        if node.id in snapshot.errors
    ]


def _clock_advice(snapshot: ClusterSnapshot, nodes: Sequence[NodeView]) -> list[str]:
    message = []
    for node in nodes:
        clock = report.clock if (report := snapshot.reports.get(node.id)) else None
        skew = (clock - snapshot.now).total_seconds() if clock else 0.0
        if abs(skew) > MAX_CLOCK_DIFFERENCE_SECONDS:
            direction = "ahead of" if skew > 0 else "behind"
            own = f"that of node {snapshot.status['node_id']}"
            message.append(
                f"the clock of {_join_names([node])} is {abs(skew):,.0f} s {direction} {own}: synchronize the clocks, "
                "because due times, schedules and expiry depend on them"
            )
    return message


def _version_advice(nodes: Sequence[NodeView]) -> list[str]:
    versions = sorted({node.version for node in nodes})
    return [f"the nodes run Blixard {' and '.join(versions)}: finish the upgrade"] if len(versions) > 1 else []


def _store_advice(status: Status) -> list[str]:
    if status["failure"] is None:
        return []
    return [f"the store of node {status['node_id']} has failed: {status['failure']}; check its disk, then restart it"]
