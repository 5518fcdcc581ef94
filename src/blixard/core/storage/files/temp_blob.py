"""The temporary files through which every blob is written."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import hashlib
import io
import os
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import BinaryIO, Self, TypeVar

from blixard.core.storage.files.free_space import DATABASE_BYTES, measure_free
from blixard.core.storage.write_monitor import RENEWAL, WriteMonitor
from blixard.domain.rules.limits import LARGE_ARTIFACT_BYTES, MIB
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.protocol.transport.progress import restart_file
from blixard.protocol.transport.threaded import STEP_BYTES, Steps, ThreadedSink, run_steps
from blixard.system.filesystem import make_private_directory, sync_path, translate_os_errors, write_all
from blixard.system.storage import start_writing, sync_file

WRITE_BACK_BYTES = 8 * MIB
MAX_OPEN_FILES = 32
"""A batch is synced in groups of this size, because a process on macOS may open only 256 files by default."""
SYNC_THREADS = 8
T = TypeVar("T")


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
        return _create_in(self._directory, lambda directory: tempfile.TemporaryFile(dir=directory, buffering=0))

    def _write(self, chunk: bytes) -> None:
        write_all(self.file, chunk)

    def _complete(self, digest: str) -> None:
        del digest
        self.file.seek(0)


class BlobBatch:
    """Makes blobs durable together, and then renames each to the path that ``locate`` gives its digest.

    No blob is visible before all of them are synced. The methods block.
    """

    def __init__(self, directory: Path, monitor: WriteMonitor, locate: Callable[[str], Path]) -> None:
        self._directory = directory
        self._monitor = monitor
        self._locate = locate
        self._temporary: dict[BinaryIO, str] = {}
        """The files that have not been renamed yet, and their paths."""
        self._unsynced: list[BinaryIO] = []
        self._targets: dict[BinaryIO, Path] = {}
        self._shards: set[Path] = set()
        self._threads = ThreadPoolExecutor(SYNC_THREADS, "blixard-sync")  # It starts a thread only when it needs one.

    def store(self, blobs: Mapping[str, bytes]) -> Steps[None]:
        """Store verified content by its digest."""
        with contextlib.closing(self), translate_os_errors(self._directory, "the blobs"):
            for digest, content in blobs.items():
                if target := self.find_target(digest, len(content)):
                    with self._monitor.time(), self._monitor.check():
                        file = self.create_file()
                        write_all(file, content)
                        start_writing(file.fileno(), 0, len(content))
                    self.add(file, target)
                yield
            self.commit()

    def create_file(self) -> BinaryIO:
        descriptor, name = _create_in(self._directory, lambda directory: tempfile.mkstemp(dir=directory))
        file = os.fdopen(descriptor, "wb", buffering=0)
        self._temporary[file] = name
        return file

    def find_target(self, digest: str, size: int) -> Path | None:
        """Return the path of a blob that has to be written. If it exists, renew it and return None."""
        target = self._locate(digest)
        # This is synced even if the file exists: the process that wrote it may not have synced the directory yet.
        self._shards.add(target.parent)
        with self._monitor.time(), self._monitor.check(RENEWAL):
            return None if _renew(target, size) else target

    def add(self, file: BinaryIO, target: Path) -> None:
        """Add a complete file from ``create_file``."""
        self._targets[file] = target
        self._unsynced.append(file)
        if len(self._unsynced) == MAX_OPEN_FILES:
            with self._monitor.check("sync"):
                self._sync_files()

    def commit(self) -> None:
        # The steps are timed separately, because a whole batch on a slow disk would look like a stall.
        with self._monitor.check("sync"):
            self._sync_files()
            with self._monitor.time():
                self._create_shards()
                for file, target in self._targets.items():
                    os.replace(self._temporary[file], target)  # noqa: PTH105 -- creating a Path would take as long
                    del self._temporary[file]
            self._sync_directories(list(self._shards))

    def close(self) -> None:
        """Delete the files that were not committed."""
        self._threads.shutdown()
        for file, name in self._temporary.items():
            file.close()
            Path(name).unlink(missing_ok=True)

    def _create_shards(self) -> None:
        missing = [shard for shard in self._shards if not shard.is_dir()]
        for shard in missing:
            make_private_directory(shard)
        if missing:
            sync_path(missing[0].parent)

    def _sync_files(self) -> None:
        descriptors = [file.fileno() for file in self._unsynced]
        with self._monitor.time():
            for descriptor in descriptors:
                os.fchmod(descriptor, 0o444)
            self._sync_together(descriptors)
        for file in self._unsynced:
            file.close()
        self._unsynced.clear()

    def _sync_directories(self, directories: Sequence[Path]) -> None:
        for start in range(0, len(directories), MAX_OPEN_FILES):
            with self._monitor.time(), contextlib.ExitStack() as opened:
                descriptors = []
                for directory in directories[start : start + MAX_OPEN_FILES]:
                    descriptors.append(os.open(directory, os.O_RDONLY | os.O_CLOEXEC))
                    opened.callback(os.close, descriptors[-1])
                self._sync_together(descriptors)

    def _sync_together(self, descriptors: Sequence[int]) -> None:
        """Sync files concurrently, so that they share the commits of the journal and the flushes of the drive.

        ``syncfs`` would also wait for everything that other programs have written. The calling thread takes part, so
        a single file needs no other thread.
        """
        if not descriptors:
            return
        *others, last = descriptors
        shares = [others[index::SYNC_THREADS] for index in range(min(len(others), SYNC_THREADS))]
        syncs = [self._threads.submit(_sync_each, share) for share in shares]
        wait(syncs)  # Even after an error, no file may be closed while a thread uses it.
        for sync in syncs:
            sync.result()
        sync_file(last)


class DurableBlob(TempBlob):
    """A ``TempBlob`` that is committed as a batch of one when it is complete."""

    def __init__(self, directory: Path, max_bytes: int, monitor: WriteMonitor, locate: Callable[[str], Path]) -> None:
        super().__init__(directory, max_bytes)
        self._monitor = monitor
        self._batch = BlobBatch(directory, monitor, locate)
        self._written_back = 0

    def _discard(self) -> None:
        self._batch.close()

    def _create(self) -> BinaryIO:
        return self._batch.create_file()

    def _write(self, chunk: bytes) -> None:
        with self._monitor.time(), self._monitor.check():
            super()._write(chunk)
            if self.size - self._written_back >= WRITE_BACK_BYTES:
                start_writing(self.file.fileno(), self._written_back, self.size - self._written_back)
                self._written_back = self.size

    def _complete(self, digest: str) -> None:
        if target := self._batch.find_target(digest, self.size):
            self._batch.add(self.file, target)
        self._batch.commit()


def _create_in(directory: Path, create: Callable[[Path], T]) -> T:
    try:
        return create(directory)
    except OSError:
        make_private_directory(directory)
        return create(directory)


def _sync_each(descriptors: Iterable[int]) -> None:
    for descriptor in descriptors:
        sync_file(descriptor)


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


def check_batch(blobs: Mapping[str, bytes], limit: int) -> None:
    """Raise like ``check_size`` and ``check_expected`` for content that is listed by its digest."""
    for digest, content in blobs.items():
        check_size(len(content), limit)
        check_expected(hashlib.sha256(content).hexdigest(), digest)


def open_source(source: bytes | Path) -> BinaryIO:
    if isinstance(source, bytes):
        return io.BytesIO(source)
    try:
        return source.open("rb")
    except OSError as error:
        raise InvalidRequest(f"the file {source} cannot be read: {error.strerror}", field="blob") from error
