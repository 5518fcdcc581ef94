"""Per-namespace access control for blobs.

A namespace can read only the blobs that it uploaded or that its jobs reference, although identical content is stored
once. Uploads are not tracked while only the default namespace exists.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from blixard.core.storage.files.blobs import BlobInfo, BlobInTransit, BlobSource, BlobStore
from blixard.domain.clock import Clock
from blixard.domain.job_io.manifest import check_manifest_size, parse_manifest
from blixard.domain.rules.namespaces import ALL_NAMESPACES, is_default
from blixard.errors import BlobNotFound
from blixard.protocol.blobs import BlobList
from blixard.protocol.transport.transfers import transfer_all

if TYPE_CHECKING:
    from blixard.core.storage.repositories.all import Repositories

__all__ = ["BlobAccess", "BlobInTransit"]
UPLOAD_RETENTION_SECONDS = 24 * 3600.0
"""Retention of upload records. Matches the pruner's grace period for unreferenced blobs."""
BATCH_SIZE = 1_000
DIRECTORY_RENEWAL_SECONDS = 3600.0
"""How often submissions renew an input directory. Far less than the pruner's grace period."""


class BlobAccess:
    def __init__(self, repositories: Repositories, blobs: BlobStore, clock: Clock) -> None:
        self._repositories = repositories
        self._blobs = blobs
        self._clock = clock

    async def put(self, namespace: str, source: BlobSource, expected: str | None = None) -> str:
        """Store a blob uploaded by a namespace and return its digest. Raises the same errors as ``BlobStore.put``."""
        digest = await self._blobs.put(source, expected)
        await self._record_upload(namespace, digest)
        return digest

    async def ensure(self, namespace: str, digest: str) -> BlobInfo:
        """Protect a blob that the namespace is about to reference from garbage collection. Raises ``BlobNotFound``."""
        await self.check(namespace, [digest])
        info = await self._blobs.ensure(digest)
        await self._record_upload(namespace, digest)
        return info

    async def find_missing(self, namespace: str, request: BlobList) -> BlobList:
        """Return the blobs that the namespace has to upload, and protect the others from garbage collection."""
        foreign = set(await self._find_foreign(namespace, request.digests))

        async def is_stored(digest: str) -> bool:
            if digest in foreign:
                return False
            try:
                await self._blobs.ensure(digest)
            except (BlobNotFound, BlobInTransit):  # An upload waits for a blob in transit, and sends nothing.
                return False
            return True

        found = await transfer_all(request.digests, is_stored)
        return BlobList([digest for digest, is_found in zip(request.digests, found, strict=True) if not is_found])

    async def keep_directory(self, namespace: str, digest: str) -> None:
        """Reference the files of an input directory, whose manifest the namespace can access.

        Raises ``BlobNotFound`` if it cannot access one of the files, or ``InvalidRequest`` for an invalid manifest.
        """
        directories, now = self._repositories.directories, self._clock.now()
        if await directories.renew(namespace, digest, now, stale_before=now - int(DIRECTORY_RENEWAL_SECONDS * 1e6)):
            return
        check_manifest_size((await self._blobs.stat(digest)).size)
        manifest = await asyncio.to_thread(parse_manifest, await self._blobs.get(digest))
        files = manifest.digests
        await self.check(namespace, files)
        await transfer_all(files, self._blobs.stat)
        await directories.add(namespace, digest, files, now)

    async def _record_upload(self, namespace: str, digest: str) -> None:
        # Uploads from a shared worker are not recorded, since the job's namespace gains access when the worker reports
        # the digest.
        if namespace != ALL_NAMESPACES and (
            not is_default(namespace) or await self._repositories.namespaces.has_non_default()
        ):
            await self._repositories.namespaces.record_upload(namespace, digest, self._clock.now())

    async def check(self, namespace: str, digests: Sequence[str]) -> None:
        """Raise ``BlobNotFound`` for a blob that belongs only to other namespaces, as if it did not exist."""
        if foreign := await self._find_foreign(namespace, digests):
            raise BlobNotFound(foreign[0])

    async def _find_foreign(self, namespace: str, digests: Sequence[str]) -> list[str]:
        if not digests or namespace == ALL_NAMESPACES:
            return []
        if is_default(namespace) and not await self._repositories.namespaces.has_non_default():
            return []
        return await self._repositories.namespaces.find_foreign_blobs(namespace, digests)

    async def delete_expired(self) -> dict[str, int]:
        """Delete upload records older than a day. A namespace keeps access to the blobs that its jobs reference."""
        before = self._clock.now() - int(UPLOAD_RETENTION_SECONDS * 1e6)
        return {"uploads": await self._repositories.namespaces.delete_old_uploads(before, BATCH_SIZE)}
