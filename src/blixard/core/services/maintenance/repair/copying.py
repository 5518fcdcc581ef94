"""Copy missing blobs and logs from the other nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from blixard.core.services.replication import LogKey, Replication
from blixard.core.storage.replication.blobs import ReplicatedBlobStore
from blixard.errors import BlobNotFound, StoreUnavailable

MAX_CONCURRENT_COPIES = 8
T = TypeVar("T")


async def copy_blobs(blobs: ReplicatedBlobStore, digests: Sequence[str]) -> int:
    """Copy blobs that still exist, and return how many. Raises ``Unavailable`` after trying all of them."""

    async def copy(digest: str) -> bool:
        with contextlib.suppress(BlobNotFound):  # It was garbage-collected after it was listed.
            await blobs.fetch(digest)
            return True
        return False

    return await _copy_all(copy, digests)


async def copy_logs(replication: Replication, keys: Sequence[LogKey]) -> int:
    """Bring logs up to date, and return how many grew. Raises ``Unavailable`` after trying all of them."""
    logs = replication.logs

    async def copy(key: LogKey) -> bool:
        size = await logs.local.size(key)
        others = await replication.replicas.others()
        if await logs.copy(key) < others.required_acks:
            raise StoreUnavailable(f"too few nodes are reachable to copy the output of job {key[1]!r}")
        return await logs.local.size(key) > size

    return await _copy_all(copy, keys)


async def _copy_all(copy: Callable[[T], Awaitable[bool]], files: Sequence[T]) -> int:
    results: list[bool | BaseException] = []
    for start in range(0, len(files), MAX_CONCURRENT_COPIES):
        group = files[start : start + MAX_CONCURRENT_COPIES]
        results += await asyncio.gather(*map(copy, group), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results.count(True)
