"""Prepares an object store before a server starts."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import unquote, urlsplit

from blixard.core.storage.files.blobs import BlobStore
from blixard.core.storage.files.object_blobs import ObjectBlobStore, move_blobs
from blixard.errors import StoreUnavailable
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
    if moved:
        _log.info("moved blobs to the object store and renamed the old directory", count=moved)


def _is_within(url: str, directory: Path) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "file" and Path(unquote(parts.path)).resolve().is_relative_to(directory.resolve())
