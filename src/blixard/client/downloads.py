"""Downloads artifacts to local files."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from blixard.client.async_client import AsyncClient
from blixard.domain.artifact import Artifact, check_artifact_name
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.transport.file_bodies import open_file
from blixard.protocol.transport.progress import count_chunks, show_progress
from blixard.protocol.transport.threaded import Steps, ThreadedSink, run_steps
from blixard.protocol.transport.transfers import transfer_all
from blixard.system.platforms import check_download_name


async def download(client: AsyncClient, artifact: Artifact, target: Path) -> None:
    """Write an artifact to ``target``, atomically replacing any existing file. Devices and pipes are written in place.

    Raises ``BlobNotFound`` if the content is missing, ``StoreUnavailable`` if it arrives corrupt, and
    ``InvalidRequest`` if the file cannot be written.
    """
    try:
        if await asyncio.to_thread(_is_device, target):
            await _write(client, artifact, target, "wb")
            return
        partial, real = await asyncio.to_thread(_prepare_replacement, target)
        try:
            await _write(client, artifact, partial, "xb")
            await asyncio.to_thread(os.replace, partial, real)
        finally:
            await asyncio.to_thread(partial.unlink, missing_ok=True)
    except OSError as error:
        raise write_error(target, error) from error


async def download_all(client: AsyncClient, artifacts: Sequence[Artifact], directory: Path) -> None:
    """Download artifacts concurrently to their paths under ``directory``. Raises the same errors as ``download``."""
    # Imported lazily: the SDK only downloads single files.
    from blixard.protocol.transport.blob_batches import read_batches, split_batches

    link = client._link  # noqa: SLF001 -- private only to users
    pending = {artifact.name: artifact for artifact in artifacts}

    async def download_batch(batch: Sequence[Artifact]) -> None:
        digests = list(dict.fromkeys(artifact.digest for artifact in batch))
        async for blobs in read_batches(digests, lambda request: link.call(routes.READ_BLOBS, request)):
            written = await run_steps(_write_artifacts(directory, batch, blobs))
            progress.complete([pending.pop(artifact.name).size for artifact in written])

    async def download_one(artifact: Artifact) -> None:
        with progress.track_file(artifact.size):
            await download(client, artifact, artifact_path(directory, artifact))

    batches = [batch for batch in split_batches(pending.values(), lambda artifact: artifact.size) if len(batch) > 1]
    async with show_progress("download", f"to {directory}", [artifact.size for artifact in artifacts]) as progress:
        await transfer_all(batches, download_batch)
        await transfer_all(list(pending.values()), download_one)
    await asyncio.to_thread(check_distinct_files, (directory / artifact.name for artifact in artifacts))


def check_distinct_files(paths: Iterable[Path]) -> None:
    """Raise ``InvalidRequest`` if a downloaded file replaced another, as on a volume that ignores case."""
    seen: dict[str, str] = {}
    for path in paths:
        name = str(path)  # On Windows, paths that differ in case are equal.
        first = seen.setdefault(unicodedata.normalize("NFD", name).casefold(), name)
        with contextlib.suppress(OSError):  # Another program has already moved one of them.
            if first != name and path.samefile(first):
                raise InvalidRequest(
                    f"{first} and {name} are the same file on this volume, so only one of them was kept",
                    field="path",
                    hint="download each of them to a path of its own, or use a case-sensitive volume",
                )


def _write_artifacts(directory: Path, batch: Sequence[Artifact], blobs: Mapping[str, bytes]) -> Steps[list[Artifact]]:
    """Write and return the artifacts whose content is in ``blobs``, except to devices and pipes, which can block."""
    written = []
    for artifact in batch:
        target = artifact_path(directory, artifact)
        try:
            if artifact.digest in blobs and not _is_device(target):
                _replace_file(target, blobs[artifact.digest])
                written.append(artifact)
        except OSError as error:
            raise write_error(target, error) from error
        yield
    return written


def _replace_file(target: Path, content: bytes) -> None:
    partial, real = _prepare_replacement(target)
    try:
        with partial.open("xb") as file:
            file.write(content)
        partial.replace(real)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise


def _prepare_replacement(target: Path) -> tuple[Path, Path]:
    """Create the directory of ``target``. Return an unused path in it, and the path to rename that to."""
    real = target.resolve() if target.is_symlink() else target  # /dev/stdout may be a symlink to a file
    if not real.parent.is_dir():
        real = real.resolve()
        real.parent.mkdir(parents=True, exist_ok=True)
    # Use a random name, since adding a suffix to the artifact's name could exceed the length limit.
    return real.parent / f".{secrets.token_hex(8)}.part", real


def _is_device(path: Path) -> bool:
    """Return whether the path is a device or pipe, such as /dev/null, which must not be replaced."""
    return path.exists() and not path.is_file() and not path.is_dir()


async def _write(client: AsyncClient, artifact: Artifact, path: Path, mode: Literal["wb", "xb"]) -> None:
    async with open_file(path, mode) as file:
        chunks = client.stream_blob(artifact.digest)  # Every link verifies the digest.
        await ThreadedSink(file.write).drain(count_chunks(chunks), file.flush)


def artifact_path(directory: Path, artifact: Artifact) -> Path:
    """Return an artifact's path under ``directory``. Raises ``InvalidRequest`` if its name would escape it."""
    check_artifact_name(artifact.name)
    return directory.joinpath(*check_download_name(artifact.name).split("/"))


def write_error(target: Path, error: OSError) -> InvalidRequest:
    return InvalidRequest(
        f"{target} cannot be written: {error.strerror or error}",
        field="path",
        hint="choose a writable directory",
    )
