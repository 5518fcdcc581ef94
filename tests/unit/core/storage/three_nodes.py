"""Three nodes that keep each other's files, in one process and without HTTP. Each can be cut off."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from blixard.core.services.replication import PeerService
from blixard.core.storage.files.blobs import BlobInfo, LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogAppend, LogKey
from blixard.core.storage.replication.blobs import ReplicatedBlobStore
from blixard.core.storage.replication.logs import ReplicatedLogStore
from blixard.core.storage.replication.peers import Chunks, OtherNodes, Peer, Replicas
from blixard.domain.rules.limits import MAX_BLOB_BYTES
from blixard.domain.spec import MAX_OUTPUT_BYTES
from blixard.errors import ServerUnreachable


class Wire:
    """A peer that answers unless it ``is_cut``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.requests = 0

    def _through(self) -> PeerService:
        self.requests += 1
        if self._node.is_cut:
            raise ServerUnreachable(f"node {self._node.number} is cut off")
        return self._node.service

    async def put_blob(self, digest: str, open_content: Callable[[], Chunks], size: int = 0) -> None:
        await self._through().put_blob(digest, open_content, size)

    async def put_blobs(self, blobs: Mapping[str, bytes]) -> None:
        await self._through().put_blobs(blobs)

    async def renew_blobs(self, digests: Sequence[str]) -> set[str]:
        return await self._through().renew_blobs(digests)

    async def stat_blob(self, digest: str) -> BlobInfo:
        return await self._through().stat_blob(digest)

    async def read_blob(self, digest: str, part: range | None = None) -> Chunks:
        async for chunk in self._through().read_blob(digest, part):
            yield chunk

    async def list_blobs(self, after: str) -> list[str]:
        return await self._through().list_blobs(after)

    async def append_logs(self, appends: Sequence[LogAppend]) -> None:
        await self._through().append_logs(appends)

    async def read_log(self, key: LogKey, start: int) -> bytes:
        return await self._through().read_log(key, start)

    async def measure_logs(self, keys: Sequence[LogKey]) -> list[int]:
        return await self._through().measure_logs(keys)

    async def delete_logs(self, keys: Sequence[LogKey]) -> None:
        await self._through().delete_logs(keys)

    async def list_logs(self, after: str) -> list[tuple[str, LogKey, int]]:
        return await self._through().list_logs(after)


class Settled(Replicas):
    """Sends to all others before it returns, where a product's node goes on as soon as a majority has it."""

    async def replicate(self, send: Callable[[Peer], Awaitable[None]], what: str) -> None:
        await super().replicate(send, what)
        await self._settle()

    async def broadcast(self, send: Callable[[Peer], Awaitable[None]]) -> None:
        await super().broadcast(send)
        await self._settle()

    async def _settle(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)


class Node:
    def __init__(
        self, number: int, directory: Path, nodes: list[Node], max_blob: int, max_output: int, replicas: type[Replicas]
    ) -> None:
        self.number = number
        self.is_cut = False
        self.votes = True
        self.directory = directory
        self.wire = Wire(self)

        async def others() -> OtherNodes:
            peers: dict[bool, list[Peer]] = {True: [], False: []}
            for node in nodes:
                if node is not self:
                    peers[node.votes].append(node.wire)
            return OtherNodes(voters=peers[True], learners=peers[False], votes=self.votes)

        self.replicas = replicas(others)
        self.blobs = ReplicatedBlobStore(LocalBlobStore(directory / "blobs", max_bytes=max_blob), self.replicas)
        self.logs = ReplicatedLogStore(LocalLogStore(directory / "logs", max_output_bytes=max_output), self.replicas)
        self.service = PeerService(self.blobs.local, self.logs)


def make_nodes(
    directory: Path,
    count: int = 3,
    *,
    max_blob: int = MAX_BLOB_BYTES,
    max_output: int = MAX_OUTPUT_BYTES,
    replicas: type[Replicas] = Replicas,
) -> list[Node]:
    """Return nodes below ``directory``. Close the logs of each."""
    nodes: list[Node] = []
    for number in range(count):
        nodes.append(Node(number, directory / str(number), nodes, max_blob, max_output, replicas))
    return nodes
