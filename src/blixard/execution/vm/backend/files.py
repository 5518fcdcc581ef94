"""Send a job's files to its VM, and write the changed ones back to the granted paths.

The guest is untrusted: it can write only under granted paths, symlinks are not followed, and setuid, setgid and sticky
bits are dropped.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
import shutil
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import IO

import msgspec

from blixard.domain.artifact import OUTPUT
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.files.output_limits import make_sparse
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.guest.protocol import (
    MAX_ENTRIES,
    EntryKind,
    EntryWriter,
    FileEntry,
    Malformed,
    encode_attributes,
)
from blixard.execution.vm.backend.host_files import (
    DIRECTORY_FLAGS,
    MODE,
    chmod_directory,
    get_mode,
    lock_directory,
    make_directory,
    open_file,
    remove,
)
from blixard.execution.vm.backend.seen_files import DATABASE_SUFFIX, SeenFiles, Version, read_digest

MAX_SENT_BYTES = 4096 * MIB
"""Limit on the combined size of a job's code, inputs and granted files, which are copied into the VM's memory."""
MAX_RETURNED_BYTES = 4096 * MIB
"""Limit on the files that a guest returns, unless the job's disk is larger."""
READ_BYTES = 1024 * 1024
_NEW_FILE, _NEW_DIRECTORY = 0o644, 0o755
"""The modes of entries for which a job has chosen none."""
_ENTER = stat.S_IRUSR | stat.S_IXUSR
_MAX_NAME_BYTES = 255


class FileTransferError(Exception):
    """Raised if the files cannot be sent."""


class FileSource(msgspec.Struct, frozen=True):
    """A file or directory to send as the stream entry ``name``. With ``link``, a symlink to that is sent."""

    name: str
    path: str
    link: str | None = None


class TransferItem(msgspec.Struct, frozen=True):
    """A stream entry to send, and the file that holds its content."""

    kind: int
    name: str
    mode: int = 0
    size: int = 0
    path: str = ""
    """The file's path, or a symlink's target."""
    changed_ns: int | None = None
    """The file's mtime."""
    is_found: bool = False
    """Whether it was found by walking a directory. If so, it is skipped when it is missing or unreadable."""
    version: Version | None = None


class FileUpload(msgspec.Struct, frozen=True):
    """The entries to send, and their total size."""

    items: tuple[TransferItem, ...] = ()
    size: int = 0

    def stream(self, seen: SeenFiles | None = None) -> Iterator[bytes]:
        """Yield the stream in chunks of about ``READ_BYTES``, and record its content in ``seen``.

        Performs blocking I/O. Raises ``OSError``.
        """
        waiting = bytearray()
        for chunk in self._encode(seen or SeenFiles({})):
            waiting += chunk
            if len(waiting) >= READ_BYTES:
                yield bytes(waiting)
                waiting.clear()
        if waiting:
            yield bytes(waiting)

    def _encode(self, seen: SeenFiles) -> Iterator[bytes]:
        sent = []
        for item in self.items:
            content = seen.record(item.name, _read_content(item))
            try:
                first = next(content, b"")
            except FileNotFoundError, PermissionError:
                if item.is_found:
                    continue
                raise
            yield FileEntry(item.kind, item.name, item.mode, item.size).encode()
            yield first
            yield from content
            sent.append(item)
        # Times come last, since a new entry changes that of its directory. Code starts faster without them.
        for item in sent:
            if item.changed_ns is not None and not item.name.startswith("code/"):
                yield encode_attributes(item.name, item.mode, item.changed_ns)


def collect_files(sources: list[FileSource], hidden: Collection[str] = ()) -> FileUpload:
    """List the files to send. ``hidden`` paths are sent empty.

    Performs blocking I/O. Raises ``FileTransferError`` and ``OSError``.
    """
    items: list[TransferItem] = []
    made: set[str] = set()
    size = 0
    for source in sources:
        for item in (*_iter_missing_parents(source.name, made), *_walk(source, hidden)):
            items.append(item)
            size += item.size
            if len(items) > MAX_ENTRIES or size > MAX_SENT_BYTES:
                raise FileTransferError(
                    f"{source.path} is too large to copy into a virtual machine: the limit is {MAX_ENTRIES} files "
                    f"and {MAX_SENT_BYTES // MIB} MiB in total"
                )
    return FileUpload(tuple(items), size)


def _iter_missing_parents(name: str, made: set[str]) -> Iterator[TransferItem]:
    """Yield the parent directories of an input that the guest does not have yet."""
    parts = name.split("/")[:-1]
    for depth in range(2, len(parts) + 1):
        above = "/".join(parts[:depth])
        if above not in made:
            made.add(above)
            yield TransferItem(EntryKind.DIRECTORY, above, 0o755)


