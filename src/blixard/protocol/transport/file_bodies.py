"""Streaming of files as the bodies of requests and responses."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from pathlib import Path
from typing import BinaryIO, Literal

from blixard.domain.rules.limits import MIB, check_loadable
from blixard.protocol.transport.opening import open_in_thread
from blixard.protocol.transport.progress import restart_file
from blixard.protocol.transport.threaded import Steps, ThreadedSink

if sys.platform == "win32":  # Before Python 3.12, only the concrete classes can have subclasses.
    from pathlib import WindowsPath as ConcretePath
else:
    from pathlib import PosixPath as ConcretePath

CHUNK_BYTES = 1 * MIB
"""Chunks are large because each read costs a thread switch."""


class HashedPath(ConcretePath):
    """The path of a file whose digest is known, so that its upload need not hash it. The server still verifies it."""

    digest: str


def hash_file(path: Path) -> tuple[str, int]:
    """Return a file's SHA-256 and size."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest(), file.tell()


@contextlib.asynccontextmanager
async def open_file(path: Path, mode: Literal["rb", "wb", "xb"]) -> AsyncIterator[BinaryIO]:
    """Open a file in a thread. The file is closed on exit, even if the caller is cancelled while it is being opened."""
    with await open_in_thread(lambda: _open(path, mode)) as file:
        yield file


def _open(path: Path, mode: Literal["rb", "wb", "xb"]) -> BinaryIO:
    return path.open(mode)


async def read_chunks(path: Path, size: int = CHUNK_BYTES) -> AsyncGenerator[bytes]:
    """Yield the content of a file in chunks."""
    progress = restart_file()
    async with open_file(path, "rb") as file:
        while chunk := await asyncio.to_thread(file.read, size):
            yield chunk
            progress.position += len(chunk)


async def write_chunks(target: Path, chunks: AsyncIterator[bytes]) -> Path:
    """Atomically create a read-only file, and return its path. An error leaves no file behind."""
    partial = target.with_name(f"{target.name}.part")
    file: BinaryIO | None = None

    def get_file() -> BinaryIO:
        nonlocal file
        if file is None:
            target.parent.mkdir(parents=True, exist_ok=True)
            file = partial.open("wb")
        return file

    def publish() -> Path:
        get_file().close()
        partial.chmod(0o444)
        return partial.replace(target)

    try:
        return await ThreadedSink(lambda chunk: get_file().write(chunk)).drain(chunks, publish)
    except BaseException:
        if file is not None:
            with contextlib.suppress(OSError):  # On a full disk, flushing fails again.
                file.close()
            await asyncio.to_thread(partial.unlink, missing_ok=True)
        raise


def write_blobs(directory: Path, blobs: Mapping[str, bytes]) -> Steps[dict[str, Path]]:
    """Like ``write_chunks``, for blobs that are named after their digests. An error leaves the complete files."""
    directory.mkdir(parents=True, exist_ok=True)
    paths = {}
    for digest, content in blobs.items():
        partial = directory / f"{digest}.part"
        try:
            partial.write_bytes(content)
            partial.chmod(0o444)
            paths[digest] = partial.replace(directory / digest)
        except OSError:
            partial.unlink(missing_ok=True)
            raise
        yield
    return paths


async def load_blob(digest: str, chunks: AsyncIterator[bytes]) -> bytes:
    """Return the whole content of a blob. Raises ``LimitExceeded`` above ``MAX_LOADED_BYTES``."""
    received = []
    size = 0
    async for chunk in chunks:
        size += len(chunk)
        check_loadable(digest, size)
        received.append(chunk)
    return b"".join(received)
