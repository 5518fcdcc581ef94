"""Send a job's files to its VM, and write the changed ones back to the granted paths.

The guest is untrusted: it can write only under granted paths, symlinks are not followed, and setuid, setgid and sticky
bits are dropped.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.files.output_limits import make_sparse
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.vm.guest.protocol import (
    MAX_ENTRIES,
    EntryKind,
    EntryWriter,
    FileEntry,
    Malformed,
    encode_attributes,
)

MAX_SENT_BYTES = 4096 * MIB
"""Limit on the combined size of a job's code, inputs and granted files, which are copied into the VM's memory."""
MAX_RETURNED_BYTES = 4096 * MIB
"""Limit on the files that a guest returns, unless the job's disk is larger."""
READ_BYTES = 1024 * 1024
MAX_REPORTED_CONFLICTS = 10
"""Maximum number of conflicting files listed in the job's report."""
_DATABASES = b"SQLite format 3\0", b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83"
"""The magic bytes of a SQLite database and of its write-ahead log."""
_DATABASE_SUFFIX = re.compile("-(wal|shm|journal)$")
_MODE = 0o777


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


class FileUpload(msgspec.Struct, frozen=True):
    """The entries to send, and their total size."""

    items: tuple[TransferItem, ...] = ()
    size: int = 0

    def stream(self) -> Iterator[bytes]:
        """Yield the stream in chunks of about ``READ_BYTES``. Performs blocking I/O. Raises ``OSError``."""
        waiting = bytearray()
        for chunk in self._encode():
            waiting += chunk
            if len(waiting) >= READ_BYTES:
                yield bytes(waiting)
                waiting.clear()
        if waiting:
            yield bytes(waiting)

    def _encode(self) -> Iterator[bytes]:
        sent = []
        for item in self.items:
            content = _read_content(item)
            try:
                first = next(content, b"")
            except (FileNotFoundError, PermissionError):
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
        yield TransferItem(EntryKind.LINK, source.name, _MODE, size, source.link, os.lstat(source.path).st_mtime_ns)
        return
    found = os.stat(source.path)
    if not stat.S_ISDIR(found.st_mode):
        if not stat.S_ISREG(found.st_mode):
            raise FileTransferError(
                f"{source.path} is not a regular file or directory, so it cannot be copied into a virtual machine"
            )
        size = 0 if source.path in hidden else found.st_size
        yield TransferItem(EntryKind.FILE, source.name, found.st_mode & _MODE, size, source.path, found.st_mtime_ns)
        return
    if "/" in source.name:  # the guest already has the top-level directories
        yield TransferItem(EntryKind.DIRECTORY, source.name, found.st_mode & _MODE, changed_ns=found.st_mtime_ns)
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
    except (FileNotFoundError, PermissionError):
        if is_found:
            return []
        raise


