"""Connections to the other nodes, for status queries and file replication."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

import msgspec
lazy from blixard_hiqlite import Status

from blixard.core.cluster.identity import ClusterIdentity
from blixard.core.cluster.status import NodeReport
from blixard.core.storage.database import Database
from blixard.core.storage.hiqlite.engine_http import call_engine, open_client
from blixard.core.storage.hiqlite.history import History
from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.core.storage.replication.http_peer import PREFIX, HttpPeer, peer_token
from blixard.core.storage.replication.peers import OtherNodes
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.cluster import ClusterRepository
from blixard.errors import BlixardError, StoreUnavailable
from blixard.protocol import routes
from blixard.protocol.topics import TopicMessage, TopicPage, TopicQuery
from blixard.protocol.transport.connections import NotTrusted, make_ssl_context
from blixard.protocol.transport.node_transport import NodeTransport
from blixard.protocol.transport.problems import Problem, error_from_problem
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS, HttpReply, ShortHttpClient

REQUEST_TIMEOUT = 2.0
"""Timeout after which a node is considered unreachable."""
MAX_FORWARDED = 2_000
"""Concurrent requests for topics that a node forwards to the leader."""


class _Log(msgspec.Struct):
    index: int


class _Metrics(msgspec.Struct):
    state: str
    last_log_index: int | None = None
    last_applied: _Log | None = None


async def query_peers(settings: NodeSettings, members: Sequence[tuple[int, str]]) -> dict[int, NodeReport]:
    """Query ``members``, given as (id, API address), and return the reports received within ``REQUEST_TIMEOUT``."""
    async with open_client(settings, REQUEST_TIMEOUT) as client:
        reports = await asyncio.gather(*(_query_report(client, settings, address) for _, address in members))
    return {member: report for (member, _), report in zip(members, reports, strict=True) if report is not None}


async def query_errors(settings: NodeSettings, urls: Mapping[int, str]) -> dict[int, BlixardError]:
    """Ask nodes why they are not participating (a full disk, for example). Unreachable nodes are omitted."""
    async with open_client(settings, REQUEST_TIMEOUT) as client:
        errors = await asyncio.gather(*(_query_error(client, url) for url in urls.values()))
    return {member: error for member, error in zip(urls, errors, strict=True) if error is not None}


async def call_peer(
    client: ShortHttpClient, identity: ClusterIdentity, node: routes.NodeAddresses, action: str, body: object = None
) -> HttpReply:
    """Call the cluster service of another node. Raises ``TRANSPORT_ERRORS``."""
    url = f"{identity.get_node_url(node)}{PREFIX}/cluster/{action}"
    headers = {"Authorization": f"Bearer {peer_token(identity.secrets.api)}"}
    return await client.request(url, "POST", body=body, headers=headers)


async def _query_error(client: ShortHttpClient, url: str) -> BlixardError | None:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT):
            response = await client.request(url + routes.READY.url())
        if response.is_success:
            return StoreUnavailable(
                f"{url} responds, but its cluster port is unreachable; check that the port is open and that its data "
                "directory belongs to this cluster"
            )
        problem = msgspec.json.decode(response.body, type=Problem)
    except NotTrusted:
        return StoreUnavailable(
            f"the certificate at {url} was not issued by this cluster; its data directory may belong to another cluster"
        )
    except (*TRANSPORT_ERRORS, TimeoutError, msgspec.DecodeError):
        return None  # A node that is down or unreachable gives no reason.
    return error_from_problem(problem)


async def _query_report(client: ShortHttpClient, settings: NodeSettings, address: str) -> NodeReport | None:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT):
            response = await call_engine(client, settings, address, "metrics")
        metrics = msgspec.json.decode(response.body, type=_Metrics)
    except (*TRANSPORT_ERRORS, TimeoutError, msgspec.DecodeError):
        return None  # treat any failure as unreachable
    applied = metrics.last_applied.index if metrics.last_applied else 0
    return NodeReport(
        state=metrics.state.lower(),
        last_log=metrics.last_log_index or 0,
        last_applied=applied,
    )


class NodeDatabase(Database, Protocol):
    """The store of a node, such as ``HiqliteDatabase``."""

    async def status(self) -> Status:
        """Return this node's view of the cluster."""

    async def remove_member(self, node_id: int) -> None:
        """Permanently remove a node, which need not be running."""

    async def set_voters(self, voters: Sequence[int]) -> None:
        """Atomically make exactly these members the voters."""

    def step_down(self, reason: str) -> None:
        """Make the other nodes elect a leader."""

    async def read_history(self, *, is_current: bool = False) -> History:
        """Return what the local replica has applied. A current history includes every commit made so far."""

    async def write_mark(self) -> bool:
        """Try to add a record to the history that no write overwrites, and return whether that succeeded."""

    async def quarantine(self) -> None:
        """Stop the engine for good and keep its files, because they differ from the majority's."""


