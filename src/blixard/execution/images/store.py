"""The directory of built images, which the processes of one host share. All functions block."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import msgspec

from blixard.domain.image import Image
from blixard.errors import Conflict
from blixard.execution.backends.files.workspace import remove_tree
from blixard.system.filesystem import sync_file_system, sync_path, write_private
from blixard.system.locks import FileLock

if sys.platform != "win32":  # Clients import this module, but take no locks.
    import fcntl

FILES, ROOT = "files", "root"
"""The parts of an image's directory that sandboxes see: its Python packages, and its base."""
UV = "uv"
"""The directory of a namespace that holds uv's cache."""
LAYERS = "layers"
"""The OCI layout of a namespace that holds the blobs of its bases, including incomplete ones."""
_RECORD, _LOCK = "image.json", "lock"
_BUILD_LOCK = "build.lock"
_MIN_FILE_BYTES = 4096
"""The size that every file counts for at least, so that a size limit also limits the number of files."""


class BuiltImage(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a built image."""

    namespace: str
    key: str
    image: Image
    python: str = ""
    """The version of its Python, or an empty string if it has none."""
    executable: str = ""
    site_packages: str = ""
    extension_suffix: str = ""
    base: str | None = None
    """The base's reference, with its digest."""
    environment: dict[str, str] = {}
    packages: dict[str, str] = {}
    """The installed versions, by normalized name."""
    unmet_dependencies: tuple[str, ...] = ()
    in_vm: bool = False
    """Whether its files are disks for virtual machines."""
    size: int = 0
    used_at: int = 0
    """When a job last used it, in microseconds since the epoch. Set only by ``ImageDirectory.list``."""


class CachedBlob(msgspec.Struct, frozen=True):
    """A downloaded layer, manifest or configuration."""

    namespace: str
    path: Path
    size: int
    used_at: int


class ImageDirectory:
    """Images in ``<namespace>/<key>/``. Jobs hold a shared lock on their image, and builds a lock on the namespace."""

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()  # sandboxes do not mount paths with symlinks

    def get_path(self, namespace: str, key: str) -> Path:
        return self.path / namespace / key

    def open(self, namespace: str, key: str) -> tuple[BuiltImage, int] | None:
        """Return an image and a file descriptor that prevents its removal, or None if it is not built."""
        directory = self.get_path(namespace, key)
        try:
            lock = os.open(directory / _LOCK, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        with contextlib.suppress(OSError, msgspec.DecodeError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            # Check that the file was not removed before locking.
            if os.path.samestat(os.fstat(lock), (directory / _LOCK).stat()):
                mark_used(lock)
                return _read_record(directory), lock
        os.close(lock)
        return None

    def lock_builds(self, namespace: str) -> FileLock | None:
        """Return the lock for a namespace's builds and uv cache, or None if another build holds it."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            return FileLock.acquire(self.path / namespace / _BUILD_LOCK, tries=1)
        except Conflict:
            return None

    def create_staging_directory(self, namespace: str) -> Path:
        """Return an empty directory for a build, replacing that of a killed one. Requires the build lock."""
        staging = self.path / namespace / "staging"
        remove_tree(str(staging))
        staging.mkdir(mode=0o700)
        return staging

    def publish(self, staging: Path, built: BuiltImage) -> None:
        """Atomically turn a build's directory into an image, unless an equal one is in use. Requires the build lock."""
        target = self.get_path(built.namespace, built.key)
        if target.exists() and not self._remove(target):
            return
        finished = staging / "finished"
        finished.mkdir(mode=0o700)
        for name in (FILES,) if built.base is None else (FILES, ROOT):
            (staging / name).rename(finished / name)
        (finished / _LOCK).touch()
        write_private(finished / _RECORD, msgspec.json.encode(built))
        rename_durably(finished, target)

    def update(self, built: BuiltImage) -> None:
        """Replace the record of an image. Requires the build lock."""
        write_private(self.get_path(built.namespace, built.key) / _RECORD, msgspec.json.encode(built))

    def list(self) -> list[BuiltImage]:
        """Return the images of all namespaces, least recently used first."""
        found = []
        for lock in self.path.glob(f"*/[0-9a-f]*/{_LOCK}"):
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
                used_at = lock.stat().st_mtime_ns // 1000
                found.append(msgspec.structs.replace(_read_record(lock.parent), used_at=used_at))
        return sorted(found, key=lambda built: built.used_at)

    def prune(self, limit: int = 0) -> tuple[BuiltImage, ...]:
        """Remove unused images and layers, oldest first, and then uv's caches, until at most ``limit`` bytes remain."""
        for leftover in self.path.glob("*/removed-" + "[0-9a-f]" * 16):
            with contextlib.suppress(OSError):  # Another process is removing the image.
                remove_tree(str(leftover))
        images, removed = self.list(), []
        # Files shared between an image and a cache count only toward the image.
        caches = self._measure_caches()
        entries: list[BuiltImage | CachedBlob] = [*images, *self.list_blobs()]
        total = sum(entry.size for entry in entries) + sum(caches.values())
        for entry in sorted(entries, key=lambda entry: entry.used_at):
            if total > limit and self._evict(entry):
                total -= entry.size
                if isinstance(entry, BuiltImage):
                    removed.append(entry)
        total = sum(built.size for built in self.list()) + sum(blob.size for blob in self.list_blobs())
        for namespace, cache_size in (self._measure_caches() if removed else caches).items():
            total += cache_size
            if (lock := self.lock_builds(namespace.name)) is not None:
                try:
                    remove_tree(str(namespace / "staging"))
                    if total > limit:
                        total -= cache_size
                        remove_tree(str(namespace / UV))
                finally:
                    lock.release()
        return tuple(removed)

    def list_blobs(self) -> Iterator[CachedBlob]:
        for namespace in self.path.glob("*/"):
            for path in namespace.glob(f"{LAYERS}/blobs/sha256/*"):
                with contextlib.suppress(FileNotFoundError):
                    found = path.stat()
                    yield CachedBlob(
                        namespace.name, path, max(found.st_size, _MIN_FILE_BYTES), found.st_mtime_ns // 1000
                    )

    def _evict(self, entry: BuiltImage | CachedBlob) -> bool:
        """Remove an image or blob, unless a job or build may be using it."""
        if isinstance(entry, BuiltImage):
            return self._remove(self.get_path(entry.namespace, entry.key))
        if (lock := self.lock_builds(entry.namespace)) is None:
            return False
        try:
            entry.path.unlink(missing_ok=True)
        finally:
            lock.release()
        return True

    def _measure_caches(self) -> dict[Path, int]:
        # A directory that no build has used may hold a user's own images.
        namespaces = (lock.parent for lock in self.path.glob(f"*/{_BUILD_LOCK}"))
        return {namespace: measure_tree(namespace / UV, shared=False) for namespace in namespaces}

    def _remove(self, directory: Path) -> bool:
        """Remove an image unless a job uses it. It is renamed first, so that no job finds a part of it."""
        removed = directory.with_name(f"removed-{os.urandom(8).hex()}")
        try:
            with (directory / _LOCK).open("ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                directory.rename(removed)
        except BlockingIOError, FileNotFoundError:
            return False
        with contextlib.suppress(OSError):  # The next prune will retry.
            remove_tree(str(removed))
        return True


def mark_used(lock: int) -> None:
    """Record that an open image is in use now. The kernel's own timestamps are too coarse to order images."""
    with contextlib.suppress(OSError):  # The timestamp is best effort.
        os.utime(lock, ns=(time.time_ns(),) * 2)


def _read_record(directory: Path) -> BuiltImage:
    return msgspec.json.decode((directory / _RECORD).read_bytes(), type=BuiltImage)


def rename_durably(source: Path, target: Path) -> None:
    """Rename a tree after its files have reached the disk."""
    sync_file_system(source)
    source.rename(target)
    sync_path(target.parent)


def sanitize_tree(directory: Path) -> None:
    """Remove the set-ID bits and special files that a build left, and let the owner read everything.

    Call this after the last step, when no process can modify the tree.
    """
    waiting = [str(directory)]  # Strings are faster than Path objects.
    while waiting:
        path = waiting.pop()
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode) or stat.S_ISREG(mode):
            wanted = mode & 0o777 | (stat.S_IRWXU if stat.S_ISDIR(mode) else stat.S_IRUSR)
            if wanted != stat.S_IMODE(mode):
                Path(path).chmod(wanted)
            if stat.S_ISDIR(mode):
                waiting += [entry.path for entry in os.scandir(path)]
        elif not stat.S_ISLNK(mode):  # A FIFO or socket would let jobs that share the image communicate.
            Path(path).unlink()


def measure_tree(*directories: Path, shared: bool = True, max_links: int | None = None) -> int:
    """Return the size of trees in bytes, without following symlinks.

    A file counts for each of its hard links, up to ``max_links``. Without ``shared``, it counts once, and only if all
    of them are in the trees.
    """
    size, waiting = 0, list(map(str, directories))
    links: Counter[int] = Counter()
    while waiting:
        # dpkg initially creates directories with no permissions.
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError),
            os.scandir(waiting.pop()) as entries,
        ):
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # a build is changing the tree
                    found = entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
                    elif found.st_nlink > 1:
                        links[found.st_ino] += 1
                        seen = links[found.st_ino]
                        if (not shared and seen != found.st_nlink) or (max_links and seen > max_links):
                            continue
                    size += max(found.st_blocks * 512, _MIN_FILE_BYTES)
    return size
