"""A blob store backed by object storage (S3, GCS or Azure), using obstore."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import hashlib
import os
import re
import secrets
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import obstore
from obstore.exceptions import BaseError, NotFoundError, PermissionDeniedError, UnauthenticatedError
from obstore.store import ObjectStore, from_url

from blixard.core.storage.files.blobs import (
    DIGEST,
    QUARANTINE,
    READ_BYTES,
    BlobInfo,
    BlobSource,
    DigestMismatch,
    LocalBlobStore,
    check_digest,
    check_size,
    corrupt_blob_error,
    open_source,
    verify_chunks,
)
from blixard.domain.rules.limits import MAX_BLOB_BYTES, MAX_QUARANTINE_SECONDS
from blixard.errors import BlobNotFound, ConfigError, StoreUnavailable
from blixard.filesystem import translate_os_errors, write_all

RENEW_SECONDS = 3600.0
"""Newer blobs need no timestamp refresh, since blobs are kept for at least a day."""
_RENEWED = "renewed"
"""Prefix of empty marker objects that record when a blob was last needed.

An object's own timestamp changes only with its content.
"""
_PROBE = "blixard"
"""Name of the empty object used to test write permission."""
_RETRIES = 10
"""Maximum retries per request, with backoff up to ``_MAX_BACKOFF``, since a busy service throttles clients."""
_MAX_BACKOFF = dt.timedelta(seconds=3)
_RETRY_SECONDS = 20
"""No retry starts after this time, so that callers learn promptly that the store is unavailable."""
_CHECK_SECONDS = 5.0
"""How long a server waits for the object store at startup."""
_MISSING_KEY_MARKER = "(code: NoSuchKey)"
"""Part of obstore's error message when a service such as Garage is asked to delete a missing object."""
_PERMANENT_ERROR = re.compile(r"status (code: )?4(?!08|29)\d\d|configured region")
"""Matches obstore's messages for permanent errors, such as a wrong region, that are not worth retrying."""


def open_object_store(url: str) -> ObjectBlobStore:
    """Return the store at a URL such as ``s3://bucket/prefix``. Raises ``ConfigError``."""
    try:
        return ObjectBlobStore(
            from_url(
                url,
                retry_config={
                    "max_retries": _RETRIES,
                    "retry_timeout": dt.timedelta(seconds=_RETRY_SECONDS),
                    "backoff": {"max_backoff": _MAX_BACKOFF},
                },
            )
        )
    except (BaseError, ValueError) as error:
        if "No CA certificates" in str(error):
            message = "the client for object stores needs CA certificates, even for plain HTTP, and this host has none"
            raise ConfigError(message, hint="install the package ca-certificates, or set SSL_CERT_FILE") from error
        raise ConfigError(
            f"{url!r} cannot be used for blobs: {error}", hint="use a directory, or a URL such as s3://bucket/prefix"
        ) from error


