"""A blob store that replicates each blob to a majority of nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from blixard.core.storage.files.blobs import (
    BlobInfo,
    BlobInTransit,
    BlobSource,
    DigestMismatch,
    LocalBlobStore,
    ensure_each,
    verify_chunks,
)
from blixard.core.storage.files.free_space import check_space
from blixard.core.storage.replication.peers import OtherNodes, Peer, Replicas
from blixard.domain.rules.limits import LARGE_BLOB_BYTES
from blixard.errors import BlobNotFound, InvalidRequest, StoreUnavailable, Unavailable
from blixard.protocol.transport.file_bodies import read_chunks
from blixard.protocol.transport.transfers import SharedTransfers

STRAGGLER_SECONDS = 0.5
"""How long the other nodes get once a majority lacks a blob. A new member may not have copied it yet."""
TRANSIT_SECONDS = 2.0
"""How long ``ensure`` waits for the copies of a large blob, which can take far longer than any caller's timeout."""
T = TypeVar("T")


class ReplicatedBlobStore:
    """A replicated ``BlobStore``. A blob that is missing locally is fetched from a peer, verified and kept.

    Listing and deletion affect only this node, since each node garbage-collects its own blobs.
    """

    def __init__(self, local: LocalBlobStore, replicas: Replicas) -> None:
        self.local = local
        self.write_monitor = local.write_monitor
        self.temporary_directory = local.temporary_directory
        self._replicas = replicas
        self._fetches = SharedTransfers()
        self._replications = SharedTransfers()
        self._spreading: dict[str, asyncio.Task[None]] = {}

    async def put(self, source: BlobSource, expected: str | None = None) -> str:
        """Store the content durably on a majority of nodes, or raise ``StoreUnavailable`` without undoing copies."""
        digest = await self.local.put(source, expected)
        await self._replicate(digest)
        return digest

    async def put_many(self, blobs: Mapping[str, bytes]) -> None:
        await self.local.put_many(blobs)
        await self._replicas.replicate(lambda peer: peer.put_blobs(blobs), f"a batch of {len(blobs)} blobs")

    async def ensure_many(self, digests: Sequence[str]) -> set[str]:
        """Renew blobs on a majority of nodes. Only those that some of these nodes lack need requests of their own."""
        holdings = [await self.local.ensure_many(digests)]

        async def renew(peer: Peer) -> None:
            holdings.append(await peer.renew_blobs(digests))

        await self._replicas.replicate(renew, f"a batch of {len(digests)} blobs")
        everywhere = set.intersection(*holdings)
        return everywhere | await ensure_each(self, list(set.union(*holdings) - everywhere))

    async def ensure(self, digest: str) -> BlobInfo:
        """Ensure that a majority of nodes has the blob with a fresh timestamp, and return its metadata.

        An unacknowledged upload may have reached fewer nodes. Raises ``BlobNotFound`` or ``StoreUnavailable``.
        """
        info = await self.stat(digest)
        if info.size <= LARGE_BLOB_BYTES:
            await self._spread(digest)
        else:
            spreading = self._start_spreading(digest)
            await asyncio.wait([spreading], timeout=TRANSIT_SECONDS)
            if not spreading.done() or spreading.cancelled():
                raise BlobInTransit(f"blob {digest} is still being copied between nodes", hint="try again later")
            spreading.result()
        return await self.local.stat(digest)

    def _start_spreading(self, digest: str) -> asyncio.Task[None]:
        if digest not in self._spreading:
            self._spreading[digest] = self._replicas.start(self._spread(digest))
            self._spreading[digest].add_done_callback(lambda _: self._spreading.pop(digest))
        return self._spreading[digest]

    async def _spread(self, digest: str) -> None:
        """Give this node and a majority a copy with a fresh timestamp."""
        await self.open_path(digest)
        await self.local.renew(digest)
        await self._replicate(digest)

    async def _replicate(self, digest: str) -> None:
        path = await self.local.open_path(digest)
        assert path is not None  # a local store always returns a path
        info = await self.local.stat(digest)

        def send(peer: Peer) -> Awaitable[None]:
            return peer.put_blob(digest, lambda: read_chunks(path), info.size)

        await self._replications.run(digest, lambda: self._replicas.replicate(send, f"blob {digest}"))

    async def get_small(self, digests: Sequence[str]) -> list[bytes | None]:
        """Return this node's copies. ``read`` fetches or repairs the others."""
        return await self.local.get_small(digests)

    async def get(self, digest: str) -> bytes:
        """Return the verified content. A corrupt local copy is quarantined and replaced with a peer's."""
        return await self._read_with_repair(digest, self.local.get)

    async def read(self, digest: str, part: range | None = None) -> AsyncIterator[bytes]:
        if holder := await self._find_relay_source(digest):
            async for chunk in self._relay(holder, digest, part):
                yield chunk
            return
        await self.open_path(digest)
        has_started = False
        try:
            async for chunk in self.local.read(digest, part):
                has_started = True
                yield chunk
        except StoreUnavailable:
            if has_started:
                raise
        else:
            return
        await self.open_path(digest)  # Refetch the blob, as in _read_with_repair().
        async for chunk in self.local.read(digest, part):
            yield chunk

    async def _find_relay_source(self, digest: str) -> Peer | None:
        """Return a node that has a large blob which this one lacks. No reader would wait until it is fetched."""
        if await self.has_local_copy(digest):
            return None
        with contextlib.suppress(BlobNotFound, Unavailable):  # A fetch also asks the nodes that do not vote.
            holder, info = await _find_holder(await self._replicas.others(), digest)
            if info.size > LARGE_BLOB_BYTES:
                return holder
        return None

    async def _relay(self, holder: Peer, digest: str, part: range | None) -> AsyncIterator[bytes]:
        chunks = holder.read_blob(digest, part)
        try:
            async for chunk in verify_chunks(digest, chunks) if part is None else chunks:
                yield chunk
        except DigestMismatch:
            self._start_spreading(digest)  # This tries every node, so that a later read finds an intact copy here.
            raise _corrupt_copy_error(digest) from None
        except Unavailable as error:
            raise _missing_blob_error(digest, error) from error

    async def open_verified(self, digest: str) -> Path | None:
        return await self._read_with_repair(digest, self.local.open_verified)

    async def _read_with_repair(self, digest: str, read: Callable[[str], Awaitable[T]]) -> T:
        with contextlib.suppress(BlobNotFound, StoreUnavailable):
            return await read(digest)
        await self.open_path(digest)  # refetch the blob, unless another reader already has
        return await read(digest)

    async def open_path(self, digest: str) -> Path | None:
        if not await self.has_local_copy(digest):
            await self.fetch(digest)
        return await self.local.open_path(digest)

    async def stat(self, digest: str) -> BlobInfo:
        """Return a blob's metadata.

        Raises ``BlobNotFound`` even if a minority of nodes is unreachable, since a majority has every acknowledged
        blob.
        """
        if await self.has_local_copy(digest):
            return await self.local.stat(digest)
        _, info = await _find_holder(await self._replicas.others(), digest)
        return info

    async def delete(self, digest: str) -> None:
        """Remove this node's copy."""
        await self.local.delete(digest)

    async def list_digests(self) -> AsyncIterator[str]:
        """Yield the digests of the blobs on this node."""
        async for digest in self.local.list_digests():
            yield digest

    async def remove_leftovers(self, older_than: float) -> int:
        return await self.local.remove_leftovers(older_than)

    async def fetch(self, digest: str) -> None:
        """Fetch a blob from any node that has an intact copy.

        Raises ``BlobNotFound`` if every node reports it missing, and ``StoreUnavailable`` for other failures.
        """
        await self._fetches.run(digest, lambda: self._fetch_from_any(digest))

    async def _fetch_from_any(self, digest: str) -> None:
        others = await self._replicas.others()
        peers = others.all
        size = 0
        with contextlib.suppress(BlobNotFound, Unavailable):  # Start with a node that responds.
            holder, info = await _find_holder(others, digest)
            peers.sort(key=lambda peer: peer is not holder)
            size = info.size
        check_space(self.temporary_directory, size)
        unreachable: Unavailable | None = None
        for peer in peers:
            try:
                await self._fetch_from(peer, digest)
            except BlobNotFound:
                continue
            except Unavailable as error:
                unreachable = error
            else:
                return
        raise _missing_blob_error(digest, unreachable)

    async def _fetch_from(self, peer: Peer, digest: str) -> None:
        try:
            await self.local.put(peer.read_blob(digest), digest)
        except InvalidRequest as error:
            if error.field != "digest":
                raise
            raise _corrupt_copy_error(digest) from None

    async def has_local_copy(self, digest: str) -> bool:
        """Return whether this node has a copy."""
        try:
            await self.local.stat(digest)
        except BlobNotFound:
            return False
        return True


