"""Templates on disk, written atomically and verified before use.

A template consists of ``memory`` (sparse), ``state`` and ``manifest.json``. They are written to a hidden sibling
directory, which is then renamed; the writer holds a lock file next to it. A crash leaves at most such a directory,
which the next writer removes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import threading
import uuid
from pathlib import Path
from typing import NamedTuple, NoReturn

import msgspec

from blixard.errors import StoreFull, StoreUnavailable, is_disk_full
from blixard.execution.backends.findings import ProbeCache, file_stamp
from blixard.execution.vm.hypervisor.guest_memory import (
    Descriptors,
    copy_and_hash,
    copy_data,
    create_memory,
    seal_memory,
)
from blixard.execution.vm.hypervisor.trimming import MemoryTrimmer
from blixard.execution.vm.image.manifest import sync
from blixard.system.locks import FileLock, is_free

FORMAT = 2
MEMORY, STATE, MANIFEST = "memory", "state", "manifest.json"
MAX_OPEN_TEMPLATES = 8
"""Size of the in-memory LRU cache. A template of the default image takes about 120 MB."""
MAX_SAVED_TEMPLATES = 16
"""Limit on disk (2 GB with the default image). Obsolete templates would pile up, and recreating one takes seconds."""
MAX_STATE_BYTES = 64 * 1024 * 1024
"""The device state is typically 0.4 MB."""
MAX_MANIFEST_BYTES = 1024 * 1024
_HIDDEN, _LOCK = ".new-", ".lock"


_KEY = re.compile(r"[0-9a-f]{32}")


class CorruptTemplate(Exception):
    """A file is missing or does not match the manifest."""


class SavedManifest(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    memory_mb: int
    memory_sha256: str
    """The checksum computed by ``copy_and_hash``."""
    state_sha256: str
    host: str = ""
    """For a suspended VM, what a host must have in common with the one that saved it."""


class AttachedTemplate(NamedTuple):
    """What a clone needs of its template. The caller must close ``memory``."""

    memory: int
    state: bytes
    trimmer: MemoryTrimmer


class OpenTemplate:
    """A template loaded into sealed memory, so that it cannot change after it has been verified."""

    def __init__(self, memory: int, state: bytes) -> None:
        """Take ownership of the ``memory`` file descriptor."""
        self._memory = memory
        self._state = state
        self._trimmer = MemoryTrimmer(memory)

    def attach(self) -> AttachedTemplate:
        return AttachedTemplate(os.dup(self._memory), self._state, self._trimmer)

    def close(self) -> None:
        if self._memory >= 0:
            os.close(self._memory)
        self._memory = -1


class OpenTemplates:
    """A thread-safe LRU cache of templates, so that a process does not read and verify them repeatedly."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._opened: dict[Path, OpenTemplate] = {}

    def attach(self, directory: Path) -> AttachedTemplate | None:
        """Return a cached template with a new file descriptor for its memory, or None on a cache miss."""
        with self._lock:
            opened = self._opened.pop(directory, None)
            if opened is None:
                return None
            self._opened[directory] = opened
            return opened.attach()

    def put(self, directory: Path, opened: OpenTemplate) -> AttachedTemplate:
        """Take ownership of a template, replacing any cached one, and return the same as ``attach``."""
        with self._lock:
            if (old := self._opened.pop(directory, None)) is not None:
                old.close()
            self._opened[directory] = opened
            while len(self._opened) > MAX_OPEN_TEMPLATES:
                self._opened.pop(next(iter(self._opened))).close()
            return opened.attach()

    def close(self) -> None:
        with self._lock:
            for opened in self._opened.values():
                opened.close()
            self._opened.clear()


def open_template(directory: Path, memory_mb: int, findings: ProbeCache) -> OpenTemplate:
    """Load and verify a template. The memory's checksum is cached across processes until its file changes.

    Raises ``FileNotFoundError`` if the template does not exist, or ``CorruptTemplate``.
    """
    manifest = _read_manifest(directory)
    if manifest.memory_mb != memory_mb:
        raise CorruptTemplate(f"the template has {manifest.memory_mb} MiB of memory, not {memory_mb}")
    with Descriptors() as owned:
        try:
            memory = owned.own(_load_memory(directory / MEMORY, manifest, findings))
            state = _load_state(directory / STATE, manifest)
        except OSError as error:
            raise CorruptTemplate(str(error)) from error
        owned.pop_all()
    return OpenTemplate(memory, state)


def write_suspended(directory: Path, memory: int, state: bytes, host: str) -> None:
    """Save a VM next to its disks. The manifest is written last. Raises ``OSError``, and then leaves no files."""
    try:
        _write_files(directory, memory, state, host)
    except OSError:
        discard_suspended(directory)
        raise


def is_suspended(directory: Path) -> bool:
    return (directory / MANIFEST).exists()


def read_suspended_host(directory: Path) -> str:
    """Return the description of the host that saved a VM, or an empty string if the manifest is missing or corrupt."""
    try:
        return _read_manifest(directory).host
    except FileNotFoundError, CorruptTemplate:
        return ""


def load_suspended(directory: Path, memory: int, host: str) -> bytes:
    """Copy a suspended VM's memory into a memfd, and return its device state. Raises ``CorruptTemplate``."""
    try:
        manifest = _read_manifest(directory)
        if manifest.host != host:
            raise CorruptTemplate(f"it was saved with {manifest.host}, and this worker has {host}")
        with (directory / MEMORY).open("rb") as file:
            if copy_and_hash(file.fileno(), memory) != manifest.memory_sha256:
                raise CorruptTemplate("the memory file does not match the checksum")
        return _load_state(directory / STATE, manifest)
    except FileNotFoundError as error:
        raise CorruptTemplate(str(error)) from error