def _stat_entry(entry: os.DirEntry[str], name: str) -> TransferItem | None:
    """Return the item for a file, directory or symlink, or None if it is a special file or has been deleted."""
    with contextlib.suppress(FileNotFoundError):
        found = entry.stat(follow_symlinks=False)
        mode = found.st_mode & _MODE
        if stat.S_ISDIR(found.st_mode):
            return TransferItem(EntryKind.DIRECTORY, name, mode, changed_ns=found.st_mtime_ns)
        if stat.S_ISLNK(found.st_mode):
            target = os.readlink(entry.path)
            return TransferItem(EntryKind.LINK, name, mode, len(os.fsencode(target)), target, found.st_mtime_ns)
        if stat.S_ISREG(found.st_mode):
            return TransferItem(EntryKind.FILE, name, mode, found.st_size, entry.path, found.st_mtime_ns, is_found=True)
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

    The job worked on copies of the files in ``sent``. If another program has modified a file in the meantime, the job's
    version overwrites it and the path is listed in ``replaced``. A modified SQLite database is kept instead, because
    rows would be lost, and is listed in ``refused``.
    """

    def __init__(
        self, roots: Mapping[str, str], sent: Iterable[TransferItem] = (), hidden: Collection[str] = (), disk: int = 0
    ) -> None:
        super().__init__(max(disk, MAX_RETURNED_BYTES))
        self.replaced: list[str] = []
        self.refused: list[str] = []
        self._conflicts: dict[str, bool] = {}
        """Maps each checked path to whether it is a database that another program has modified."""
        self._roots = roots
        self._hidden = hidden
        self._sent = {item.path: item.changed_ns for item in sent if item.kind == EntryKind.FILE}
        self._link: tuple[int, str] | None = None
        self._target = bytearray()

    def _begin(self, entry: FileEntry) -> None:
        first, _, rest = entry.path.partition("/")
        name, _, below = rest.partition("/")
        root = self._roots.get(name)
        if first != "binds" or root is None:
            raise Malformed(f"the guest tried to write {entry.path!r}, which was not granted")
        path = os.path.join(root, below) if below else root
        if entry.kind == EntryKind.ATTRIBUTES:
            if not self._is_protected(root, path):
                _set_attributes(root, below, entry)
            return
        self._check_hidden(entry, root, path)
        parent, last = _open_parent(root, below)
        try:
            self._left = entry.size
            is_file = entry.kind in {EntryKind.FILE, EntryKind.REMOVED}
            if not is_file or self._may_replace(path):
                self._apply(entry, parent, last, root)
            elif entry.kind == EntryKind.FILE:
                self._file = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
                self._close_if_complete()
        finally:
            if self._link is None:
                os.close(parent)

    def _is_protected(self, root: str, path: str) -> bool:
        """Return whether a path is hidden, or belongs to a database whose copy was refused."""
        is_hidden = any(is_subpath(hidden, root) and is_subpath(path, hidden) for hidden in self._hidden)
        return is_hidden or self._conflicts.get(_DATABASE_SUFFIX.sub("", path), False)

    def _check_hidden(self, entry: FileEntry, root: str, path: str) -> None:
        """Reject a change to a hidden path in the granted ``root``, or the replacement of one of its ancestors."""
        for hidden in self._hidden:
            replaces_parent = is_subpath(hidden, path) and entry.kind != EntryKind.DIRECTORY
            if is_subpath(hidden, root) and (is_subpath(path, hidden) or replaces_parent):
                raise Malformed(f"the job may not modify {hidden}, which contains Blixard's own data")

    def _may_replace(self, path: str) -> bool:
        """Return whether the job's version may overwrite a file, and record any conflict."""
        database = _DATABASE_SUFFIX.sub("", path)
        if database not in self._conflicts:  # decide once, before any of the database's files is written
            files = database, f"{database}-wal"
            self._conflicts[database] = any(self._has_changed(file) and _is_database(file) for file in files)
        is_refused = self._conflicts[database]
        conflicts, name = (self.refused, database) if is_refused else (self.replaced, path)
        if (
            (is_refused or self._has_changed(path))
            and name not in conflicts
            and len(conflicts) < MAX_REPORTED_CONFLICTS
        ):
            conflicts.append(name)
        return not is_refused

    def _has_changed(self, path: str) -> bool:
        try:
            found = os.lstat(path)
        except FileNotFoundError:
            return False
        return stat.S_ISREG(found.st_mode) and found.st_mtime_ns != self._sent.get(path)

    def _apply(self, entry: FileEntry, parent: int, name: str, root: str) -> None:
        match entry.kind:
            case EntryKind.DIRECTORY:
                _make_directory(parent, name, entry.mode, root)
            case EntryKind.FILE:
                self._file = _open_file(parent, name, entry.mode, root)
                self._close_if_complete()
            case EntryKind.LINK:
                self._link = (parent, name)
                self._target.clear()
            case EntryKind.REMOVED:
                _remove(parent, name)
            case EntryKind.HOLLOW:
                self._file = _open_file(parent, name, entry.mode, root)
                make_sparse(self._file, entry.size)
                self.close()

    def _write_content(self, data: bytes | memoryview) -> None:
        if self._link is not None:
            self._target += data
            if not self._left:
                self._make_link(*self._link)
            return
        super()._write_content(data)

    def _make_link(self, parent: int, name: str) -> None:
        self._link = None
        try:
            _remove(parent, name)
            os.symlink(bytes(self._target), os.fsencode(name), dir_fd=parent)
        finally:
            os.close(parent)


