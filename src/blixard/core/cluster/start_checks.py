"""Startup checks that a node is still a member of its cluster and is compatible with its peers."""

from __future__ import annotations

import asyncio
import datetime as dt
from pathlib import Path

import msgspec

from blixard.core.cluster.compatibility import check_compatible
from blixard.core.cluster.identity import STORE_NAME, ClusterIdentity, store_settings
from blixard.core.cluster.peers import query_peers
from blixard.core.services.guards.clock_skew import MAX_CLOCK_DIFFERENCE_SECONDS
from blixard.errors import Conflict, StoreUnavailable
from blixard.protocol import routes
from blixard.protocol.cluster import Greeting, NodeAddresses
from blixard.protocol.transport.connections import make_ssl_context
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS, ShortHttpClient
from blixard.telemetry import Logger

REQUEST_TIMEOUT = 3.0
"""Timeout for other nodes, which may also be starting."""
_log = Logger("blixard.cluster")


async def check_start(identity: ClusterIdentity, data_dir: Path, version: str, now: dt.datetime) -> None:
    """Check that this node may start.

    Raises ``Conflict`` if the node is already running elsewhere, was removed or has an incompatible version, and
    ``StoreUnavailable`` if its data is missing. Clock skew only logs a warning.
    """
    _check_store(identity, data_dir)
    await check_not_running(identity, data_dir)
    for node, greeting in await fetch_greetings(identity, data_dir):
        check_peer(identity, node, greeting, version)
        if identity.node_id in greeting.removed:
            raise removal_error(identity.node_id, identity.cluster_name)
        _compare_clocks(node, greeting, now)


def _check_store(identity: ClusterIdentity, data_dir: Path) -> None:
    # Without its store, a single node would bootstrap an empty cluster under the same name and accept writes.
    if len(identity.nodes) == 1 and not (data_dir / STORE_NAME).exists():
        raise StoreUnavailable(
            f"the store of node {identity.node_id} is missing: {data_dir / STORE_NAME} does not exist",
            hint="copy the directory back, or restore a backup; to start without the old data, "
            "use an empty data directory",
        )


async def check_not_running(identity: ClusterIdentity, data_dir: Path) -> None:
    """Raise ``Conflict`` if an engine responds at this node's address."""
    # Two nodes with the same id could vote twice in an election. This node is not listening yet, so any response comes
    # from a duplicate.
    own = identity.local_node
    if await query_peers(store_settings(identity, data_dir), [(own.id, own.api)]):
        raise Conflict(
            f"node {own.id} is already running at {own.api}",
            hint="a copy of a data directory cannot run as a second node; run `blixard cluster join TOKEN` with an "
            "empty directory",
        )


async def fetch_greetings(identity: ClusterIdentity, data_dir: Path) -> list[tuple[NodeAddresses, Greeting]]:
    """Return the peers that are serving, each with its greeting."""
    others = identity.peers
    async with open_greeting_client(identity, data_dir) as client:
        greetings = await asyncio.gather(*(fetch_greeting(client, identity.get_node_url(node)) for node in others))
    return [(node, greeting) for node, greeting in zip(others, greetings, strict=True) if greeting is not None]


def open_greeting_client(identity: ClusterIdentity, data_dir: Path) -> ShortHttpClient:
    tls = identity.tls
    verify = True if tls is None else make_ssl_context(data_dir / tls.authority)
    return ShortHttpClient(REQUEST_TIMEOUT, verify)


async def fetch_greeting(client: ShortHttpClient, url: str) -> Greeting | None:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT):
            response = await client.request(url + routes.GREETING.url())
        return msgspec.json.decode(response.body, type=Greeting) if response.is_success else None
    except (*TRANSPORT_ERRORS, TimeoutError, msgspec.DecodeError):
        return None  # a peer that is down or starting does not block startup


def check_peer(identity: ClusterIdentity, node: NodeAddresses, greeting: Greeting, version: str) -> None:
    """Raise ``Conflict`` if a peer belongs to another cluster, or cannot run beside this version."""
    if greeting.cluster_id != identity.cluster_id:
        raise Conflict(
            f"the server at {node.http} is node {greeting.node_id} of another cluster ({greeting.cluster_name!r})",
            hint="this data directory and the other hosts belong to different clusters; use the correct data directory",
        )
    check_compatible(version, greeting.version, node.id)


def removal_error(node_id: int, cluster_name: str) -> Conflict:
    return Conflict(
        f"node {node_id} was removed from the cluster {cluster_name!r}",
        hint="its data directory can no longer be used; run `blixard cluster join TOKEN` with an empty directory",
    )


def _compare_clocks(node: NodeAddresses, greeting: Greeting, now: dt.datetime) -> None:
    skew = (greeting.now - now).total_seconds()
    if abs(skew) > MAX_CLOCK_DIFFERENCE_SECONDS:
        _log.warning(
            "large clock skew between nodes affects due times and expiry (but not leases); synchronize the clocks",
            node=node.id,
            seconds=round(skew, 1),
        )