def discard_suspended(directory: Path) -> None:
    """Durably delete the saved memory in a directory, if there is any."""
    for name in (MANIFEST, MEMORY, STATE):
        (directory / name).unlink(missing_ok=True)
    sync(directory)


def _read_manifest(directory: Path) -> SavedManifest:
    with (directory / MANIFEST).open("rb") as file:
        text = file.read(MAX_MANIFEST_BYTES)
    try:
        manifest = msgspec.json.decode(text, type=SavedManifest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptTemplate(f"the manifest cannot be read: {error}") from error
    if manifest.format != FORMAT:
        raise CorruptTemplate(f"the manifest has format {manifest.format}, not {FORMAT}")
    return manifest


def _load_memory(path: Path, manifest: SavedManifest, findings: ProbeCache) -> int:
    size = manifest.memory_mb << 20
    with Descriptors() as owned:
        source = owned.own(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        if os.fstat(source).st_size != size:
            raise CorruptTemplate(f"the memory file is {os.fstat(source).st_size} bytes, not {size}")
        with Descriptors() as made:
            memory = made.own(create_memory(MEMORY, size))
            stamp = file_stamp(source)
            if findings.get(str(path), stamp) == manifest.memory_sha256:
                copy_data(source, memory)
            elif copy_and_hash(source, memory) == manifest.memory_sha256:
                findings.put(str(path), stamp, manifest.memory_sha256)
            else:
                raise CorruptTemplate("the memory file does not match the checksum")
            if file_stamp(source) != stamp:
                raise CorruptTemplate("the memory file changed while being read")
            seal_memory(memory)
            made.pop_all()
    return memory


def _load_state(path: Path, manifest: SavedManifest) -> bytes:
    with path.open("rb") as file:
        data = file.read(MAX_STATE_BYTES + 1)
    if hashlib.sha256(data).hexdigest() != manifest.state_sha256:
        raise CorruptTemplate("the state file does not match the checksum")
    return data


def write_template(directory: Path, memory: int, state: bytes) -> None:
    """Write a template durably, replacing any existing one. ``memory`` is not modified.

    Raises ``StoreFull`` or ``StoreUnavailable``, in which case nothing has changed.
    """
    try:
        directory.parent.mkdir(parents=True, exist_ok=True)
        remove_leftovers(directory.parent)
        _write_atomically(directory, memory, state)
    except OSError as error:
        _raise_store_error(directory, error)


def _write_atomically(directory: Path, memory: int, state: bytes) -> None:
    hidden = directory.with_name(f"{_HIDDEN}{directory.name}-{uuid.uuid4().hex[:8]}")
    lock = FileLock.create(_lock_path(hidden))
    try:
        hidden.mkdir(mode=0o700)
        _write_files(hidden, memory, state)
        _replace_directory(hidden, directory)
    finally:
        shutil.rmtree(hidden, ignore_errors=True)
        lock.release(remove=True)


def _lock_path(hidden: Path) -> Path:
    return hidden.with_name(hidden.name + _LOCK)


def _write_files(directory: Path, memory: int, state: bytes, host: str = "") -> None:
    size = os.fstat(memory).st_size
    with (directory / MEMORY).open("wb") as file:
        os.ftruncate(file.fileno(), size)
        checksum = copy_and_hash(memory, file.fileno())
        os.fsync(file.fileno())
    manifest = SavedManifest(
        memory_mb=size >> 20, memory_sha256=checksum, state_sha256=hashlib.sha256(state).hexdigest(), host=host
    )
    for name, data in ((STATE, state), (MANIFEST, msgspec.json.encode(manifest))):
        with (directory / name).open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
    sync(directory)


def _replace_directory(hidden: Path, directory: Path) -> None:
    if directory.exists():
        old = hidden.with_name(f"{hidden.name}-old")
        directory.rename(old)
        hidden.rename(directory)
        shutil.rmtree(old, ignore_errors=True)
    else:
        hidden.rename(directory)
    sync(directory.parent)


def _raise_store_error(directory: Path, error: OSError) -> NoReturn:
    if is_disk_full(error):
        raise StoreFull(
            f"the disk is full: cannot save the VM template in {directory.parent}",
            hint="free up disk space, or move vm.directory to another disk",
        ) from error
    raise StoreUnavailable(f"cannot save the VM template in {directory.parent}: {error}") from error


def remove_leftovers(templates: Path) -> int:
    """Remove incomplete templates left by dead processes, and return their number."""
    hidden = [path for path in templates.glob(f"{_HIDDEN}*") if not path.name.endswith(_LOCK)]
    leftovers = [path for path in hidden if is_free(_lock_path(path))]
    for path in leftovers:
        shutil.rmtree(path, ignore_errors=True)
    for lock in templates.glob(f"{_HIDDEN}*{_LOCK}"):
        if is_free(lock):
            lock.unlink(missing_ok=True)
    return len(leftovers)


def mark_used(directory: Path) -> None:
    """Mark a template as recently used, for ``prune_templates``. Write errors are ignored."""
    with contextlib.suppress(OSError):
        os.utime(directory / MANIFEST)


def prune_templates(templates: Path, limit: int = MAX_SAVED_TEMPLATES) -> int:
    """Remove all but the ``limit`` recently used templates, and return how many were removed."""
    used = []
    for path in templates.iterdir():
        with contextlib.suppress(OSError):  # Another process is removing the template.
            if _KEY.fullmatch(path.name):
                used.append(((path / MANIFEST).stat().st_mtime_ns, path))
    oldest = [path for _, path in sorted(used)[: max(0, len(used) - limit)]]
    for path in oldest:
        shutil.rmtree(path, ignore_errors=True)
    return len(oldest)