def _is_database(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(len(_DATABASES[0])).startswith(_DATABASES)
    return False


def _open_parent(root: str, below: str) -> tuple[int, str]:
    """Return a descriptor of the directory that contains a path under ``root``, and the path's last name."""
    if not below:
        directory, last = os.path.split(root)
        return os.open(directory, os.O_DIRECTORY | os.O_RDONLY | os.O_CLOEXEC), last
    *above, last = below.split("/")
    return _open_subdirectory(root, above), last


def _set_attributes(root: str, below: str, entry: FileEntry) -> None:
    """Set a path's mtime and, for a directory, its mode. A directory stays readable, so that others can follow."""
    with contextlib.suppress(FileNotFoundError, PermissionError):  # It was deleted, or belongs to another user.
        parent, name = _open_parent(root, below)
        try:
            if stat.S_ISDIR(_get_mode(parent, name)):
                _chmod_directory(parent, name, entry.mode | stat.S_IRUSR | stat.S_IXUSR)
            os.utime(name, ns=(entry.size, entry.size), dir_fd=parent, follow_symlinks=False)
        finally:
            os.close(parent)


def _chmod_directory(parent: int, name: str, mode: int) -> None:
    """Set a directory's permissions. It keeps its own setgid and sticky bits, which the guest has never seen."""
    directory = os.open(name, os.O_DIRECTORY | os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
    try:
        existing = stat.S_IMODE(os.fstat(directory).st_mode)
        if existing & _MODE != mode & _MODE:
            os.fchmod(directory, existing & ~_MODE | mode & _MODE)
    finally:
        os.close(directory)


def _open_subdirectory(root: str, parts: list[str]) -> int:
    """Open a directory under ``root`` without following symlinks."""
    current = os.open(root, os.O_DIRECTORY | os.O_RDONLY | os.O_CLOEXEC)
    for part in parts:
        flags = os.O_DIRECTORY | os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            below = os.open(part, flags, dir_fd=current)
        finally:
            os.close(current)
        current = below
    return current


def _make_directory(parent: int, name: str, mode: int, root: str) -> None:
    """Create a directory if it is missing. It is always owner-writable, because its files are written next."""
    if stat.S_ISLNK(existing_mode := _get_mode(parent, name)) or stat.S_ISREG(existing_mode):
        os.unlink(name, dir_fd=parent)
    elif stat.S_ISDIR(existing_mode):
        with contextlib.suppress(PermissionError):  # It belongs to another user.
            _chmod_directory(parent, name, existing_mode | stat.S_IRWXU)
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, mode & _MODE | stat.S_IRWXU, dir_fd=parent)
        made = os.open(name, os.O_DIRECTORY | os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
        try:
            _chown_to_owner(made, root)
        finally:
            os.close(made)


def _open_file(parent: int, name: str, mode: int, root: str) -> int:
    """Open a regular file for writing, creating it if necessary."""
    flags = os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    if stat.S_ISLNK(existing_mode := _get_mode(parent, name)) or stat.S_ISDIR(existing_mode):
        _remove(parent, name)
    if stat.S_ISREG(existing_mode) and not existing_mode & stat.S_IWUSR:
        _allow_writing(parent, name)
    is_new = _get_mode(parent, name) == 0
    file = os.open(name, flags | (os.O_CREAT | os.O_EXCL if is_new else 0), 0o600, dir_fd=parent)
    try:
        if not stat.S_ISREG(os.fstat(file).st_mode):
            raise FileExistsError(0, f"{name} is not a regular file")
        os.ftruncate(file, 0)
        if is_new:
            _chown_to_owner(file, root)
        with contextlib.suppress(PermissionError):  # the file is writable but owned by another user
            os.fchmod(file, mode & _MODE)
    except OSError:
        os.close(file)
        raise
    return file


def _allow_writing(parent: int, name: str) -> None:
    """Make a read-only file writable, because the job has replaced it. Other users' files are left alone."""
    with contextlib.suppress(PermissionError):
        file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=parent)
        try:
            os.fchmod(file, os.fstat(file).st_mode & _MODE | stat.S_IWUSR)
        finally:
            os.close(file)


def _get_mode(parent: int, name: str) -> int:
    try:
        return os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode
    except FileNotFoundError:
        return 0


def _chown_to_owner(descriptor: int, root: str) -> None:
    """If the worker is root, chown a new file to the owner of the granted path."""
    if os.geteuid() == 0:
        owner = os.stat(root)
        os.fchown(descriptor, owner.st_uid, owner.st_gid)


def _remove(parent: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        if stat.S_ISDIR(_get_mode(parent, name)):
            os.rmdir(name, dir_fd=parent)
        else:
            os.unlink(name, dir_fd=parent)
