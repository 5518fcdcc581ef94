"""The cluster service of a node, which admits and removes nodes and reports the cluster's status."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import hmac
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec
lazy from blixard_hiqlite import Status

from blixard import __version__
from blixard.core.cluster.addresses import all_loopback, certificate_hosts, check_node
from blixard.core.cluster.certificates import Authority, derive_secret, fingerprint, key_digest, sign_node
from blixard.core.cluster.clocks import measure_clocks
from blixard.core.cluster.compatibility import check_clocks, check_same_version
from blixard.core.cluster.divergence import HistoryMonitor
from blixard.core.cluster.identity import STORE_NAME, ClusterIdentity, save_identity, store_settings
from blixard.core.cluster.join_token import JoinToken, hash_secret, make_secret, parse_token
from blixard.core.cluster.peers import NodeDatabase, query_errors, query_peers
from blixard.core.cluster.start_checks import check_start, removal_error
from blixard.core.cluster.status import (
    ClusterSnapshot,
    NodeReport,
    build_cluster_view,
    find_behind,
    list_alerts,
    quorum_size,
)
from blixard.core.services.cluster import ClusterService, disk_warnings, total_size
from blixard.core.services.guards.clock_skew import ClockComparison
from blixard.core.services.guards.guarded_clock import get_system_clock, is_in_doubt
from blixard.core.services.health import CHECK_SECONDS
from blixard.core.services.views import to_datetime
from blixard.core.storage.database import Statement
from blixard.core.storage.hiqlite.disk import measure_disk
from blixard.core.storage.hiqlite.history import History
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.cluster import ClusterRepository, StoredJoinToken, StoredNode
from blixard.core.storage.sealing import KEY_FILE
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.limits import MAX_CLUSTER_NODES, MAX_JOIN_TOKENS
from blixard.errors import (
    Conflict,
    ConstraintFailed,
    InvalidRequest,
    LimitExceeded,
    NotFound,
    StoreDiverged,
    StoreUnavailable,
    Unauthenticated,
)
from blixard.protocol import routes
from blixard.protocol.troubles import Trouble

MAX_LEARNER_LAG = 200
"""Log entries that a learner may lack when it gets its vote."""
MIN_VOTERS = 3
"""The fewest voters that tolerate a failure. Until there are this many, only the first node votes."""
STALL_SECONDS = 3.0
"""How long the status waits for the log of a node that is behind to advance."""
ALERT_SECONDS = 5.0
"""How long alerts reuse a status, which queries every node."""
MAX_TOKEN_SECONDS = 7 * 24 * 3600.0
_LEADER_READ = Statement("leader_read", "SELECT 1")
_TOKEN_HINT = "create a new one with `blixard cluster token` on any node"  # noqa: S105 -- not a credential


class NodeClusterService(ClusterService):
    """The cluster service of one node. ``version`` defaults to the running Blixard's.

    If ``is_unattended`` is true, a host that has the CA's key can join without a join token.
    """

    def __init__(
        self,
        identity: ClusterIdentity,
        data_dir: Path,
        database: NodeDatabase,
        clock: Clock,
        *,
        version: str = "",
        is_unattended: bool = False,
    ) -> None:
        super().__init__(data_dir)
        self._identity = identity
        self._directory = data_dir
        self._database = database
        self._clock = get_system_clock(clock)
        self._job_clock = clock
        self._comparing = asyncio.Lock()
        self._is_unattended = is_unattended
        self._version = version or __version__
        self._registry = ClusterRepository(database, STATEMENTS)
        self._admitting = asyncio.Lock()
        self._saving = asyncio.Lock()
        self._recent_view: routes.ClusterView | None = None
        self._viewed_at = 0.0
        self._histories = HistoryMonitor(database, data_dir)

    def find_store_id(self) -> str:
        return self._identity.cluster_id

    async def check_start(self) -> None:
        await check_start(self._identity, self._directory, self._version, to_datetime(self._clock.now()))

    async def open(self) -> None:
        await self.compare_histories()
        await self._registry.record_version(self._identity.node_id, self._version)
        await self.save_nodes()
        with contextlib.suppress(StoreUnavailable):  # the leader retries later
            await self.promote_learners()

    async def promote_learners(self) -> dict[str, int]:
        """Promote the learners that have caught up to voters, and return their number as a counter.

        A second node is not promoted on its own: two voters stop when either fails, whereas one voter survives the loss
        of a learner.
        """
        status = await self._database.status()
        waiting = [(member, api) for member, _, api, votes in status["members"] if not votes]
        if not waiting or len(status["members"]) < MIN_VOTERS:
            return {}
        # A new node also calls this when it starts, and its own position does not show how far behind it is.
        leader = [(member, api) for member, _, api, _ in status["members"] if member == status["leader"]]
        reports = await query_peers(store_settings(self._identity, self._directory), waiting + leader)
        if status["leader"] is None or status["leader"] not in reports:
            return {}
        latest = max(status["last_applied"] or 0, reports.pop(status["leader"]).last_applied)
        # Writes could need the vote of a node that is still catching up, and would wait for it.
        needed = max(status["purged"] or 0, latest - MAX_LEARNER_LAG)
        ready = {member for member, report in reports.items() if report.last_applied >= needed}
        voters = [member for member, _, _, votes in status["members"] if votes or member in ready]
        if not ready or len(voters) < MIN_VOTERS:
            return {}
        await self._database.set_voters(voters)
        return {"votes_given": len(ready)}

    async def compare_clocks(self) -> ClockComparison:
        async with self._comparing:  # An older result must not replace a newer one.
            status = await self._database.status()
            votes = {member: is_voter for member, _, _, is_voter in status["members"]}
            self.clocks = await measure_clocks(self._identity, self._directory, votes, self._clock)
        return self.clocks

    async def compare_histories(self) -> dict[str, int]:
        try:
            await self._histories.compare(self._identity)
        except StoreDiverged:
            raise
        except StoreUnavailable:
            pass  # The replica is being rebuilt, or the engine is down, which other calls report.
        return {}

    async def read_history(self, *, is_current: bool = False) -> History:
        return await self._database.read_history(is_current=is_current)

    def step_down(self, reason: str) -> None:
        self._database.step_down(reason)

    def get_reserved_bytes(self, reserve: int) -> int:
        return measure_disk(self._directory / STORE_NAME).get_reserved_bytes(reserve)

    async def is_synced(self) -> bool:
        return any(node.is_synced for node in await self._registry.nodes() if node.id == self._identity.node_id)

    async def mark_synced(self) -> None:
        await self._registry.mark_synced(self._identity.node_id, self._clock.now())

    async def list_versions(self) -> dict[int, str]:
        return {node.id: node.version for node in await self._registry.nodes()}

    async def view(self) -> routes.ClusterView:
        status = await self._database.status()
        nodes = await self._registry.nodes()
        snapshot = await self._take_snapshot(status, nodes)
        view = build_cluster_view(snapshot)
        if view.leader is not None and (error := await self._try_reading()):
            view = build_cluster_view(msgspec.structs.replace(snapshot, read_error=error))
        self._recent_view = view
        self._viewed_at = time.monotonic()
        return view

    async def find_alerts(self) -> list[Trouble]:
        view = self._recent_view
        if view is None or view.leader is None or time.monotonic() - self._viewed_at > ALERT_SECONDS:
            view = await self.view()
        return list_alerts(view)

    async def _find_stalled(self, first: Mapping[int, NodeReport], leader: int | None) -> frozenset[int]:
        """Watch the nodes that are behind, and return those whose log does not advance in ``STALL_SECONDS``."""
        behind = find_behind(first, leader)
        deadline = time.monotonic() + STALL_SECONDS
        delay = 0.02
        while behind and time.monotonic() < deadline:
            await asyncio.sleep(delay)  # Other nodes do not announce their progress.
            delay = min(4 * delay, 0.5)
            latest = await self._query_reports(await self._database.status(), behind)
            advanced = {node for node, report in latest.items() if report.last_log > first[node].last_log}
            behind &= find_behind({**first, **latest}, leader) - advanced
        return frozenset(behind)

    async def _try_reading(self) -> str:
        """Read from the leader, and return why that failed, or an empty string."""
        try:
            async with asyncio.timeout(CHECK_SECONDS):
                await self._database.read(_LEADER_READ)
        except TimeoutError:
            return f"no response within {CHECK_SECONDS:g} s"
        except StoreUnavailable as error:
            return error.message
        return ""

    async def _query_reports(self, status: Status, members: Collection[int]) -> dict[int, NodeReport]:
        """Return the reports of those of ``members`` that respond."""
        own = self._identity.node_id
        others = [(member, api) for member, _, api, _ in status["members"] if member in members and member != own]
        reports = await query_peers(store_settings(self._identity, self._directory), others)
        if own in members:
            reports[own] = NodeReport(
                state=status["state"], last_log=status["last_log"] or 0, last_applied=status["last_applied"] or 0
            )
        return reports

    async def _take_snapshot(self, status: Status, nodes: list[StoredNode]) -> ClusterSnapshot:
        members = {self._identity.node_id, *(member for member, *_ in status["members"])}
        settings = store_settings(self._identity, self._directory)
        reports = await self._query_reports(status, members)
        silent = members - set(reports)
        urls = {node.id: self._identity.get_node_url(node.addresses) for node in nodes if node.id in silent}
        errors = await query_errors(settings, urls) if urls else {}
        quarantined = {node for node, error in errors.items() if isinstance(error, StoreDiverged)}
        now = to_datetime(self._clock.now())
        for peer in self.clocks.peers:
            if report := reports.get(peer.node):
                reports[peer.node] = msgspec.structs.replace(report, clock=now + dt.timedelta(seconds=peer.skew))
        return ClusterSnapshot(
            cluster_id=self._identity.cluster_id,
            name=self._identity.cluster_name,
            scheme=self._identity.scheme,
            version=self._version,
            store_bytes=await asyncio.to_thread(lambda: total_size((self._directory / STORE_NAME).rglob("*"))),
            status=status,
            nodes=nodes,
            reports=reports,
            errors={node: "; ".join(filter(None, (error.message, error.hint))) for node, error in errors.items()},
            diverged=self._histories.differing | quarantined,
            disk_warnings=await asyncio.to_thread(disk_warnings, self._directory),
            now=now,
            stalled=await self._find_stalled(reports, status["leader"]),
        )

    # Admitting nodes

    async def create_join_token(self, request: routes.CreateJoinTokenRequest) -> routes.CreateJoinTokenReply:
        if not 0 < request.expires_in <= MAX_TOKEN_SECONDS:
            raise InvalidRequest(
                f"expires_in must be positive and at most seven days, got {request.expires_in:g} s", field="expires_in"
            )
        secret, now = make_secret(), self._clock.now()
        expires_at = now + int(request.expires_in * 1e6)
        stored = StoredJoinToken(id=new_id("join"), expires_at=expires_at, uses_left=request.uses)
        if not await self._registry.add_token(stored, hash_secret(secret), now):
            raise LimitExceeded(
                f"the limit of {MAX_JOIN_TOKENS} valid join tokens has been reached (MAX_JOIN_TOKENS)",
                hint="use an existing token, or wait for one to expire",
            )
        token = JoinToken(
            cluster_id=self._identity.cluster_id,
            url=self._identity.url,
            fingerprint=fingerprint(self._read("authority")) if self._identity.tls else "",
            secret=secret,
        )
        return routes.CreateJoinTokenReply(token=token.text, uses=request.uses, expires_at=to_datetime(expires_at))

    async def greet(self) -> routes.Greeting:
        return routes.Greeting(
            cluster_id=self._identity.cluster_id,
            cluster_name=self._identity.cluster_name,
            node_id=self._identity.node_id,
            version=self._version,
            now=to_datetime(self._clock.now()),
            authority=self._read("authority") if self._identity.tls else "",
            removed=await self._registry.list_removed_ids(),
            doubts_time=is_in_doubt(self._job_clock),
        )

    async def admit(self, request: routes.JoinRequest) -> routes.JoinReply:
        token = None if self._proves_authority(request.secret) else await self._check_token(request.secret)
        check_same_version(self._version, request.version)
        check_clocks(to_datetime(self._clock.now()), request.now)
        addresses = routes.NodeAddresses(id=request.node_id or 0, raft=request.raft, api=request.api, http=request.http)
        check_node(addresses)
        self._check_encryption(addresses)
        key = key_digest(request.request)
        async with self._admitting:
            if token is None:
                node = await self._admit_peer(request, addresses, key)
            else:
                node = await self._admit(request, addresses, key, token)
        await self.save_nodes()
        return await asyncio.to_thread(self._build_join_reply, node, request, await self._registry.nodes())

    def _proves_authority(self, secret: str) -> bool:
        return self._is_unattended and hmac.compare_digest(
            secret.encode(), derive_secret(self._read_authority(), "join").encode()
        )

    async def _admit_peer(
        self, request: routes.JoinRequest, addresses: routes.NodeAddresses, key: str
    ) -> routes.NodeAddresses:
        """Admit a host that has the CA's key. It replaces an unreachable member at its address, whose data is lost."""
        for node in await self._registry.all_nodes():
            if node.is_removed or node.addresses.http != addresses.http:
                continue
            if node.key == key:  # a retry
                return node.addresses
            await self._check_stopped(node)
            await self.remove(node.id, leave_two=True)
        _check_conflicts(await self._registry.all_nodes(), addresses, key)  # before a token is stored for each retry
        secret = parse_token((await self.create_join_token(routes.CreateJoinTokenRequest())).token).secret
        request = msgspec.structs.replace(request, secret=secret)
        return await self._admit(request, addresses, key, await self._check_token(secret))

    async def _check_stopped(self, node: StoredNode) -> None:
        if await query_peers(store_settings(self._identity, self._directory), [(node.id, node.addresses.api)]):
            raise Conflict(f"node {node.id} is still running at {node.addresses.http}")

    async def _check_token(self, secret: str) -> StoredJoinToken:
        token = await self._registry.find_token(hash_secret(secret))
        if token is None:
            raise Unauthenticated("the join token is not valid for this cluster", hint=_TOKEN_HINT)
        if token.expires_at <= self._clock.now():
            raise Unauthenticated("the join token has expired", hint=_TOKEN_HINT)
        return token

    def _check_encryption(self, node: routes.NodeAddresses) -> None:
        if self._identity.tls is None and not all_loopback(node):
            raise Conflict(
                "this cluster uses loopback addresses without encryption, so other hosts cannot join it",
                hint="create a new cluster with `blixard cluster init --address ADDRESS`; add --from to import all "
                "data",
            )

    async def _admit(
        self, request: routes.JoinRequest, addresses: routes.NodeAddresses, key: str, token: StoredJoinToken
    ) -> routes.NodeAddresses:
        known = await self._registry.all_nodes()
        if (duplicate := _find_duplicate(known, addresses, key, token)) is not None:
            return duplicate
        _check_conflicts(known, addresses, key)
        if token.uses_left == 0:
            raise Unauthenticated("the join token has already been used", hint=_TOKEN_HINT)
        node = routes.NewNode(
            id=request.node_id,
            raft=request.raft,
            api=request.api,
            http=request.http,
            key=key,
            version=request.version,
        )
        try:
            node_id = await self._registry.admit(node, hash_secret(request.secret), self._clock.now())
        except ConstraintFailed:
            # Another node may have admitted a host concurrently.
            _check_conflicts(await self._registry.all_nodes(), addresses, key)
            raise
        if node_id is None:
            raise Unauthenticated("the join token has already been used", hint=_TOKEN_HINT)
        return msgspec.structs.replace(addresses, id=node_id)

    def _build_join_reply(
        self, node: routes.NodeAddresses, request: routes.JoinRequest, known: list[StoredNode]
    ) -> routes.JoinReply:
        identity = self._identity
        reply = routes.JoinReply(
            cluster_id=identity.cluster_id,
            cluster_name=identity.cluster_name,
            node_id=node.id,
            nodes=tuple(other.addresses for other in known),
            raft_secret=identity.secrets.raft,
            api_secret=identity.secrets.api,
            sealing_keys=self._read_keys(),
        )
        if identity.tls is None:
            return reply
        authority = self._read_authority()
        now = to_datetime(self._clock.now())
        return msgspec.structs.replace(
            reply,
            authority=authority.certificate,
            authority_key=authority.key,
            certificate=sign_node(authority, request.request, node.id, certificate_hosts(node), now),
        )

    def _read_authority(self) -> Authority:
        return Authority(certificate=self._read("authority"), key=self._read("authority_key"))

    def _read_keys(self) -> str:
        path = self._directory / KEY_FILE
        return _read_text(path) if path.exists() else ""

    def _read(self, name: str) -> str:
        path: Path = self._directory / getattr(self._identity.tls, name)
        return _read_text(path)

    # Readmitting nodes

    async def readmit(self, node: routes.NewNode) -> routes.Readmission:
        async with self._admitting:
            # This read needs a majority, of which the node is no part: its engine has not started.
            old = self._find_member(await self._registry.all_nodes(), node)
            if old.key != node.key:
                await self._check_stopped(old)
                await self._vacate(node.api)
                with contextlib.suppress(ConstraintFailed):  # Another peer has handled a retry.
                    await self._registry.replace(old.id, node, self._clock.now())
            known = await self._registry.all_nodes()
            new = self._find_member(known, node)
            if new.key != node.key:
                raise StoreUnavailable(f"another request has replaced node {old.id}")
            # The first removal is skipped for an uncommitted one, which a new leader may have discarded since.
            await self._vacate(node.api, keep=new.id)
        await self.save_nodes()
        return routes.Readmission(node_id=new.id, nodes=tuple(each.addresses for each in known if not each.is_removed))

    def _find_member(self, known: Sequence[StoredNode], node: routes.NewNode) -> StoredNode:
        """Return the member at a node's addresses. A directory from a disk snapshot may know only an earlier number."""
        for member in known:
            found = member.addresses
            if not member.is_removed and (found.raft, found.api, found.http) == (node.raft, node.api, node.http):
                return member
        raise removal_error(node.id or 0, self._identity.cluster_name)

    async def _vacate(self, address: str, *, keep: int | None = None) -> None:
        """Remove the Raft members at an API address, whose messages a new member there would answer."""
        for member, _, api, _ in (await self._database.status())["members"]:
            if api == address and member != keep:
                await self._database.remove_member(member)

    # Removing nodes

    async def remove(self, node_id: int, *, leave_two: bool = False) -> routes.ClusterView:
        status = await self._database.status()
        nodes = await self._registry.nodes()
        view = await self.view()
        self._check_removal(view, node_id, leave_two=leave_two)
        _check_files(view, nodes, node_id)
        if node_id in [member for member, *_ in status["members"]]:
            await self._database.remove_member(node_id)
        await self._registry.remove(node_id, self._clock.now())
        await self.save_nodes()
        return await self.view()

    def _check_removal(self, view: routes.ClusterView, node_id: int, *, leave_two: bool) -> None:
        ids = [node.id for node in view.nodes]
        if node_id not in ids:
            raise NotFound(f"node {node_id} is not a member of this cluster", hint=f"current nodes: {ids}")
        if len(ids) == 1:
            raise Conflict(
                "the last node of a cluster cannot be removed",
                hint="to delete the cluster, stop `blixard serve` and remove the data directory",
            )
        if node_id == self._identity.node_id:
            other = next(node for node in view.nodes if node.id != node_id)
            raise Conflict(
                f"node {node_id} cannot remove itself", hint=f"send the request to another node: --server {other.url}"
            )
        remaining = [node for node in view.nodes if node.votes and node.id != node_id]
        _check_majority(remaining, node_id)
        if len(remaining) == 2 and not leave_two and node_id in [node.id for node in view.nodes if node.votes]:
            raise Conflict(
                f"removing node {node_id} would leave two nodes, which cannot tolerate a failure: writes stop if "
                "either goes down",
                hint="add a replacement first with `blixard cluster token`, or pass --leave-two",
            )

    async def save_nodes(self) -> dict[str, int]:
        """Save the membership to ``cluster.json``, because a node needs its peers' addresses to open the store."""
        async with self._saving:
            nodes = tuple(node.addresses for node in await self._registry.nodes())
            if nodes != self._identity.nodes and self._identity.node_id in [node.id for node in nodes]:
                identity = msgspec.structs.replace(self._identity, nodes=nodes)
                await asyncio.to_thread(save_identity, self._directory, identity, replace=True)
                self._identity = identity
        return {}