def _walk(source: FileSource, hidden: Collection[str] = ()) -> Iterator[TransferItem]:
    if source.link is not None:
        size = len(os.fsencode(source.link))
        yield TransferItem(EntryKind.LINK, source.name, MODE, size, source.link, os.lstat(source.path).st_mtime_ns)
        return
    found = os.stat(source.path)
    version = Version.from_stat(found)
    if not stat.S_ISDIR(found.st_mode):
        if not stat.S_ISREG(found.st_mode):
            raise FileTransferError(
                f"{source.path} is not a regular file or directory, so it cannot be copied into a virtual machine"
            )
        size = 0 if source.path in hidden else found.st_size
        yield TransferItem(
            EntryKind.FILE, source.name, found.st_mode & MODE, size, source.path, found.st_mtime_ns, version=version
        )
        return
    if "/" in source.name:  # the guest already has the top-level directories
        yield TransferItem(
            EntryKind.DIRECTORY, source.name, found.st_mode & MODE, changed_ns=found.st_mtime_ns, version=version
        )
    waiting = [(source.path, source.name)]
    while waiting:
        directory, name = waiting.pop()
        if directory in hidden:
            continue
        for entry in _list_directory(directory, is_found=directory != source.path):
            item = _stat_entry(entry, f"{name}/{entry.name}")
            if item is not None:
                is_hidden_file = item.kind == EntryKind.FILE and entry.path in hidden
                yield msgspec.structs.replace(item, size=0) if is_hidden_file else item
                if item.kind == EntryKind.DIRECTORY:
                    waiting.append((entry.path, item.name))


def _list_directory(directory: str, *, is_found: bool) -> list[os.DirEntry[str]]:
    """Return a directory's entries. With ``is_found``, a missing or unreadable directory counts as empty."""
    try:
        with os.scandir(directory) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except FileNotFoundError, PermissionError:
        if is_found:
            return []
        raise


def _stat_entry(entry: os.DirEntry[str], name: str) -> TransferItem | None:
    """Return the item for a file, directory or symlink, or None if it is a special file or has been deleted."""
    with contextlib.suppress(FileNotFoundError):
        found = entry.stat(follow_symlinks=False)
        mode, version = found.st_mode & MODE, Version.from_stat(found)
        if stat.S_ISDIR(found.st_mode):
            return TransferItem(EntryKind.DIRECTORY, name, mode, changed_ns=found.st_mtime_ns, version=version)
        if stat.S_ISLNK(found.st_mode):
            target = os.readlink(entry.path)
            size = len(os.fsencode(target))
            return TransferItem(EntryKind.LINK, name, mode, size, target, found.st_mtime_ns, version=version)
        if stat.S_ISREG(found.st_mode):
            return TransferItem(
                EntryKind.FILE, name, mode, found.st_size, entry.path, found.st_mtime_ns, is_found=True, version=version
            )
    return None


def _read_content(item: TransferItem) -> Iterator[bytes]:
    """Yield exactly the announced number of bytes, even if the file has changed since."""
    left = item.size
    if item.kind == EntryKind.LINK:
        yield os.fsencode(item.path)
        return
    if not left:
        return
    with open(item.path, "rb", buffering=0) as file:
        while left:
            data = file.read(min(READ_BYTES, left)) or bytes(min(READ_BYTES, left))
            left -= len(data)
            yield data


