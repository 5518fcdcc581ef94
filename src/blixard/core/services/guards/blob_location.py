"""Refuse a ``storage.blob_url`` that differs from the last server's, unless the blobs have been copied."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from blixard.config.recorded import RECORD_NAME, read_recorded
from blixard.core.storage.files.blobs import BlobStore
from blixard.errors import BlobNotFound, ConfigError, StoreDamaged, StoreUnavailable
lazy from blixard.core.storage.hiqlite.disk import DATABASE as NODE_DATABASE
lazy from blixard.core.storage.recovery.backup import BLOBS, DATABASE, list_blob_references

SAMPLE_SIZE = 20
"""How many blobs are looked up at a new URL."""
LISTING_SECONDS = 20.0
"""The longest that listing a new URL delays a server's start. For a larger bucket, the sample must suffice."""


def check_url_not_missing(data_dir: Path, url: str) -> None:
    """Raise ``ConfigError`` if ``url`` is empty although the store needs blobs that are in an object store."""
    if url or not (recorded := read_recorded(data_dir).blob_url):
        return
    with suppress(StoreDamaged):  # A rescue needs the URL too.
        if not _list_remote_blobs(data_dir):
            return
    raise ConfigError(
        f"storage.blob_url is not set, but the blobs of {data_dir} are in {recorded}",
        hint=_make_hint(data_dir, recorded, str(data_dir / "blobs")),
    )


async def check_new_url(data_dir: Path, url: str, blobs: BlobStore) -> None:
    """Raise ``ConfigError`` if ``url`` has changed to a location without the store's blobs."""
    recorded = read_recorded(data_dir).blob_url
    if not url or recorded in {"", url}:
        return
    try:
        digests = await asyncio.to_thread(_list_remote_blobs, data_dir)
        for digest in digests[:SAMPLE_SIZE]:
            await blobs.stat(digest)
        await _check_all_listed(set(digests[SAMPLE_SIZE:]), blobs)
    except StoreUnavailable, TimeoutError:  # An outage does not keep a server from starting.
        return
    except BlobNotFound as error:
        raise ConfigError(
            f"storage.blob_url is {url}, but the blobs of {data_dir} are in {recorded} ({error.message})",
            hint=_make_hint(data_dir, recorded, url),
        ) from error


async def _check_all_listed(missing: set[str], blobs: BlobStore) -> None:
    """Raise ``BlobNotFound`` for an incomplete copy, which a sample would rarely expose."""
    if not missing:
        return
    async with asyncio.timeout(LISTING_SECONDS):
        async for digest in blobs.list_digests():
            missing.discard(digest)
    if missing:
        raise BlobNotFound(min(missing))


def _list_remote_blobs(data_dir: Path) -> list[str]:
    """Return the digests of the referenced blobs that the data directory lacks."""
    database = next(filter(Path.exists, (data_dir / "store" / NODE_DATABASE, data_dir / DATABASE)), None)
    digests = [] if database is None else list_blob_references(database)
    local = {path.name for path in (data_dir / BLOBS).glob("??/*")}
    return [digest for digest in digests if digest not in local]


def _make_hint(data_dir: Path, recorded: str, target: str) -> str:
    return (
        f"set BLIXARD_STORAGE__BLOB_URL={recorded} and its credentials, or copy the objects to {target}. If they are "
        f"lost, delete {data_dir / RECORD_NAME}"
    )