async def _find_holder(others: OtherNodes, digest: str) -> tuple[Peer, BlobInfo]:
    """Ask all voters concurrently, and return the first that has the blob. Raises like ``stat``."""

    async def ask(peer: Peer) -> tuple[Peer, BlobInfo]:
        return peer, await peer.stat_blob(digest)

    requests = [asyncio.create_task(ask(peer), name=f"stat {digest}") for peer in others.voters]
    unreachable: list[Unavailable] = []
    denials = 0
    try:
        async with asyncio.timeout(None) as limit:
            for response in asyncio.as_completed(requests):
                try:
                    return await response
                except BlobNotFound:
                    denials += 1
                    if denials == others.required_acks:
                        limit.reschedule(asyncio.get_running_loop().time() + STRAGGLER_SECONDS)
                except Unavailable as error:
                    unreachable.append(error)
    except TimeoutError:
        raise BlobNotFound(digest) from None
    finally:
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
    raise _missing_blob_error(digest, unreachable[0] if len(unreachable) >= others.majority else None)


def _corrupt_copy_error(digest: str) -> StoreUnavailable:
    return StoreUnavailable(f"another node's copy of blob {digest} is corrupt")


def _missing_blob_error(digest: str, unreachable: Unavailable | None) -> BlobNotFound | StoreUnavailable:
    if unreachable is None:
        return BlobNotFound(digest)
    return StoreUnavailable(
        f"blob {digest} is not on this node, and a node that may have it is unreachable: {unreachable}",
        hint="try again when that node is back online",
    )