class ObjectBlobStore:
    """Store blobs in S3, GCS, Azure or memory. The service guarantees that writes are atomic and durable."""

    def __init__(self, store: ObjectStore, *, max_bytes: int = MAX_BLOB_BYTES) -> None:
        self._store = store
        self._max_bytes = max_bytes

    async def check(self) -> None:
        """Check write access. Raises ``ConfigError`` if it is denied, ``StoreUnavailable`` if there is no response."""
        try:
            async with asyncio.timeout(_CHECK_SECONDS):
                await obstore.put_async(self._store, _PROBE, b"")
        except TimeoutError as error:
            raise _unreachable_error(TimeoutError(f"no response within {_CHECK_SECONDS:g} s")) from error
        except (NotFoundError, FileNotFoundError, PermissionDeniedError, UnauthenticatedError) as error:
            raise _config_error(error) from error
        except BaseError as error:
            raise (
                _config_error(error) if _PERMANENT_ERROR.search(str(error)) else _unreachable_error(error)
            ) from error

    async def put(self, source: BlobSource) -> str:
        if isinstance(source, bytes):
            check_size(len(source), self._max_bytes)
            return await self._put(hashlib.sha256(source).hexdigest(), source)
        if isinstance(source, Path):
            return await self._put(await asyncio.to_thread(self._digest_file, source), source)
        # Spool first, since the object key is the content's digest.
        with tempfile.NamedTemporaryFile(buffering=0) as spool:
            size = 0
            async for chunk in source:
                size += len(chunk)
                check_size(size, self._max_bytes)
                with translate_os_errors(Path(tempfile.gettempdir()), "files for the object store"):
                    await asyncio.to_thread(write_all, spool, chunk)
            return await self.put(Path(spool.name))

    async def get(self, digest: str) -> bytes:
        return b"".join([chunk async for chunk in self.read(digest)])

    async def read(self, digest: str, part: range | None = None) -> AsyncIterator[bytes]:
        if part is not None:
            async for chunk in self._read_chunks(digest, part):
                yield chunk
            return
        tags: set[str | None] = set()
        try:
            async for chunk in verify_chunks(digest, self._read_chunks(digest, tags=tags)):
                yield chunk
        except DigestMismatch:
            with contextlib.suppress(BlobNotFound), _translate_errors(digest):  # another reader may have moved it
                found = await obstore.head_async(self._store, _object_key(digest))
                if tags == {found["e_tag"]}:  # otherwise the blob has since been uploaded again
                    await obstore.rename_async(self._store, _object_key(digest), f"{QUARANTINE}/{digest}")
            raise corrupt_blob_error(digest) from None

    async def _read_chunks(
        self, digest: str, part: range | None = None, *, tags: set[str | None] | None = None
    ) -> AsyncIterator[bytes]:
        """Yield the content, resuming after interruptions, since obstore times out each request after 30 s.

        The ETag of each response is added to ``tags``.
        """
        key = _object_key(digest)
        offset, end = (part.start, part.stop) if part is not None else (0, None)
        while end is None or offset < end:
            start = offset
            try:
                response = await obstore.get_async(self._store, key, options={"range": (offset, end)} if end else {})
                end = end or response.meta["size"]
                if tags is not None:
                    tags.add(response.meta["e_tag"])
                async for chunk in response.stream(min_chunk_size=READ_BYTES):
                    offset += len(chunk)
                    yield bytes(chunk)
                if offset == start < end:
                    raise StoreUnavailable(f"the object store returned no data for blob {digest}")
            except (NotFoundError, FileNotFoundError):
                raise BlobNotFound(digest) from None
            except BaseError as error:
                if offset == start:
                    raise _unreachable_error(error) from error

    async def open_path(self, digest: str) -> Path | None:
        await self.stat(digest)
        return None

    async def open_verified(self, digest: str) -> Path | None:
        return await self.open_path(digest)

    async def stat(self, digest: str) -> BlobInfo:
        with _translate_errors(digest):
            found = await obstore.head_async(self._store, _object_key(digest))
        stored = found["last_modified"]
        if _needs_renewal(stored):
            with contextlib.suppress(BlobNotFound), _translate_errors(digest):
                renewed = await obstore.head_async(self._store, f"{_RENEWED}/{digest}")
                stored = max(stored, renewed["last_modified"])
        return BlobInfo(digest=digest, size=found["size"], stored_at=int(stored.timestamp() * 1_000_000))

    async def ensure(self, digest: str) -> BlobInfo:
        found = await self.stat(digest)
        if not _needs_renewal(dt.datetime.fromtimestamp(found.stored_at / 1_000_000, dt.UTC)):
            return found
        with _translate_errors(digest):
            await obstore.put_async(self._store, f"{_RENEWED}/{digest}", b"")
        return await self.stat(digest)  # The blob may have just been garbage-collected.

    async def delete(self, digest: str) -> None:
        for key in (_object_key(digest), f"{_RENEWED}/{digest}"):
            with contextlib.suppress(BlobNotFound), _translate_errors(digest):
                await obstore.delete_async(self._store, key)

    async def list_digests(self) -> AsyncIterator[str]:
        try:
            async for entries in obstore.list(self._store):
                for entry in entries:
                    shard, _, name = entry["path"].rpartition("/")
                    if DIGEST.fullmatch(name) and shard == name[:2]:
                        yield name
        except (BaseError, FileNotFoundError) as error:  # see _put
            raise _unreachable_error(error) from error

    async def remove_leftovers(self, older_than: float) -> int:
        """Delete expired quarantined blobs and return 0. The bucket's lifecycle rule removes incomplete uploads."""
        del older_than
        before = time.time() - MAX_QUARANTINE_SECONDS
        try:
            async for entries in obstore.list(self._store, prefix=QUARANTINE):
                old = [entry["path"] for entry in entries if entry["last_modified"].timestamp() < before]
                if old:
                    await obstore.delete_async(self._store, old)
        except (BaseError, FileNotFoundError) as error:  # see _put
            raise _unreachable_error(error) from error
        return 0

    def _digest_file(self, source: Path) -> str:
        with open_source(source) as file:
            check_size(os.fstat(file.fileno()).st_size, self._max_bytes)
            return hashlib.file_digest(file, "sha256").hexdigest()

    async def _put(self, digest: str, source: bytes | Path) -> str:
        try:
            await obstore.put_async(self._store, _object_key(digest), source)
        except (BaseError, FileNotFoundError) as error:  # a deleted bucket is reported as "not found"
            raise _unreachable_error(error) from error
        return digest


async def move_blobs(directory: Path, store: ObjectBlobStore) -> int:
    """Copy the blobs in a local directory to ``store``, rename the directory, and return the number of blobs.

    An interrupted move resumes on the next call, and several nodes may move their blobs concurrently. Raises
    ``StoreUnavailable``.
    """
    if not await asyncio.to_thread(directory.is_dir):
        return 0
    local, count = LocalBlobStore(directory), 0
    async for digest in local.list_digests():
        try:
            await store.stat(digest)
        except BlobNotFound:
            await store.put(await local.get(digest))
        count += 1
    await asyncio.to_thread(directory.rename, directory.with_name(f"{directory.name}.moved-{secrets.token_hex(4)}"))
    return count


def _needs_renewal(stored: dt.datetime) -> bool:
    return time.time() - stored.timestamp() >= RENEW_SECONDS


def _object_key(digest: str) -> str:
    return f"{check_digest(digest)[:2]}/{digest}"


@contextlib.contextmanager
def _translate_errors(digest: str) -> Iterator[None]:
    try:
        yield
    except (NotFoundError, FileNotFoundError):
        raise BlobNotFound(digest) from None
    except BaseError as error:
        if _MISSING_KEY_MARKER in str(error):
            raise BlobNotFound(digest) from None
        raise _unreachable_error(error) from error


def _config_error(error: Exception) -> ConfigError:
    return ConfigError(
        f"storage.blob_url cannot be used: {_error_message(error)}",
        hint="check that the bucket exists in this region and that these credentials can write to it",
    )


def _unreachable_error(error: Exception) -> StoreUnavailable:
    return StoreUnavailable(
        f"the object store is unreachable or rejected the request: {_error_message(error)}",
        hint="check that the server can reach it, and that storage.blob_url and its credentials are correct",
    )


def _error_message(error: Exception) -> str:
    """Return the service's error message without the debug details that obstore appends."""
    text = str(error).partition("\n\nDebug source")[0]
    match = re.search("<Message>(.*?)</Message>", text)
    return match[1] if match else text.strip()
