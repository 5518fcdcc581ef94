"""A worker's on-disk cache of the blobs that its jobs need."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.worker.gateways.gateway import WorkerGateway

DEFAULT_CACHE_BYTES = 2048 * MIB
"""Default size limit of the cache. Files of running jobs are never evicted."""
MAX_ENTRIES = 10_000
"""Also limits the files that are empty or used in place, which do not count toward the size limit."""
MAX_FETCHES_PER_JOB = 64
"""Concurrent fetches of one job, so that its thousands of input files do not hold up the other jobs."""


class _LocalFile:
    __slots__ = ("path", "pins", "size", "task")

    def __init__(self) -> None:
        self.task: asyncio.Task[None] | None = None
        self.path: Path | None = None
        self.size = 0
        self.pins = 0


class LocalFiles:
    """An LRU cache that fetches each blob and unpacks each bundle once. Pinned files are never evicted.

    Files in a local blob store are used in place.
    """

    def __init__(self, gateway: WorkerGateway, directory: Path, limit: int = DEFAULT_CACHE_BYTES) -> None:
        self.directory = directory.parent
        """The worker's private directory."""
        self._gateway = gateway
        self._directory = directory
        self._limit = limit
        self._files: OrderedDict[str, _LocalFile] = OrderedDict()
        self._size = 0

    def pin_ready(self, digests: Iterable[str]) -> dict[str, Path] | None:
        """Pin cached blobs until ``unpin`` and return their paths, or return None if any is missing."""
        found = {}
        for digest in digests:
            file = self._files.get(digest)
            if file is None or file.path is None:
                return None
            found[digest] = file.path
        for digest in found:
            self._files[digest].pins += 1
            self._files.move_to_end(digest)
        return found

    async def pin(self, digests: Iterable[str], bundle: str | None) -> dict[str, Path]:
        """Fetch missing blobs, pin them all until ``unpin``, and return their paths. ``bundle`` is also unpacked.

        Raises the gateway's errors, ``InvalidRequest`` for a corrupt bundle, or ``OSError``. Nothing is pinned on
        error.
        """
        distinct = list(dict.fromkeys(digests))
        wanted: dict[str, _LocalFile] = {}
        paths: dict[str, Path] = {}
        try:
            for start in range(0, len(distinct), MAX_FETCHES_PER_JOB):
                page = distinct[start : start + MAX_FETCHES_PER_JOB]
                wanted |= {digest: self._pin_one(digest, unpacked=digest == bundle) for digest in page}
                paths |= {digest: await self._path(wanted[digest]) for digest in page}
        except BaseException:
            # Unpin by object, not by digest: a failed fetch is removed from the table, and a new entry may have
            # replaced it.
            for file in wanted.values():
                file.pins -= 1
            raise
        return paths

    def unpin(self, digests: Iterable[str]) -> None:
        for digest in digests:
            file = self._files.get(digest)
            if file is not None:
                file.pins -= 1
        self._evict()

    async def close(self) -> None:
        """Cancel fetches in progress. Does not remove the directory."""
        tasks = [file.task for file in self._files.values() if file.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _pin_one(self, digest: str, *, unpacked: bool) -> _LocalFile:
        file = self._files.get(digest)
        if file is None:
            file = self._files[digest] = _LocalFile()
            file.task = asyncio.create_task(self._fetch(file, digest, unpacked=unpacked), name=f"fetch {digest}")
            file.task.add_done_callback(lambda task: self._on_fetched(digest, file, task))
        file.pins += 1
        self._files.move_to_end(digest)
        return file

    def _on_fetched(self, digest: str, file: _LocalFile, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._files.pop(digest, None)  # the entry keeps its task, so that waiting jobs get the error
        else:
            file.task = None

    async def _path(self, file: _LocalFile) -> Path:
        if file.path is None and file.task is not None:
            # Shield the fetch, because another job may be waiting for the same file when this one is cancelled.
            await asyncio.shield(file.task)
        assert file.path is not None
        return file.path

    async def _fetch(self, file: _LocalFile, digest: str, *, unpacked: bool) -> None:
        path = await self._gateway.fetch_blob(digest, self._directory / "blobs")
        if unpacked:
            from blixard.execution.bundling.archive import unpack  # imported lazily: command jobs do not need it

            target = self._directory / "bundles" / digest
            await asyncio.to_thread(unpack, path, target)
            if path.is_relative_to(self._directory):
                path.unlink()
            path = target
        file.size = await asyncio.to_thread(_get_size, path) if path.is_relative_to(self._directory) else 0
        self._size += file.size
        file.path = path

    def _evict(self) -> None:
        excess_bytes = self._size - self._limit
        excess_entries = len(self._files) - MAX_ENTRIES
        evicted: dict[str, _LocalFile] = {}
        for digest, file in self._files.items():
            if excess_bytes <= 0 and len(evicted) >= excess_entries:
                break
            if file.pins <= 0 and file.path is not None:
                evicted[digest] = file
                excess_bytes -= file.size
        for digest, file in evicted.items():
            self._remove(digest, file)

    def _remove(self, digest: str, file: _LocalFile) -> None:
        assert file.path is not None
        del self._files[digest]
        self._size -= file.size
        if not file.path.is_relative_to(self._directory):
            return
        # A job with minimal isolation may have changed permissions, so deletion can fail partway. Rename first, so that
        # a partly deleted entry is never reused.
        old = file.path.with_name(f".{file.path.name}.{secrets.token_hex(8)}")
        with contextlib.suppress(OSError):
            file.path.rename(old)
            remove_tree(str(old)) if old.is_dir() else old.unlink()


def _get_size(path: Path) -> int:
    if path.is_dir():
        return sum(entry.stat().st_size for entry in path.rglob("*") if entry.is_file())
    return path.stat().st_size
