"""Measures and copies a sandbox's files while its programs may be changing them.

A program can replace any name with a symlink, so every name is opened relative to its directory and never followed.
"""

# Paths are bytes, because names need not be valid UTF-8.
# ruff: noqa: PTH101, PTH208

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path

from blixard.domain.text.quantities import format_size
from blixard.errors import LimitExceeded
from blixard.sandboxes.fleet.checkpoints import (
    Entry,
    ReadFile,
    create_entry,
    finish_entries,
    get_needed_mode,
    read_attributes,
    read_pieces,
    write_piece,
)
from blixard.sandboxes.records import WRITABLE

MIN_ENTRY_BYTES = 256
"""The least that a copied entry counts toward the size limit, so that programs cannot prolong a copy forever."""


def disk_usage(directory: Path) -> int:
    """Return the disk usage of a directory's contents in bytes. Hard links to one file count once."""
    size = 0
    linked = set[int]()
    for depth, _, _, status in _walk(directory, OSError):
        if depth and status.st_ino not in linked:
            size += status.st_blocks * 512
        if status.st_nlink > 1:
            linked.add(status.st_ino)
    return size


def copy_files(source: Path, target: Path, max_bytes: int) -> None:
    """Copy what a checkpoint would keep of the working and home directories. Raises ``LimitExceeded``."""
    root, entries, size = os.fsencode(target), [], 0

    def count(added: int) -> None:
        nonlocal size
        size += added
        if size > max_bytes:
            raise LimitExceeded(
                f"the sandbox's files exceed the limit of {format_size(max_bytes)}",
                hint="remove files, or increase sandbox.disk",
            )

    with contextlib.closing(read_files(source, WRITABLE)) as files:
        for entry, pieces in files:
            if b"/" not in entry.path:
                entry.mode |= 0o700  # As at every start. Moving a directory also requires permission to write to it.
            create_entry(root, entry)
            entries.append(entry)
            if not entry.size:
                count(MIN_ENTRY_BYTES)
            for at, piece in pieces:
                count(write_piece(root, entry, at, piece))
    finish_entries(root, entries)


def read_files(source: Path, parts: Iterable[str]) -> Generator[ReadFile]:
    """Yield what a checkpoint would keep of these top-level names. Consume a file's pieces before the next file."""
    reader = _Reader()
    for part in parts:
        names: list[bytes] = []
        with contextlib.closing(_walk(source / part, FileNotFoundError)) as found:
            for depth, parent, name, _ in found:
                names[depth:] = [os.fsencode(name if depth else part)]
                # A program may have removed it.
                with contextlib.suppress(FileNotFoundError), _pin(parent, name) as descriptor:
                    yield from reader.read(descriptor, b"/".join(names), is_inside=depth > 0 and part in WRITABLE)


class _Reader:
    def __init__(self) -> None:
        self._kinds: dict[bytes, str] = {b"": "directory"}
        self._linked: dict[tuple[int, int], bytes] = {}

    def read(self, descriptor: int, path: bytes, *, is_inside: bool) -> Iterator[ReadFile]:
        # The parent may have been a symlink at the moment when it was read.
        if self._kinds.get(path.rpartition(b"/")[0]) != "directory" or path in self._kinds:
            return
        status = os.fstat(descriptor)
        entry = Entry(path, "file", status.st_mode & 0o1777, status.st_mtime_ns)
        identity = status.st_ino, status.st_mtime_ns  # The number of a deleted inode is reused.
        if stat.S_ISDIR(status.st_mode):
            entry.kind = "directory"
        elif is_inside and stat.S_ISLNK(status.st_mode):
            entry.kind = "symlink"
            entry.target = os.readlink(b"", dir_fd=descriptor)
        elif is_inside and stat.S_ISFIFO(status.st_mode):
            entry.kind = "fifo"
        elif not stat.S_ISREG(status.st_mode):
            return
        elif is_inside and status.st_nlink > 1 and self._linked.setdefault(identity, path) != path:
            entry.kind = "hardlink"
            entry.target = self._linked[identity]
        else:
            entry.size = status.st_size
        self._kinds[path] = entry.kind
        if entry.kind in ("directory", "file"):
            with _make_readable(descriptor) as source:
                entry.attributes = read_attributes(source)
                yield entry, read_pieces(source, entry.size)
        else:
            yield entry, ()


def _walk(top: Path, ignored: type[OSError]) -> Generator[tuple[int, int | None, str, os.stat_result]]:
    """Yield the depth, parent directory, name and status of ``top`` and of everything below it, parents first.

    ``os.fwalk`` is unsuitable because it is recursive, and programs can nest directories beyond the recursion limit.
    """
    levels: list[tuple[int | None, list[str], contextlib.ExitStack]] = [(None, [str(top)], contextlib.ExitStack())]
    try:
        while levels:
            parent, names, opened = levels[-1]
            if not names:
                levels.pop()
                opened.close()
                continue
            name = names.pop()
            with contextlib.suppress(ignored, NotADirectoryError):
                status = os.lstat(name, dir_fd=parent)
                yield len(levels) - 1, parent, name, status
                if stat.S_ISDIR(status.st_mode):
                    with contextlib.ExitStack() as stack:
                        descriptor = stack.enter_context(_pin(parent, name, os.O_DIRECTORY))
                        children = os.listdir(os.fsdecode(stack.enter_context(_make_readable(descriptor))))
                        levels.append((descriptor, sorted(children), stack.pop_all()))
    finally:
        for _, _, opened in reversed(levels):
            opened.close()


@contextlib.contextmanager
def _pin(parent: int | None, name: str, flags: int = 0) -> Iterator[int]:
    """Yield a descriptor for whatever has this name now. It needs no permission, and does not open a FIFO."""
    descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC | flags, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _make_readable(descriptor: int) -> Iterator[bytes]:
    """Yield a path to a pinned file or directory, adding the owner's permission to read it if necessary."""
    path = b"/proc/self/fd/%d" % descriptor
    mode = os.fstat(descriptor).st_mode
    needed = get_needed_mode(mode)
    if needed != mode:
        os.chmod(path, needed)
    try:
        yield path
    finally:
        if needed != mode and os.fstat(descriptor).st_mode == needed:  # A program may have set another mode.
            os.chmod(path, mode)
