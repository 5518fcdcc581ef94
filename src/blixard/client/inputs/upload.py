"""Uploads the files of an input directory that the server lacks, and the manifest that lists all of them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from blixard.client.inputs.scan import DirectoryScan, LocalFile
from blixard.domain.job_io.manifest import Manifest, ManifestFile, check_manifest_size
from blixard.domain.rules.limits import SMALL_BLOB_BYTES
from blixard.errors import InvalidRequest
from blixard.protocol.transport.blob_batches import split_batches
from blixard.protocol.transport.file_bodies import HashedPath
from blixard.protocol.transport.opening import enter_loop
from blixard.protocol.transport.progress import TransferProgress, show_progress
from blixard.protocol.transport.threaded import Steps, hash_in_steps, run_steps
from blixard.protocol.transport.transfers import transfer_all

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient


async def upload_directory(client: AsyncClient, scan: DirectoryScan, report: Callable[[str], None]) -> str:
    """Upload a directory and return the digest of its manifest. ``report`` receives the progress of a slow upload."""
    await enter_loop()
    try:
        async with show_progress("read", scan.root, [file.size for file in scan.files]) as progress:
            manifest, sources = await run_steps(_build_manifest(scan, progress))
        content = msgspec.json.encode(manifest)
        check_manifest_size(len(content))
        missing = await client.find_missing_blobs(list(sources))
        await _upload_files(client, scan, [(digest, sources[digest]) for digest in missing], report)
    except OSError as error:
        if error.filename is None:
            raise
        raise scan.unreadable_error(error) from None
    return await client.put_blob(content)


def _build_manifest(scan: DirectoryScan, progress: TransferProgress) -> Steps[tuple[Manifest, dict[str, LocalFile]]]:
    """Return the manifest, and a file with each digest."""
    files = []
    sources = {}
    for file in scan.files:
        with Path(file.source).open("rb") as content:
            digest = yield from hash_in_steps(content)
            sources[digest] = file._replace(size=content.tell())  # It may have changed since the scan.
        files.append(ManifestFile(file.path, digest, file.is_executable))
        progress.complete([file.size])
    return Manifest(tuple(files), tuple(scan.directories)), sources


async def _upload_files(
    client: AsyncClient, scan: DirectoryScan, files: Sequence[tuple[str, LocalFile]], report: Callable[[str], None]
) -> None:
    async def upload(batch: Sequence[tuple[str, LocalFile]]) -> None:
        digest, file = batch[0]
        if file.size > SMALL_BLOB_BYTES:
            with progress.track_file(file.size):
                if not await _upload_file(client, file, digest):
                    raise _changed_error(scan, file)
        else:
            await client._link.put_blobs(await run_steps(_read_batch(scan, batch)))  # noqa: SLF001 -- private only to users
            progress.complete([file.size for _, file in batch])

    async with show_progress("upload", scan.root, [file.size for _, file in files], report) as progress:
        await transfer_all(split_batches(files, lambda item: item[1].size), upload)


def _read_batch(scan: DirectoryScan, batch: Sequence[tuple[str, LocalFile]]) -> Steps[dict[str, bytes]]:
    blobs = {}
    for digest, file in batch:
        with Path(file.source).open("rb") as source:
            blobs[digest] = source.read(file.size)
        if hashlib.sha256(blobs[digest]).hexdigest() != digest:
            raise _changed_error(scan, file)
        yield
    return blobs


def _changed_error(scan: DirectoryScan, file: LocalFile) -> InvalidRequest:
    return InvalidRequest(
        f"{scan.field}: {scan.root / file.path} changed during the upload",
        field=scan.field,
        hint="submit the job again when nothing writes to the directory",
    )


async def _upload_file(client: AsyncClient, file: LocalFile, digest: str) -> bool:
    """Upload a file, and return whether it still has this digest."""
    path = HashedPath(file.source)
    path.digest = digest
    try:
        return await client.put_blob(path) == digest
    except InvalidRequest as error:
        if error.field != "digest":
            raise
        return False
