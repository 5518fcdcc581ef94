"""Inspects and replaces the host's files for ``copy_out``."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
import sys
from pathlib import Path

from blixard.protocol.transport.file_bodies import hash_file
from blixard.server.mcp.copying.record import ABSENT, DIRECTORY, OBSTACLE, Version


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
    """Return whether the permissions allow creating or replacing a path."""
    directory = next(parent for parent in path.parents if parent.exists())
    return os.access(directory, os.W_OK | os.X_OK) and (os.access(path, os.W_OK) or not path.exists())


def replace_file(path: Path, content: Path, *, is_executable: bool) -> bool:
    """Atomically write a file, and return whether the volume shows it as executable.

    An existing file keeps its owner and its other permissions.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    fresh = path.with_name(f".{secrets.token_hex(8)}.part")
    try:
        with fresh.open("xb") as file, content.open("rb") as source:
            status = path.stat() if path.exists() else fresh.stat()
            mode = status.st_mode & 0o777
            if is_executable != bool(mode & stat.S_IXUSR):
                mode = mode | (mode & 0o444) >> 2 if is_executable else mode & 0o666
            if sys.platform != "win32":
                with contextlib.suppress(OSError):  # Some volumes have no modes, and only root can give a file away.
                    os.fchmod(file.fileno(), mode)
                    os.fchown(file.fileno(), -1, status.st_gid)
                    os.fchown(file.fileno(), status.st_uid, -1)
            shutil.copyfileobj(source, file)
        fresh.replace(path)
    finally:
        fresh.unlink(missing_ok=True)
    return bool(path.stat().st_mode & stat.S_IXUSR)
