"""Measure the usage of namespaces that have a storage quota: blobs, logs, and job arguments and results."""

from __future__ import annotations

import asyncio

from blixard.core.services.core import Core
from blixard.errors import BlobNotFound

MAX_CONCURRENT_STATS = 16
BLOB_BATCH_SIZE = 500
JOB_BATCH_SIZE = 5_000


class StorageCounter:
    """Measures storage usage. Its run time grows with the data, so it runs as a background pass.

    A blob shared by several namespaces counts for each. A sandbox's checkpoint counts, but not its working copy, which
    has its own limit.
    """

    def __init__(self, core: Core) -> None:
        self._quotas = core.repositories.quotas
        self._blobs = core.blobs
        self._logs = core.logs

    async def run_once(self) -> dict[str, int]:
        for namespace in await self._quotas.list_storage_limited():
            await self.count(namespace)
        return {}

    async def count(self, namespace: str) -> None:
        """Measure a namespace's usage and store the total with its quota."""
        while digests := await self._quotas.list_unsized_blobs(namespace, BLOB_BATCH_SIZE):
            sizes: dict[str, int] = {}
            for start in range(0, len(digests), MAX_CONCURRENT_STATS):
                chunk = digests[start : start + MAX_CONCURRENT_STATS]
                sizes.update(zip(chunk, await asyncio.gather(*map(self._blob_size, chunk)), strict=True))
            await self._quotas.add_sizes(sizes)
        size = await self._quotas.blob_bytes(namespace) + await self._logs.disk_usage(namespace)
        after: str | None = ""
        while after is not None:
            page_bytes, after = await self._quotas.job_bytes(namespace, after, JOB_BATCH_SIZE)
            size += page_bytes
        await self._quotas.record_storage(namespace, size)

    async def _blob_size(self, digest: str) -> int:
        try:
            return (await self._blobs.stat(digest)).size
        except BlobNotFound:  # The blob is lost but still referenced.
            return 0

    async def delete_expired(self) -> dict[str, int]:
        """Delete the size records of unreferenced blobs."""
        return {"sizes": await self._quotas.delete_unused_sizes(BLOB_BATCH_SIZE)}
