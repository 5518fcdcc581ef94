"""A worker's on-disk cache of the blobs that its jobs need."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import secrets
import shutil
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import TypeVar

from blixard.domain.job_io.manifest import Manifest, check_manifest_size, parse_manifest
from blixard.domain.rules.limits import MIB, check_loadable
from blixard.errors import BlixardError, Conflict, is_disk_full
from blixard.execution.backends.files.input_directory import build_directory
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.execution.worker.options import DEFAULT_CACHE_BYTES
from blixard.execution.worker.trash import Trash, delete_paths
from blixard.protocol.transport.threaded import Steps, hash_in_steps, run_steps
from blixard.system.locks import FileLock
lazy from blixard.execution.bundling.archive import unpack

MAX_ENTRIES = 10_000
"""Also limits the files that are empty or used in place, which do not count toward the size limit."""
MAX_MEMBERS = 100_000
"""Limits the files of cached directories, which do not count toward ``MAX_ENTRIES``."""
MAX_FETCHES_PER_JOB = 64
"""Concurrent fetches of one job, so that its thousands of input files do not hold up the other jobs."""
EVICTIONS_PER_TURN = 50
"""Evicting thousands of files at once would block the event loop until the worker's session expires."""
RECHECK_SECONDS_PER_FILE = 0.0005
"""An entry that was found complete is trusted this long per file, so that checks take under 1% of the time."""
FREE_DISK_SHARE = 0.1
MAX_FREE_BYTES = 1024 * MIB
"""Unused entries leave ``FREE_DISK_SHARE`` of the disk to the jobs, up to this much."""
T = TypeVar("T")


class FetchInterrupted(Exception):
    """Downloads failed with an ``error`` that allows a retry. ``fetched`` of the requested files are complete."""

    def __init__(self, error: BlixardError, fetched: int) -> None:
        super().__init__(error.message)
        self.error = error
        self.fetched = fetched


class _LocalFile:
    __slots__ = ("contents", "members", "path", "pins", "size", "task", "trusted_until")

    def __init__(self) -> None:
        self.task: asyncio.Task[None] | None = None
        self.path: Path | None = None
        self.size = 0
        self.pins = 0
        self.members: tuple[str, ...] = ()
        """The blobs that an input directory consists of. It pins them until it is evicted."""
        self.contents: tuple[str, ...] = ()
        """The suffixes that lead from ``path`` to each of its files. Empty until the first fetch has finished."""
        self.trusted_until = 0.0

    def is_complete(self) -> bool:
        """Return whether all files still exist. Tools such as systemd-tmpfiles delete old files one by one."""
        now = time.monotonic()
        if now >= self.trusted_until:
            if not all(os.access(f"{self.path}{suffix}", os.F_OK) for suffix in self.contents):
                return False
            self.trusted_until = now + len(self.contents) * RECHECK_SECONDS_PER_FILE
        return True


