"""Compare a node's history with those of its peers, and stop the node if a majority has another one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from blixard.core.cluster.identity import STORE_NAME, ClusterIdentity, store_settings
from blixard.core.cluster.peers import REQUEST_TIMEOUT, NodeDatabase, call_peer
from blixard.core.cluster.status import quorum_size
from blixard.core.storage.hiqlite.engine_http import open_client
from blixard.core.storage.hiqlite.history import (
    History,
    count_agreeing,
    differ,
    divergence_error,
    mark_diverged,
    read_stopped_history,
)
from blixard.protocol.cluster import NodeAddresses
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS, ShortHttpClient
from blixard.telemetry import Logger

START_TIMEOUT = 20.0
"""How long a starting node waits for a busy peer. Unlike a running one, it cannot compare again later."""
_log = Logger("blixard.cluster")


class HistoryMonitor:
    """Compares the history of a running node. ``differing`` has the peers whose last reported history differs."""

    def __init__(self, database: NodeDatabase, data_dir: Path) -> None:
        self._database = database
        self._data_dir = data_dir
        self._marked_term = 0
        self.differing: frozenset[int] = frozenset()

    async def compare(self, identity: ClusterIdentity) -> None:
        """Compare once. If an agreeing majority of the voters differs, stop the engine and raise ``StoreDiverged``.

        The leader counts like any other voter, since it may be the one that differs. Raises ``StoreUnavailable``.
        """
        if not identity.peers:
            return
        status = await self._database.status()
        is_new_term = status["leader"] is not None and status["term"] != self._marked_term
        if is_new_term and await self._database.write_mark():
            self._marked_term = status["term"]
        others = await _query_histories(identity, self._data_dir)
        own = await self._database.read_history()
        differing = {node for node, history in others.items() if differ(own, history)}
        if differing - self.differing:
            _log.error("this node's data differs from that of other nodes", nodes=sorted(differing))
        silent = {node.id for node in identity.peers} - others.keys()
        self.differing = (self.differing & silent) | differing
        voters = {member for member, _, _, votes in status["members"] if votes}
        if count_agreeing([others[node] for node in differing & voters]) >= quorum_size(len(voters)):
            await self._database.quarantine()
            raise divergence_error()


async def check_stopped_store(identity: ClusterIdentity, data_dir: Path) -> None:
    """Mark the store and raise ``StoreDiverged`` if it has writes that an agreeing majority of the nodes lacks.

    Call this before the engine starts, because a rebuild or a snapshot would replace the only copy of those writes.
    """
    store = data_dir / STORE_NAME
    needed = quorum_size(len(identity.nodes))
    if len(identity.peers) < needed:
        return
    own = await asyncio.to_thread(read_stopped_history, store)
    if own is None:
        return
    async with open_client(store_settings(identity, data_dir), START_TIMEOUT) as client, asyncio.TaskGroup() as group:
        pending = {group.create_task(_find_lacking_history(client, identity, node, own)) for node in identity.peers}
        lacking: list[History] = []
        while pending and len(lacking) + len(pending) >= needed:  # Wait only while a response could matter.
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            lacking += filter(None, (task.result() for task in done))
        for task in pending:
            task.cancel()
    if count_agreeing(lacking) >= needed:
        await asyncio.to_thread(mark_diverged, store)
        raise divergence_error()


async def _find_lacking_history(
    client: ShortHttpClient, identity: ClusterIdentity, node: NodeAddresses, own: History
) -> History | None:
    """Return a peer's history if it lacks writes of ``own``, even after it has caught up with its leader."""
    for action in ("history", "current-history"):
        history = await query_history(client, identity, node, action)
        if history is None or (own.commit <= history.commit and not differ(own, history)):
            return None
    return history


async def _query_histories(identity: ClusterIdentity, data_dir: Path) -> dict[int, History]:
    async with open_client(store_settings(identity, data_dir), REQUEST_TIMEOUT) as client:
        histories = await asyncio.gather(*(query_history(client, identity, node, "history") for node in identity.peers))
    return {node.id: history for node, history in zip(identity.peers, histories, strict=True) if history is not None}


async def query_history(
    client: ShortHttpClient, identity: ClusterIdentity, node: NodeAddresses, action: str
) -> History | None:
    """Return a peer's history, or None if the peer is silent, which is no evidence."""
    try:
        async with asyncio.timeout(client.timeout):
            reply = await call_peer(client, identity, node, action)
        return msgspec.json.decode(reply.body, type=History)
    except (*TRANSPORT_ERRORS, TimeoutError, msgspec.DecodeError):
        return None