class LeaderTopics:
    """The topics of another node. They have their own connections, so that long polls cannot delay replication."""

    def __init__(self, peer: HttpPeer) -> None:
        self._peer = peer

    async def publish(self, namespace: str, messages: Sequence[TopicMessage]) -> TopicPage:
        reply = await self._peer.post_json("/topics/publish", (namespace, messages))
        return msgspec.json.decode(reply, type=TopicPage)

    async def read(self, namespace: str, query: TopicQuery) -> TopicPage:
        reply = await self._peer.post_json("/topics/read", (namespace, query), query.wait)
        return msgspec.json.decode(reply, type=TopicPage)


class NodePeers:
    """The other nodes as file replicas, with one connection pool each.

    Bound to one event loop. The creator must call ``close``.
    """

    def __init__(self, identity: ClusterIdentity, data_dir: Path, database: NodeDatabase) -> None:
        self._identity = identity
        self._verify = True if identity.tls is None else make_ssl_context(data_dir / identity.tls.authority)
        self._database = database
        self._registry = ClusterRepository(database, STATEMENTS)
        self._peers: dict[str, HttpPeer] = {}
        self._topic_peers: dict[str, HttpPeer] = {}
        self.token = peer_token(identity.secrets.api)

    async def others(self) -> OtherNodes:
        """Return the current members other than this node. An admitted node is not a member until it starts."""
        urls = await self._list_urls()
        votes = {member: votes for member, _, _, votes in (await self._database.status())["members"]}
        own = self._identity.node_id
        peers = [(self._get_peer(url), votes[node]) for node, url in urls.items() if node in votes and node != own]
        return OtherNodes(
            voters=[peer for peer, is_voter in peers if is_voter],
            learners=[peer for peer, is_voter in peers if not is_voter],
            votes=votes.get(own, False),
        )

    async def find_leader(self) -> LeaderTopics | None:
        """Return the leader's topics, or None if this node leads. Raises ``StoreUnavailable`` if no node does."""
        if await self._database.is_leader():
            return None
        leader = (await self._database.status())["leader"]
        urls = await self._list_urls()
        if leader is None or leader == self._identity.node_id or leader not in urls:
            raise StoreUnavailable("the cluster has no leader", hint="retry when a majority of nodes are running")
        url = urls[leader]
        if url not in self._topic_peers:
            transport = NodeTransport(verify=self._verify, max_connections=MAX_FORWARDED)
            self._topic_peers[url] = HttpPeer(url, self.token, transport, MAX_FORWARDED)
        return LeaderTopics(self._topic_peers[url])

    async def _list_urls(self) -> dict[int, str]:
        stored = [node.addresses for node in await self._registry.nodes()] or self._identity.nodes
        return {node.id: self._identity.get_node_url(node) for node in stored}

    def _get_peer(self, url: str) -> HttpPeer:
        peer = self._peers.get(url)
        if peer is None:
            peer = self._peers[url] = HttpPeer(url, self.token, NodeTransport(verify=self._verify))
        return peer

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        for peer in (*self._peers.values(), *self._topic_peers.values()):
            await peer.close()
