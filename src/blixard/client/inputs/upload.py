"""Uploads the files of an input directory that the server lacks, and the manifest that lists all of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from blixard.client.inputs.scan import DirectoryScan, LocalFile
from blixard.domain.job_io.manifest import Manifest, ManifestFile, check_manifest_size
from blixard.errors import InvalidRequest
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
            manifest = await run_steps(_build_manifest(scan, progress))
        content = msgspec.json.encode(manifest)
        check_manifest_size(len(content))
        sources = {listed.digest: file for listed, file in zip(manifest.files, scan.files, strict=True)}
        missing = await client.find_missing_blobs(list(sources))
        await _upload_files(client, scan, [(digest, sources[digest]) for digest in missing], report)
    except OSError as error:
        if error.filename is None:
            raise
        raise scan.unreadable_error(error) from None
    return await client.put_blob(content)


def _build_manifest(scan: DirectoryScan, progress: TransferProgress) -> Steps[Manifest]:
    files = []
    for file in scan.files:
        with Path(file.source).open("rb") as content:
            digest = yield from hash_in_steps(content)
        files.append(ManifestFile(file.path, digest, file.is_executable))
        progress.complete([file.size])
    return Manifest(tuple(files), tuple(scan.directories))


async def _upload_files(
    client: AsyncClient, scan: DirectoryScan, files: Sequence[tuple[str, LocalFile]], report: Callable[[str], None]
) -> None:
    async def upload(item: tuple[str, LocalFile]) -> None:
        digest, file = item
        with progress.track_file(file.size):
            is_unchanged = await _upload_file(client, file, digest)
        if not is_unchanged:
            raise InvalidRequest(
                f"{scan.field}: {scan.root / file.path} changed during the upload",
                field=scan.field,
                hint="submit the job again when nothing writes to the directory",
            )

    async with show_progress("upload", scan.root, [file.size for _, file in files], report) as progress:
        await transfer_all(files, upload)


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
