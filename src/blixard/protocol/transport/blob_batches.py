"""Groups small files into batches, each of which is transferred with one request."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from blixard.domain.rules.limits import MAX_BLOB_BATCH_BYTES, MAX_BLOBS_PER_LOOKUP, SMALL_BLOB_BYTES
from blixard.protocol.blobs import BlobContents, BlobList

ENTRY_BYTES = 80
"""Covers a blob's digest and the headers of MessagePack."""
T = TypeVar("T")


def split_batches(files: Iterable[T], get_size: Callable[[T], int]) -> list[list[T]]:
    """Return groups that each fit into a request. A file above ``SMALL_BLOB_BYTES`` is alone in its group."""
    batches: list[list[T]] = []
    current: list[T] = []
    space = 0
    for file in files:
        size = get_size(file)
        if size > SMALL_BLOB_BYTES:
            batches.append([file])
            continue
        if size + ENTRY_BYTES > space or len(current) == MAX_BLOBS_PER_LOOKUP:
            current = []
            space = MAX_BLOB_BATCH_BYTES
            batches.append(current)
        current.append(file)
        space -= size + ENTRY_BYTES
    return batches


async def read_batches(
    digests: Sequence[str], request: Callable[[BlobList], Awaitable[BlobContents]]
) -> AsyncIterator[dict[str, bytes]]:
    """Yield the verified blobs of each response. The caller downloads the others on their own, with their errors."""
    while digests:
        contents = (await request(BlobList(list(digests[:MAX_BLOBS_PER_LOOKUP])))).contents
        if not contents:
            return
        yield {
            digest: content
            for digest, content in zip(digests, contents, strict=False)
            if content is not None and hashlib.sha256(content).hexdigest() == digest
        }
        digests = digests[len(contents) :]
