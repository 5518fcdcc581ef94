"""Per-namespace access control for blobs.

A namespace can read only the blobs that it uploaded or that its jobs reference, although identical content is stored
once. Uploads are not tracked while only the default namespace exists.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence

from blixard.core.storage.files.blobs import BlobInfo, BlobInTransit, BlobSource, BlobStore
from blixard.domain.clock import Clock
from blixard.domain.job_io.manifest import check_manifest_size, parse_manifest
from blixard.domain.rules.limits import MAX_BLOB_BATCH_BYTES
from blixard.domain.rules.namespaces import ALL_NAMESPACES, is_default
from blixard.errors import BlobNotFound
from blixard.protocol.blobs import BlobContents, BlobList
from blixard.protocol.transport.transfers import transfer_all
lazy from blixard.core.storage.repositories.all import Repositories

__all__ = ["BlobAccess", "BlobInTransit"]
UPLOAD_RETENTION_SECONDS = 24 * 3600.0
"""Retention of upload records. Matches the pruner's grace period for unreferenced blobs."""
BATCH_SIZE = 1_000
DIRECTORY_RENEWAL_SECONDS = 3600.0
"""How often submissions renew an input directory. Far less than the pruner's grace period."""
READ_PAGE = 32
"""Blobs that are read between two checks of a response's size, which can therefore reach 5 MiB."""
READ_SECONDS = 1.0
"""A response ends after this time, so that a slow store does not cause a timeout."""


class BlobAccess:
    def __init__(self, repositories: Repositories, blobs: BlobStore, clock: Clock) -> None:
        self._repositories = repositories
        self._blobs = blobs
        self._clock = clock

    async def put(self, namespace: str, source: BlobSource, expected: str | None = None) -> str:
        """Store a blob uploaded by a namespace and return its digest. Raises the same errors as ``BlobStore.put``."""
        digest = await self._blobs.put(source, expected)
        await self._record_uploads(namespace, [digest])
        return digest

    async def put_many(self, namespace: str, blobs: Mapping[str, bytes]) -> None:
        """Like ``put``, for small blobs by their expected digests."""
        await self._blobs.put_many(blobs)
        await self._record_uploads(namespace, list(blobs))

    async def ensure(self, namespace: str, digest: str) -> BlobInfo:
        """Protect a blob that the namespace is about to reference from garbage collection. Raises ``BlobNotFound``."""
        await self.check(namespace, [digest])
        info = await self._blobs.ensure(digest)
        await self._record_uploads(namespace, [digest])
        return info

    async def find_missing(self, namespace: str, request: BlobList) -> BlobList:
        """Return the blobs that the namespace has to upload, and protect the others from garbage collection."""
        foreign = set(await self._find_foreign(namespace, request.digests))
        own = [digest for digest in request.digests if digest not in foreign]
        stored = await self._blobs.ensure_many(own)
        return BlobList([digest for digest in request.digests if digest not in stored])

    async def read_small(self, namespace: str, request: BlobList) -> BlobContents:
        """Return the content of the first blobs. Those of other namespaces are treated as missing."""
        foreign = set(await self._find_foreign(namespace, request.digests))
        deadline = time.monotonic() + READ_SECONDS
        contents: list[bytes | None] = []
        size = 0
        for start in range(0, len(request.digests), READ_PAGE):
            page = request.digests[start : start + READ_PAGE]
            own = [digest for digest in page if digest not in foreign]
            found = dict(zip(own, await self._blobs.get_small(own), strict=True))
            contents += [found.get(digest) for digest in page]
            size += sum(len(content) for content in contents[start:] if content)
            if size >= MAX_BLOB_BATCH_BYTES or time.monotonic() >= deadline:
                break
        return BlobContents(contents)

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

    async def _record_uploads(self, namespace: str, digests: Sequence[str]) -> None:
        # Uploads from a shared worker are not recorded, since the job's namespace gains access when the worker reports
        # the digest.
        if namespace != ALL_NAMESPACES and (
            not is_default(namespace) or await self._repositories.namespaces.has_non_default()
        ):
            await self._repositories.namespaces.record_uploads(namespace, digests, self._clock.now())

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
