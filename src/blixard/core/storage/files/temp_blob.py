"""The temporary file through which every blob is written."""

from __future__ import annotations

import asyncio
import errno
import functools
import hashlib
import io
import os
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import BinaryIO, Self

from blixard.core.storage.files.free_space import DATABASE_BYTES, measure_free
from blixard.core.storage.write_monitor import WriteMonitor
from blixard.domain.rules.limits import LARGE_ARTIFACT_BYTES, MIB
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.filesystem import make_private_directory, sync_path, translate_os_errors, write_all
from blixard.protocol.transport.progress import restart_file
from blixard.protocol.transport.threaded import STEP_BYTES, Steps, ThreadedSink, run_steps
from blixard.system.storage import start_writing, sync_file

WRITE_BACK_BYTES = 8 * MIB


class TempBlob:
    """A file that is hashed while it is written. It has no name, so not even a crash leaves it behind."""

    def __init__(self, directory: Path, max_bytes: int) -> None:
        self.size = 0
        self._progress = restart_file()
        self._directory = directory
        self._max_bytes = max_bytes
        self._hasher = hashlib.sha256()
        self._file: BinaryIO | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self.size > WRITE_BACK_BYTES:  # Deleting a large file can take seconds.
            await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self._discard))
        else:
            self._discard()

    def _discard(self) -> None:
        if self._file is not None:
            self._file.close()

    @property
    def file(self) -> BinaryIO:
        """The file, which is created on first use to save a thread switch."""
        if self._file is None:
            try:
                self._file = self._create()
            except OSError:
                make_private_directory(self._directory)
                self._file = self._create()
        return self._file

    async def fill(self, source: bytes | Path | AsyncIterator[bytes], expected: str | None) -> str:
        """Write the content and return its digest. Raises the errors of ``BlobStore.put``, and those of a stream."""
        finish = functools.partial(self._finish, expected)
        if isinstance(source, bytes | Path):
            return await run_steps(self._copy(source, finish))
        return await ThreadedSink(self._add).drain(source, finish)

    def _copy(self, source: bytes | Path, finish: Callable[[], str]) -> Steps[str]:
        with open_source(source) as file, translate_os_errors(self._directory, "the blobs"):
            while chunk := file.read(STEP_BYTES):
                self._add(chunk)
                yield
        return finish()

    def _add(self, chunk: bytes) -> None:
        self.size += len(chunk)
        self._progress.position = self.size
        check_size(self.size, self._max_bytes)
        self._hasher.update(chunk)
        with translate_os_errors(self._directory, "the blobs"):
            if self.size > LARGE_ARTIFACT_BYTES and measure_free(self._directory) < DATABASE_BYTES + len(chunk):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._write(chunk)

    def _finish(self, expected: str | None) -> str:
        digest = check_expected(self._hasher.hexdigest(), expected)
        with translate_os_errors(self._directory, "the blobs"):
            self._complete(digest)
        return digest

    def _create(self) -> BinaryIO:
        return tempfile.TemporaryFile(dir=self._directory, buffering=0)

    def _write(self, chunk: bytes) -> None:
        write_all(self.file, chunk)

    def _complete(self, digest: str) -> None:
        del digest
        self.file.seek(0)


class DurableBlob(TempBlob):
    """A ``TempBlob`` that is synced when it is complete, and renamed to the path that ``locate`` gives its digest."""

    def __init__(self, directory: Path, max_bytes: int, monitor: WriteMonitor, locate: Callable[[str], Path]) -> None:
        super().__init__(directory, max_bytes)
        self._monitor = monitor
        self._locate = locate
        self._path: Path | None = None
        self._written_back = 0

    def _discard(self) -> None:
        super()._discard()
        if self._path is not None:
            self._path.unlink(missing_ok=True)

    def _create(self) -> BinaryIO:
        descriptor, name = tempfile.mkstemp(dir=self._directory)
        self._path = Path(name)
        return os.fdopen(descriptor, "wb", buffering=0)

    def _write(self, chunk: bytes) -> None:
        with self._monitor.time(), self._monitor.check():
            super()._write(chunk)
            if self.size - self._written_back >= WRITE_BACK_BYTES:
                start_writing(self.file.fileno(), self._written_back, self.size - self._written_back)
                self._written_back = self.size

    def _complete(self, digest: str) -> None:
        with self._monitor.time(), self._monitor.check("sync"):
            self._move_to(self._locate(digest))

    def _move_to(self, target: Path) -> None:
        if not _renew(target, self.size):
            os.fchmod(self.file.fileno(), 0o444)
            sync_file(self.file.fileno())
            if not target.parent.is_dir():
                make_private_directory(target.parent)
                sync_path(target.parent.parent)
            assert self._path is not None
            self._path.replace(target)
            self._path = None
        # Sync even if the file already existed: the process that wrote it may not have synced the directory yet.
        sync_path(target.parent)


def _renew(path: Path, size: int) -> bool:
    """Refresh a blob's timestamp to protect it from collection. Return False if it is missing or incomplete."""
    try:
        if path.stat().st_size != size:
            return False
        os.utime(path)
    except FileNotFoundError:
        return False
    return True


def check_size(size: int, limit: int) -> None:
    if size > limit:
        raise LimitExceeded(f"the blob exceeds the limit of {limit} bytes (MAX_BLOB_BYTES)", field="blob")


def check_expected(digest: str, expected: str | None) -> str:
    """Return ``digest``. Raises ``InvalidRequest`` if another one was expected."""
    if expected not in {None, digest}:
        raise InvalidRequest(
            f"SHA-256 mismatch: expected {expected}, got {digest}", field="digest", hint="retry the upload"
        )
    return digest


def open_source(source: bytes | Path) -> BinaryIO:
    if isinstance(source, bytes):
        return io.BytesIO(source)
    try:
        return source.open("rb")
    except OSError as error:
        raise InvalidRequest(f"the file {source} cannot be read: {error.strerror}", field="blob") from error
