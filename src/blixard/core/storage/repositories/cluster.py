"""Cluster nodes and join tokens."""

from __future__ import annotations

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_optional_text, as_text
from blixard.core.storage.statements import Repository
from blixard.domain.rules.limits import MAX_CLUSTER_NODES, MAX_JOIN_TOKENS
from blixard.protocol.cluster import NewNode, NodeAddresses


class StoredNode(msgspec.Struct, frozen=True, kw_only=True):
    """A stored cluster node.

    - ``key``: the SHA-256 of its public key.
    - ``join_token``: the id of the token that admitted it, or None for the first node.
    - ``is_synced``: it has copied all the job files that existed when it joined.
    """

    addresses: NodeAddresses
    key: str
    version: str
    join_token: str | None
    is_synced: bool = True
    is_removed: bool = False

    @property
    def id(self) -> int:
        return self.addresses.id


class StoredJoinToken(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    expires_at: int
    uses_left: int


class ClusterRepository(Repository):
    """Nodes and join tokens. Times are microseconds since the epoch."""

    async def add_first(self, node: NewNode, now: int) -> None:
        """Store the first node, discarding any nodes and join tokens restored from another cluster's backup."""
        await self._database.transaction(
            [
                (self._sql["forget_nodes"], {}),
                (self._sql["forget_join_tokens"], {}),
                (self._sql["add_first_node"], {**_params(node), "now": now}),
            ]
        )

    async def admit(self, node: NewNode, token_hash: str, now: int) -> int | None:
        """Store a new node and return its id, or None if the token is no longer valid or the cluster is full.

        Raises ``ConstraintFailed`` if another node has the same id, address or key.
        """
        params: Params = {**_params(node), "id": node.id, "hash": token_hash, "now": now, "most": MAX_CLUSTER_NODES}
        rows = await self._database.write(self._sql["admit_node"], params)
        return as_int(rows[0][0]) if rows else None

    async def replace(self, node_id: int, node: NewNode, now: int) -> None:
        """Atomically remove a node and add its successor. Raises ``ConstraintFailed`` if it already has one."""
        await self._database.transaction(
            [
                (self._sql["remove_node"], {"id": node_id, "now": now}),
                (self._sql["readmit_node"], {**_params(node), "now": now}),
            ]
        )

    async def nodes(self) -> list[StoredNode]:
        """Return the current members, from the local replica."""
        return [_node_from_row(row) for row in await self._database.read(self._sql["list_nodes"])]

    async def all_nodes(self) -> list[StoredNode]:
        """Return the current and former members, from the leader."""
        return [_node_from_row(row) for row in await self._database.read(self._sql["find_nodes"])]

    async def list_removed_ids(self) -> tuple[int, ...]:
        return tuple(as_int(row[0]) for row in await self._database.read(self._sql["list_removed_nodes"]))

    async def remove(self, node_id: int, now: int) -> None:
        await self._database.write(self._sql["remove_node"], {"id": node_id, "now": now})

    async def record_version(self, node_id: int, version: str) -> None:
        await self._database.write(self._sql["note_node_version"], {"id": node_id, "version": version})

    async def mark_synced(self, node_id: int, now: int) -> None:
        await self._database.write(self._sql["note_whole_node"], {"id": node_id, "now": now})

    async def add_token(self, token: StoredJoinToken, token_hash: str, now: int) -> bool:
        """Store a join token. Return False if there are too many."""
        params: Params = {
            "id": token.id,
            "hash": token_hash,
            "now": now,
            "expires_at": token.expires_at,
            "uses": token.uses_left,
            "most": MAX_JOIN_TOKENS,
        }
        return bool(await self._database.write(self._sql["add_join_token"], params))

    async def find_token(self, token_hash: str) -> StoredJoinToken | None:
        rows = await self._database.read(self._sql["find_join_token"], {"hash": token_hash})
        return (
            StoredJoinToken(id=as_text(rows[0][0]), expires_at=as_int(rows[0][1]), uses_left=as_int(rows[0][2]))
            if rows
            else None
        )


def _params(node: NewNode) -> Params:
    return {"raft": node.raft, "api": node.api, "http": node.http, "key": node.key, "version": node.version}


def _node_from_row(row: Row) -> StoredNode:
    addresses = NodeAddresses(id=as_int(row[0]), raft=as_text(row[1]), api=as_text(row[2]), http=as_text(row[3]))
    return StoredNode(
        addresses=addresses,
        key=as_text(row[4]),
        version=as_text(row[5]),
        join_token=as_optional_text(row[6]),
        is_synced=as_optional_int(row[7]) is not None,
        is_removed=as_optional_int(row[8]) is not None,
    )