class LocalFiles:
    """An LRU cache that fetches each blob, unpacks each bundle and builds each input directory once.

    An entry's key is a digest, followed by a slash for an input directory. Pinned entries are never evicted. Files in a
    local blob store are used in place. With ``root``, downloaded blobs are kept in a subdirectory of it, which one
    worker at a time locks, so that they survive a restart.
    """

    def __init__(
        self, gateway: WorkerGateway, directory: Path, limit: int = DEFAULT_CACHE_BYTES, root: Path | None = None
    ) -> None:
        self.directory = directory.parent
        """The worker's private directory."""
        self._gateway = gateway
        self._directory = directory
        self._downloads = directory / "blobs"
        self._root = root
        self._lock: FileLock | None = None
        self._limit = limit
        self._files: OrderedDict[str, _LocalFile] = OrderedDict()
        self._inherited: OrderedDict[str, int] = OrderedDict()
        """The sizes of the blobs that an earlier worker left, oldest first. Each is verified before its first use."""
        self._batches: dict[str, asyncio.Task[dict[str, Path]]] = {}
        """The request that may deliver each blob, until its own fetch has taken the result."""
        self._size = 0
        self._members = 0
        self._next_eviction: asyncio.Handle | None = None
        self._trash = Trash()

    def __contains__(self, key: str) -> bool:
        return key in self._files

    @property
    def downloads(self) -> Path:
        """The directory of the downloaded blobs. It may not exist."""
        return self._downloads

    async def open(self) -> None:
        """Take over the blobs of an earlier worker. If ``root`` is not writable, the cache is temporary instead."""
        if self._root is None:
            return
        with contextlib.suppress(OSError):
            self._lock = _lock_free_cache(self._root)
            self._downloads = self._lock.path.with_suffix("")
            if self._downloads.is_dir():
                self._inherited = await asyncio.to_thread(_list_blobs, self._downloads)
                self._size += sum(self._inherited.values())
                await self._shrink(self._limit)

    def record_session(self, session: str) -> None:
        """Name the worker's session in the cache's lock, so that another store does not erase these files."""
        if self._lock is not None:
            self._lock.write_note(session)

    def pin_ready(self, digests: Iterable[str]) -> dict[str, Path] | None:
        """Pin cached blobs until ``unpin`` and return their paths, or return None if any is missing."""
        found = {}
        for digest in digests:
            file = self._files.get(digest)
            if file is None or file.path is None or not file.is_complete():
                return None
            found[digest] = file.path
        for digest in found:
            self._files[digest].pins += 1
            self._files.move_to_end(digest)
        return found

    async def pin(self, digests: Iterable[str], bundle: str | None) -> dict[str, Path]:
        """Fetch missing blobs, pin them all until ``unpin``, and return their paths. ``bundle`` is also unpacked.

        Raises ``FetchInterrupted``, the gateway's other errors, ``InvalidRequest`` for a corrupt bundle or manifest, or
        ``OSError``. Nothing is pinned on error.
        """
        distinct = list(dict.fromkeys(digests))
        wanted: dict[str, _LocalFile] = {}
        paths: dict[str, Path] = {}
        try:
            for start in range(0, len(distinct), MAX_FETCHES_PER_JOB):
                page = distinct[start : start + MAX_FETCHES_PER_JOB]
                self._start_batch(page)
                wanted |= {digest: self._pin_one(digest, unpacked=digest == bundle) for digest in page}
                await _wait_for_fetches([wanted[digest] for digest in page], fetched=start)
                paths |= {digest: await self._path(wanted[digest]) for digest in page}
        except BaseException:
            # Unpin by object, not by digest: a failed fetch is removed from the table, and a new entry may have
            # replaced it.
            for file in wanted.values():
                file.pins -= 1
            raise
        return paths

    def unpin(self, digests: Iterable[str]) -> None:
        self._release(digests)
        if self._next_eviction is None:
            self._evict_in_turns()

    def _evict_in_turns(self) -> None:
        self._next_eviction = None
        if self._evict(self._limit) == EVICTIONS_PER_TURN:
            self._next_eviction = asyncio.get_running_loop().call_soon(self._evict_in_turns)

    async def evict_unused(self) -> None:
        """Free all the disk space that no job is using."""
        await self._shrink(0)

    async def _shrink(self, limit: int) -> None:
        while self._evict(limit) == EVICTIONS_PER_TURN:
            await self._trash.wait()
        await self._trash.wait()

    async def leave_free_space(self, pinned: Iterable[str]) -> None:
        """Evict unused entries until the disk has space for a job's output, and for its copy of these entries."""
        entries = [self._files[key] for key in pinned]
        members = [self._files[key] for entry in entries for key in entry.members]
        with contextlib.suppress(OSError):  # The host's probe reports a missing directory.
            disk = shutil.disk_usage(self.directory)
            reserve = min(int(disk.total * FREE_DISK_SHARE), MAX_FREE_BYTES)
            shortfall = reserve + sum(entry.size for entry in entries + members) - disk.free
            if shortfall > 0:
                await self._shrink(max(self._size - shortfall, 0))

    async def _retry_if_full(self, write: Callable[[], Awaitable[T]]) -> T:
        try:
            return await write()
        except OSError as error:
            if not is_disk_full(error):
                raise
        await self.evict_unused()
        return await write()

    def _release(self, digests: Iterable[str]) -> None:
        for digest in digests:
            file = self._files.get(digest)
            if file is not None:
                file.pins -= 1

    async def close(self) -> None:
        """Cancel fetches in progress, and leave the downloads to the next worker. Does not remove the directory."""
        tasks: list[asyncio.Task[object]] = [file.task for file in self._files.values() if file.task is not None]
        tasks += set(self._batches.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._next_eviction is not None:
            self._next_eviction.cancel()
        await self._trash.wait()
        if self._lock is not None:
            self._lock.release()

    def _start_batch(self, keys: Iterable[str]) -> None:
        """Request new blobs together. The caller must start their fetches before it yields."""
        new = [key for key in keys if not (key in self._files or key in self._inherited or key.endswith("/"))]
        if len(new) > 1:
            self._batches |= dict.fromkeys(new, asyncio.create_task(self._fetch_batch(new), name="fetch a batch"))

    async def _fetch_batch(self, digests: list[str]) -> dict[str, Path]:
        try:
            return await self._gateway.fetch_blobs(digests, self._downloads)
        except BlixardError, OSError:  # Each blob's own download can resume, frees disk space, and reports errors.
            return {}

    def _pin_one(self, digest: str, *, unpacked: bool) -> _LocalFile:
        file = self._files.get(digest)
        if file is None:
            file = self._files[digest] = _LocalFile()
        elif file.path is not None and not file.is_complete():
            self._reset(file)
        if file.path is None and (file.task is None or file.task.done()):
            is_directory = digest.endswith("/")
            fetch = self._build(file, digest[:-1]) if is_directory else self._fetch(file, digest, unpacked=unpacked)
            file.task = asyncio.create_task(fetch, name=f"fetch {digest}")
            file.task.add_done_callback(lambda task: self._on_fetched(digest, file, task))
        file.pins += 1
        self._files.move_to_end(digest)
        return file

    def _reset(self, file: _LocalFile) -> None:
        """Prepare an incomplete entry to be fetched again. Running jobs keep their pins and the remaining files."""
        assert file.path is not None
        if file.members and not file.pins:
            self._trash.add(file.path)
        self._release_members(file)
        self._size -= file.size
        file.size = 0
        file.path = None

    def _on_fetched(self, digest: str, file: _LocalFile, task: asyncio.Task[None]) -> None:
        has_failed = task.cancelled() or task.exception() is not None
        if file.task is not task:  # Another fetch has already started.
            return
        if has_failed:
            if not file.contents:  # Otherwise, running jobs may have pins on it.
                self._files.pop(digest, None)  # the entry keeps its task, so that waiting jobs get the error
            self._release_members(file)
        else:
            file.task = None

    async def _path(self, file: _LocalFile) -> Path:
        if file.path is None and file.task is not None:
            # Shield the fetch, because another job may be waiting for the same file when this one is cancelled.
            await asyncio.shield(file.task)
        assert file.path is not None
        return file.path

    async def _download(self, digest: str) -> Path:
        if (batch := self._batches.pop(digest, None)) is not None and (path := (await batch).get(digest)):
            return path
        if (size := self._inherited.pop(digest, None)) is not None:
            self._size -= size
            if await run_steps(_verify_blob(self._downloads / digest)):
                return self._downloads / digest
        return await self._retry_if_full(lambda: self._gateway.fetch_blob(digest, self._downloads))

    async def _fetch(self, file: _LocalFile, digest: str, *, unpacked: bool) -> None:
        path = await self._download(digest)
        if unpacked:
            target = self._directory / "bundles" / digest
            try:
                check_loadable(digest, path.stat().st_size)  # tarfile reads extended headers of any size.
                await self._retry_if_full(lambda: asyncio.to_thread(_unpack_missing, path, target))
            finally:
                if self._is_own(path):
                    path.unlink(missing_ok=True)
            path = target
        if self._is_own(path):
            file.size = await asyncio.to_thread(_get_size, path) if unpacked else path.stat().st_size
        file.contents = await asyncio.to_thread(_list_contents, path) if unpacked else ("",)
        self._size += file.size
        file.path = path

    async def _build(self, file: _LocalFile, digest: str) -> None:
        """Fetch the files of an input directory, and link them into a new directory."""
        source = (await self._pin_members(file, [digest]))[digest]
        check_manifest_size(source.stat().st_size)
        manifest = await asyncio.to_thread(lambda: parse_manifest(source.read_bytes()))
        blobs = await self._pin_members(file, manifest.digests)
        # The name is unique, so that a sandbox that has mounted an evicted directory is not taken for one with this.
        target = self._directory / "directories" / f"{digest}.{secrets.token_hex(4)}"
        file.size = await self._retry_if_full(lambda: asyncio.to_thread(self._link_files, manifest, blobs, target))
        file.contents = ("", *(f"/{member.path}" for member in manifest.files))
        self._size += file.size
        file.path = target

    def _link_files(self, manifest: Manifest, blobs: Mapping[str, Path], target: Path) -> int:
        """Create an input directory, and return the size that it adds to the cache. Performs blocking I/O."""
        try:
            copied = build_directory(manifest, blobs, target)
            # A link keeps a file of the blob store on disk even after it is pruned, so it counts too.
            return sum(_get_size(path) for each, path in blobs.items() if each in copied or not self._is_own(path))
        except OSError:
            delete_paths(target)
            raise

    async def _pin_members(self, file: _LocalFile, digests: list[str]) -> dict[str, Path]:
        paths = await self.pin(digests, None)
        file.members += tuple(paths)
        self._members += len(paths)
        return paths

    def _release_members(self, file: _LocalFile) -> None:
        self._release(file.members)
        self._members -= len(file.members)
        file.members = ()

    def _is_own(self, path: Path) -> bool:
        # For a directory of small files, is_relative_to() would take as long as fetching and linking them.
        return str(path).startswith((f"{self._downloads}/", f"{self._directory}/"))

    def _evict(self, limit: int) -> int:
        """Evict inherited blobs, then up to ``EVICTIONS_PER_TURN`` unused entries. Return the number of entries."""
        while self._inherited and (self._size > limit or len(self._inherited) > MAX_ENTRIES + MAX_MEMBERS):
            digest, size = self._inherited.popitem(last=False)
            self._size -= size
            self._trash.add(self._downloads / digest)
        kept = 0
        removed = 0
        while removed < EVICTIONS_PER_TURN and kept < len(self._files) and self._is_full(limit):
            digest, file = next(iter(self._files.items()))
            if file.pins > 0 or file.path is None:
                self._files.move_to_end(digest)
                kept += 1
            else:
                kept = 0 if file.members else kept  # Its members can now be evicted.
                self._remove(digest, file)
                removed += 1
        return removed

    def _is_full(self, limit: int) -> bool:
        has_too_many = len(self._files) - self._members > MAX_ENTRIES or self._members > MAX_MEMBERS
        return self._size > limit or has_too_many

    def _remove(self, digest: str, file: _LocalFile) -> None:
        assert file.path is not None
        del self._files[digest]
        self._size -= file.size
        self._release_members(file)
        if self._is_own(file.path):
            self._trash.add(file.path)


async def _wait_for_fetches(files: list[_LocalFile], fetched: int) -> None:
    """Wait for all fetches before raising an error, so that every completed file counts as progress.

    ``fetched`` is the number of files that the caller already has.
    """
    tasks = [file.task for file in files if file.path is None and file.task is not None]
    if tasks:
        await asyncio.wait(tasks)
    fetched += sum(1 + len(file.members) for file in files if file.path is not None)
    failure = None
    for task in tasks:
        error = task.exception()
        if isinstance(error, FetchInterrupted):
            failure = error.error
            fetched += error.fetched
        elif isinstance(error, RETRYABLE_ERRORS):
            failure = error
        elif error is not None:
            raise error
    if failure is not None:
        raise FetchInterrupted(failure, fetched)


def _unpack_missing(archive: Path, target: Path) -> None:
    """Unpack a bundle, or restore its missing files in place, since warm processes import from that directory."""
    if not target.is_dir():
        unpack(archive, target)
        return
    fresh = target.with_name(f".{secrets.token_hex(8)}")
    try:
        unpack(archive, fresh)
        for suffix in _list_contents(fresh):
            if not Path(f"{target}{suffix}").exists():
                Path(f"{fresh}{suffix}").rename(f"{target}{suffix}")
    finally:
        delete_paths(fresh)


def _list_contents(directory: Path) -> tuple[str, ...]:
    """Return the suffixes of the paths in a directory, parents first."""
    return ("", *sorted(f"/{path.relative_to(directory)}" for path in directory.rglob("*")))


def _lock_free_cache(root: Path) -> FileLock:
    """Lock the first of the numbered caches in ``root`` that no other worker uses."""
    for number in itertools.count():
        with contextlib.suppress(Conflict):
            return FileLock.acquire(root / f"{number}.lock", tries=1)
    raise AssertionError


def _list_blobs(directory: Path) -> OrderedDict[str, int]:
    """Return the sizes of the blobs in a directory, oldest first, and delete interrupted downloads."""
    found = []
    for path in list(directory.iterdir()):
        if "." in path.name:
            delete_paths(path)
        else:
            status = path.stat()
            found.append((status.st_mtime_ns, path.name, status.st_size))
    return OrderedDict((digest, size) for _, digest, size in sorted(found))


def _verify_blob(path: Path) -> Steps[bool]:
    """Mark an intact blob as recently used, or else delete it. Downloads are not synced, so a crash can damage one."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        if (yield from hash_in_steps(file)) == path.name:
            path.chmod(0o444)
            os.utime(path)
            return True
    delete_paths(path)
    return False


def _get_size(path: Path) -> int:
    if path.is_dir():
        return sum(entry.stat().st_size for entry in path.rglob("*") if entry.is_file())
    return path.stat().st_size