def _check_files(view: routes.ClusterView, stored: Sequence[StoredNode], node_id: int) -> None:
    """Raise ``Conflict`` if the node is reachable and no other node has finished copying the job files."""
    is_reachable = any(node.id == node_id and node.state is not routes.NodeState.UNREACHABLE for node in view.nodes)
    if is_reachable and not any(node.is_synced for node in stored if node.id != node_id):
        raise Conflict(
            f"the other nodes are still copying job inputs, results and logs from node {node_id}",
            hint="wait for the copy to finish; run `blixard status` to check",
        )


def _read_text(path: Path) -> str:
    try:
        return path.read_text()
    except OSError as error:
        raise StoreUnavailable(f"{path} cannot be read: {error.strerror}") from error


def _find_duplicate(
    known: list[StoredNode], addresses: routes.NodeAddresses, key: str, token: StoredJoinToken
) -> routes.NodeAddresses | None:
    """Return the node created by an earlier identical request, whose response may have been lost."""
    for node in known:
        is_same = msgspec.structs.replace(node.addresses, id=0) == msgspec.structs.replace(addresses, id=0)
        if not node.is_removed and (node.key, node.join_token) == (key, token.id) and is_same:
            return node.addresses
    return None


def _check_conflicts(known: list[StoredNode], addresses: routes.NodeAddresses, key: str) -> None:
    """Raise ``Conflict`` if the id, an address or the key is taken, or ``LimitExceeded`` if the cluster is full."""
    for node in known:
        if node.id == addresses.id:
            reason = "was removed, and its id cannot be reused" if node.is_removed else "already belongs to the cluster"
            raise Conflict(f"node {node.id} {reason}", hint="omit --node-id to get the next free id")
        if node.key == key:
            raise Conflict(
                f"this host's key already belongs to node {node.id}", hint="join with an empty data directory"
            )
        if node.is_removed:
            continue
        for field in ("raft", "api", "http"):
            if (address := getattr(addresses, field)) in (node.addresses.raft, node.addresses.api, node.addresses.http):
                raise Conflict(
                    f"{address} is already used by node {node.id}",
                    hint="choose other ports; if this host replaces that node, remove it first: "
                    f"`blixard cluster remove {node.id} --leave-two`",
                )
    if sum(not node.is_removed for node in known) >= MAX_CLUSTER_NODES:
        raise LimitExceeded(f"the cluster already has {MAX_CLUSTER_NODES} nodes (MAX_CLUSTER_NODES)")


def _check_majority(remaining: list[routes.NodeView], node_id: int) -> None:
    """Raise ``Conflict`` if the remaining voters would have no reachable majority."""
    if not remaining:
        raise Conflict(
            f"node {node_id} is the only voter; the other nodes are non-voting replicas",
            hint="this node can be removed once two other nodes are running and have become voters",
        )
    alive = [node for node in remaining if node.state is not routes.NodeState.UNREACHABLE and not node.is_stalled]
    if len(alive) < quorum_size(len(remaining)):
        down = ", ".join(f"node {node.id}" for node in remaining if node not in alive)
        raise Conflict(
            f"without node {node_id}, only {len(alive)} of {len(remaining)} nodes would be reachable, which is not a "
            "majority",
            hint=f"restart {down}, or remove the unreachable node instead",
        )
