"""Prepares the blob store before a server starts."""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import unquote, urlsplit

from blixard.core.services.guards.blob_location import SAMPLE_SIZE
from blixard.core.storage.database import Database
from blixard.core.storage.files.blobs import BlobStore, LocalBlobStore
from blixard.core.storage.files.object_blobs import ObjectBlobStore, move_blobs
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.maintenance.blob_claim import BlobClaimRepository
from blixard.errors import MISSING_BLOB_HINT, BlobNotFound, StoreUnavailable
from blixard.telemetry import Logger

_UNAVAILABLE = "the blob store is currently unavailable"
_log = Logger("server")


async def check_blobs(blobs: BlobStore) -> ObjectBlobStore | None:
    """Return the blob store if it is a usable object store.

    Raises ``ConfigError``. An unreachable object store is only logged, so it does not prevent the server from starting.
    """
    if not isinstance(blobs, ObjectBlobStore):
        return None
    try:
        await blobs.check()
    except StoreUnavailable as error:
        _log.warning(_UNAVAILABLE, reason=error.message)
        return None
    if refusal := await blobs.find_refusal():
        _log.warning("storage.blob_url is not fully usable", reason=refusal.message, hint=refusal.hint)
    return blobs


async def migrate_blobs(blobs: ObjectBlobStore, local: Path) -> None:
    """Move the blobs in the directory ``local``. The database must be open, so that the prefix is claimed first."""
    if blobs.shared_url is None or _is_within(blobs.shared_url, local):  # The directory has the only lasting copies.
        return
    try:
        moved = await move_blobs(local, blobs)
    except StoreUnavailable as error:
        _log.warning(_UNAVAILABLE, reason=error.message)
        return
    if moved and await asyncio.to_thread(local.exists):
        _log.warning(
            "copied blobs to the object store, but cannot rename the old directory; unmount or empty it, or every "
            "start copies them again",
            directory=str(local),
        )
    elif moved:
        _log.info("moved blobs to the object store and renamed the old directory", count=moved)


async def warn_of_missing_blobs(database: Database, blobs: BlobStore) -> None:
    """Log a warning if a standalone host lacks some of its local blobs, as when their volume is not mounted."""
    if not isinstance(blobs, LocalBlobStore):
        return
    try:
        for digest in await BlobClaimRepository(database, STATEMENTS).sample_references(SAMPLE_SIZE):
            await blobs.stat(digest)
    except BlobNotFound as error:
        _log.warning("blobs are missing, so jobs that need them fail", reason=error.message, hint=MISSING_BLOB_HINT)
    except StoreUnavailable as error:
        _log.warning("the blobs cannot be checked", reason=error.message)


def _is_within(url: str, directory: Path) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "file" and Path(unquote(parts.path)).resolve().is_relative_to(directory.resolve())
