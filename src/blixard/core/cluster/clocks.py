"""Measure the clocks of the other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

from blixard.core.cluster.identity import ClusterIdentity
from blixard.core.cluster.start_checks import fetch_greeting, open_greeting_client
from blixard.core.cluster.status import quorum_size
from blixard.core.services.guards.clock_skew import ClockComparison, PeerClock
from blixard.domain.clock import Clock
from blixard.protocol.cluster import NodeAddresses


async def measure_clocks(
    identity: ClusterIdentity, data_dir: Path, votes: Mapping[int, bool], clock: Clock
) -> ClockComparison:
    """Request each member's greeting, which has its time. ``votes`` says which members are voters.

    The engine's ``Date`` header is no substitute, because it stands still after a clock was set back.
    """

    async def measure(node: NodeAddresses) -> PeerClock | None:
        greeting = await fetch_greeting(client, identity.get_node_url(node))
        if greeting is None or (greeting.cluster_id, greeting.node_id) != (identity.cluster_id, node.id):
            return None
        skew = greeting.now.timestamp() - clock.now() / 1e6
        return PeerClock(node=node.id, skew=skew, votes=votes[node.id], is_in_doubt=greeting.doubts_time)

    others = [node for node in identity.nodes if node.id in votes and node.id != identity.node_id]
    async with open_greeting_client(identity, data_dir) as client:
        peers = await asyncio.gather(*map(measure, others))
    return ClockComparison(
        node=identity.node_id,
        votes=votes.get(identity.node_id, False),
        quorum=quorum_size(sum(votes.values())),
        peers=tuple(filter(None, peers)),
    )
