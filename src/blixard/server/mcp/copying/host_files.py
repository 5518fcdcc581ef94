"""Inspects and writes the host's files for ``copy_out``."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from blixard.protocol.transport.file_bodies import hash_file
from blixard.sdk.copying.rules import limit_mode
from blixard.server.mcp.copying.record import ABSENT, DIRECTORY, OBSTACLE, Version
from blixard.system.filesystem import write_all


def resolve(path: Path) -> Path:
    """Resolve the links in a path. Unlike ``Path.resolve``, this accepts a loop."""
    return Path(os.path.realpath(path))


def read_version(path: Path) -> Version:
    """Return what a path holds, without following any link in it."""
    if resolve(path) != path:
        return OBSTACLE
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return ABSENT
    except NotADirectoryError:
        return OBSTACLE
    if stat.S_ISREG(mode):
        return Version(hash_file(path)[0], bool(mode & stat.S_IXUSR))
    return DIRECTORY if stat.S_ISDIR(mode) else OBSTACLE


def read_link_version(path: Path) -> Version:
    """Return what a path holds where the sandbox has a link."""
    if resolve(path.parent) == path.parent and path.is_symlink():
        return Version.from_link(os.readlink(path))  # noqa: PTH115 - Path would normalize the text
    return read_version(path)


def is_git_name(name: str) -> bool:
    return name.casefold() == ".git"


def is_existing_git(path: Path) -> bool:
    """Return whether a path is an existing ``.git`` in any letter case, or a repository's data under another name."""
    if is_git_name(path.name) and path.parent.is_dir():
        return any(is_git_name(sibling.name) for sibling in path.parent.iterdir())
    if not path.is_dir():
        return False
    # A `.git` can be a link or a file that points here.
    links = filter(os.path.islink, (parent / ".git" for parent in path.parents))
    return path in map(resolve, links) or all(os.path.lexists(path / name) for name in ("HEAD", "objects", "refs"))


def is_writable(path: Path) -> bool:
    """Return whether the permissions allow writing to a file, or creating a path."""
    if path.exists():
        return os.access(path, os.W_OK)
    directory = next(parent for parent in path.parents if parent.exists())
    return os.access(directory, os.W_OK | os.X_OK)


def make_directory(path: Path) -> None:
    with _open_parent(path) as (parent, name), contextlib.suppress(FileExistsError):
        os.mkdir(name, dir_fd=parent)


def write_link(path: Path, text: str, *, is_new: bool) -> None:
    with _open_parent(path) as (parent, name):
        if not is_new:
            os.unlink(name, dir_fd=parent)
        os.symlink(text, name, dir_fd=parent)


def change_mode(path: Path, mode: int, *, is_new: bool, is_executable: bool) -> None:
    """Give a file or directory the sandbox's mode, except for whether it is executable."""
    if sys.platform == "win32":
        return
    with _open_parent(path) as (parent, name):
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        try:
            mode = limit_mode(mode, None if is_new else os.fstat(descriptor).st_mode) | stat.S_IRUSR
            _set_mode(descriptor, mode, is_executable=is_executable)
        finally:
            os.close(descriptor)


def write_file(path: Path, data: bytes, *, is_new: bool, is_executable: bool) -> bool:
    """Write a file, and return whether the volume shows it as executable.

    An existing file is written in place, so it keeps its hard links, owner, attributes and other permissions.
    """
    with _open_parent(path) as (parent, name):

        def open_in_parent(name: str, flags: int) -> int:
            return os.open(name, flags | getattr(os, "O_NOFOLLOW", 0), 0o666, dir_fd=parent)

        file = open(name, "xb" if is_new else "r+b", buffering=0, opener=open_in_parent)  # noqa: SIM115 - closed below
        try:
            with file:
                _overwrite(file, data)
                _set_mode(file.fileno(), os.fstat(file.fileno()).st_mode, is_executable=is_executable)
        except OSError:
            if is_new:  # The next copy would take it for a file of the user's.
                os.unlink(name, dir_fd=parent)
            raise
    return bool(path.stat().st_mode & stat.S_IXUSR)


@contextlib.contextmanager
def _open_parent(path: Path) -> Iterator[tuple[int | None, str]]:
    """Create the parents of a resolved path, and yield the ``dir_fd`` and the name with which to open it.

    On Linux, this fails at a link, which a sandbox with a write grant may have created since the path was checked.
    """
    if sys.platform == "linux":
        flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW
        with contextlib.ExitStack() as opened:
            parent = None
            for name in path.parent.parts:
                try:
                    parent = os.open(name, flags, dir_fd=parent)
                except FileNotFoundError:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(name, dir_fd=parent)
                    parent = os.open(name, flags, dir_fd=parent)
                opened.callback(os.close, parent)
            yield parent, path.name
    else:
        path.parent.mkdir(parents=True, exist_ok=True)
        yield None, str(path)


def _overwrite(file: IO[bytes], data: bytes) -> None:
    """Replace a file's content. It grows first, so that a lack of space shows before the old content is touched."""
    size = file.seek(0, os.SEEK_END)
    try:
        write_all(file, data[size:])
    except OSError:
        file.truncate(size)
        raise
    file.seek(0)
    write_all(file, data[:size])
    file.truncate(len(data))


def _set_mode(descriptor: int, mode: int, *, is_executable: bool) -> None:
    """Set a mode with or without the executable bits, and clear setuid and setgid, which a write by root would keep."""
    mode &= 0o1777
    if is_executable != bool(mode & stat.S_IXUSR):
        mode = mode | (mode & 0o444) >> 2 if is_executable else mode & 0o666
    if sys.platform != "win32":
        with contextlib.suppress(OSError):  # Some volumes have no modes, and only a file's owner can change them.
            os.fchmod(descriptor, mode)