class ChangedFileWriter(EntryWriter):
    """Writes back the files that a job changed. ``roots`` maps stream names to host paths.

    The job worked on copies of the files in ``sent``. Where the host has another version by now, that is kept, the
    job's is saved under a new name, and both are listed in ``conflicts``. A file is collected in ``scratch`` first, so
    that the host's is compared and replaced in one step, and only by a complete one.
    """

    def __init__(
        self,
        roots: Mapping[str, str],
        sent: Iterable[TransferItem] = (),
        hidden: Collection[str] = (),
        disk: int = 0,
        scratch: str | None = None,
    ) -> None:
        super().__init__(max(disk, MAX_RETURNED_BYTES))
        self.seen = SeenFiles(
            {item.name: item.version for item in sent if item.version and _split_key(item.name)[0] in roots}
        )
        self.conflicts: dict[str, str | None] = {}
        """Maps each host path that was kept to the job's version of it, or to None if that has no content."""
        self._roots = roots
        self._hidden = hidden
        self._scratch = scratch
        self._mark = f".conflict-{secrets.token_hex(4)}"
        self._pending: tuple[FileEntry, IO[bytes]] | None = None
        self._renamed: dict[str, str] = {}
        self._written: set[str] = set()
        self._unlocked: dict[str, int] = {}
        """The host's permissions of the directories that were made writable."""
        self._closed: dict[str, int] = {}
        """The permissions of directories that deny their owner access, and so are set last."""
        self._locks = True

    def finish(self) -> None:
        """Complete the write-back after the last chunk. Raises ``OSError``."""
        if not self._reader.is_between_entries:
            raise OSError("the virtual machine sent only a part of them")
        for key in sorted(self._closed, reverse=True):
            with self._open_parent(key) as (parent, name):
                chmod_directory(parent, name, self._closed[key])

    def close(self) -> None:
        super().close()
        if self._pending is not None:
            self._pending[1].close()
            self._pending = None

    def _begin(self, entry: FileEntry) -> None:
        name, below = _split_key(entry.path)
        if name not in self._roots:
            raise Malformed(f"the guest tried to write {entry.path!r}, which was not granted")
        root, path = self._roots[name], self._get_path(entry.path)
        hidden = [each for each in self._hidden if is_subpath(each, root)]
        if entry.kind == EntryKind.ATTRIBUTES:
            if not any(is_subpath(path, each) for each in hidden):
                self._set_attributes(entry)
            return
        for each in hidden:
            if is_subpath(path, each) or (is_subpath(each, path) and entry.kind != EntryKind.DIRECTORY):
                raise Malformed(f"the job may not modify {each}, which contains Blixard's own data")
        self._left = entry.size if entry.kind in {EntryKind.FILE, EntryKind.LINK} else 0
        if name == OUTPUT and below and entry.kind == EntryKind.FILE:  # Nobody else writes there.
            with self._open_parent(entry.path, creates=True) as (parent, last):
                self._file = open_file(parent, last, entry.mode, root)
            self._close_if_complete()
            return
        self._pending = entry, tempfile.SpooledTemporaryFile(READ_BYTES, dir=self._scratch)  # noqa: SIM115 -- see close
        self._write_content(b"")

    def _write_content(self, data: bytes | memoryview) -> None:
        if self._pending is None:
            super()._write_content(data)
            return
        entry, content = self._pending
        content.write(data)
        if self._left:
            return
        is_removal = entry.kind == EntryKind.REMOVED
        with (
            contextlib.closing(self),
            contextlib.suppress(*(FileNotFoundError,) if is_removal else ()),
            self._open_parent(entry.path, creates=not is_removal) as (parent, name),
        ):
            self._locks = self._locks and lock_directory(parent)
            self._apply(entry, content, parent, name)

    def _apply(self, entry: FileEntry, content: IO[bytes], parent: int, name: str) -> None:
        key, existing = entry.path, get_mode(parent, name)
        if entry.kind == EntryKind.DIRECTORY and stat.S_ISDIR(existing):
            self._unlocked.setdefault(key, existing & MODE)
            make_directory(parent, name, entry.mode, self._get_root(key))
        elif entry.kind == EntryKind.REMOVED:
            if existing and (self.seen.is_unseen(key, parent, name) or not remove(parent, name)):
                self.conflicts[self._get_path(key)] = None
        elif not self.seen.is_unseen(key, parent, name) and (not stat.S_ISDIR(existing) or remove(parent, name)):
            self._create(entry, content, parent, name)
        elif not self._is_redundant(entry, content, parent, name):
            with self._open_conflict_directory(key, parent) as (directory, path):
                self._create(entry, content, directory, self._rename(key, path))

    def _is_redundant(self, entry: FileEntry, content: IO[bytes], parent: int, name: str) -> bool:
        """Return whether the job's version equals the host's, or the one that the job received."""
        mode = (stat.S_IFLNK if entry.kind == EntryKind.LINK else stat.S_IFREG) | entry.mode
        content.seek(0)
        digest = hashlib.file_digest(content, "sha256").digest()  # type: ignore[call-overload]  # It has readinto.
        is_same = get_mode(parent, name) == mode and read_digest(parent, name) == digest
        return entry.kind != EntryKind.DIRECTORY and (is_same or self.seen.is_unchanged(entry.path, mode, digest))

    def _create(self, entry: FileEntry, content: IO[bytes], parent: int, name: str) -> None:
        key, root = entry.path, self._get_root(entry.path)
        self._written.add(key)
        content.seek(0)
        if entry.kind == EntryKind.DIRECTORY:
            make_directory(parent, name, entry.mode, root)
        elif entry.kind == EntryKind.LINK:
            remove(parent, name)
            os.symlink(content.read(), os.fsencode(name), dir_fd=parent)
        else:
            # The job had a separate copy, so the file's other names keep their content.
            if _split_key(key)[1] and get_mode(parent, name) and os.lstat(name, dir_fd=parent).st_nlink > 1:
                remove(parent, name)
            needs_mode = entry.mode & MODE != self.seen.get_permissions(key, _NEW_FILE) | stat.S_IRUSR
            with open(open_file(parent, name, entry.mode, root, needs_mode=needs_mode), "wb") as file:
                shutil.copyfileobj(content, file, READ_BYTES)
                if entry.kind == EntryKind.HOLLOW:
                    make_sparse(file.fileno(), entry.size)

    def _set_attributes(self, entry: FileEntry) -> None:
        """Set the mtime of what the job wrote, and a directory's mode."""
        with contextlib.suppress(FileNotFoundError), self._open_parent(entry.path) as (parent, name):
            existing = get_mode(parent, name)
            if stat.S_ISDIR(existing) and (entry.path in self._written or entry.path not in self._renamed):
                self._set_directory_mode(entry, existing & MODE, parent, name)
            elif entry.path not in self._written:
                return
            with contextlib.suppress(PermissionError):  # It belongs to another user.
                os.utime(name, ns=(entry.size, entry.size), dir_fd=parent, follow_symlinks=False)

    def _set_directory_mode(self, entry: FileEntry, existing: int, parent: int, name: str) -> None:
        """Apply the job's mode, unless only the host has changed it. If both have, the host's stays."""
        key, mode = entry.path, entry.mode & MODE
        sent, host = self.seen.get_permissions(key, _NEW_DIRECTORY), self._unlocked.get(key, existing)
        is_changed = mode != sent | _ENTER  # The guest has added these bits.
        if key not in self._written and not (is_changed and host in (sent, mode)):
            if is_changed:
                self.conflicts[self._get_path(key)] = None
            mode = host
        with contextlib.suppress(*() if is_changed else (PermissionError,)):
            chmod_directory(parent, name, mode | _ENTER)
        if mode & _ENTER != _ENTER:
            self._closed[key] = mode

    def _get_root(self, key: str) -> str:
        return self._roots[_split_key(key)[0]]

    def _get_path(self, key: str) -> str:
        below = _split_key(key)[1]
        return os.path.join(self._get_root(key), below) if below else self._get_root(key)

    def _rename(self, key: str, directory: str) -> str:
        """Record a conflict, and return the name of the job's version. A database's files still belong together."""
        path = self._get_path(key)
        name = os.path.basename(path)
        stem = DATABASE_SUFFIX.sub("", name)
        renamed = stem + self._mark + name.removeprefix(stem)
        if len(os.fsencode(renamed)) > _MAX_NAME_BYTES:
            renamed = f"{len(self._renamed)}{self._mark}"
        self._renamed[key], self.conflicts[path] = renamed, os.path.join(directory, renamed)
        return renamed

    @contextlib.contextmanager
    def _open_conflict_directory(self, key: str, parent: int) -> Iterator[tuple[int, str]]:
        """Yield the directory for the job's version, and its name. Nothing is created beside a granted file."""
        if _split_key(key)[1] or OUTPUT not in self._roots:
            yield parent, os.path.dirname(self._get_path(key))
            return
        os.makedirs(self._roots[OUTPUT], stat.S_IRWXU, exist_ok=True)
        directory = os.open(self._roots[OUTPUT], DIRECTORY_FLAGS)
        try:
            yield directory, OUTPUT
        finally:
            os.close(directory)

    @contextlib.contextmanager
    def _open_parent(self, key: str, *, creates: bool = False) -> Iterator[tuple[int, str]]:
        """Yield the directory that has the job's version of an entry, and its name there. No symlink is followed.

        With ``creates``, directories that the host has deleted or replaced are created again.
        """
        root, (name, below) = self._get_root(key), _split_key(key)
        *above, last = below.split("/")
        current, step = os.open(root if below else os.path.dirname(root), DIRECTORY_FLAGS), f"binds/{name}"
        try:
            for part in above:
                step += f"/{part}"
                child = self._renamed.get(step, part)
                if not stat.S_ISDIR(existing := get_mode(current, child)):
                    if not creates:
                        raise FileNotFoundError(step)
                    child = self._rename(step, os.path.dirname(self._get_path(step))) if existing else child
                    self._written.add(step)
                    make_directory(current, child, self.seen.get_permissions(step, _NEW_DIRECTORY), root)
                outer, current = current, os.open(child, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=current)
                os.close(outer)
            yield current, self._renamed.get(key, last or os.path.basename(root))
        finally:
            os.close(current)


def _split_key(key: str) -> tuple[str, str]:
    """Split a stream name into that of its grant and the path below it. Both are empty for other files."""
    first, _, rest = key.partition("/")
    name, _, below = rest.partition("/")
    return (name, below) if first == "binds" else ("", "")
