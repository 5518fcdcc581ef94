"""Change an entry of an open directory on the host, without following symlinks or setting special bits."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import time

MODE = 0o777
DIRECTORY_FLAGS = os.O_DIRECTORY | os.O_RDONLY | os.O_CLOEXEC
LOCK_SECONDS = 10.0
_LOCK_INTERVAL = 0.01


def lock_directory(directory: int) -> bool:
    """Exclude other write-backs until the descriptor is closed. Return False if another program keeps the lock."""
    deadline = time.monotonic() + LOCK_SECONDS
    while time.monotonic() < deadline:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(_LOCK_INTERVAL)
        except OSError:  # The file system cannot lock directories.
            return False
        else:
            return True
    return False


def get_mode(parent: int, name: str) -> int:
    try:
        return os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode
    except FileNotFoundError:
        return 0


def chmod_directory(parent: int, name: str, mode: int) -> None:
    """Set a directory's permissions. It keeps its own setgid and sticky bits, which the guest has never seen."""
    if get_mode(parent, name) & MODE == mode & MODE:
        return
    directory = os.open(name, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=parent)
    try:
        os.fchmod(directory, stat.S_IMODE(os.fstat(directory).st_mode) & ~MODE | mode & MODE)
    finally:
        os.close(directory)


def make_directory(parent: int, name: str, mode: int, root: str) -> None:
    """Create a directory if it is missing. It is always owner-writable, because its files are written next."""
    if stat.S_ISLNK(existing_mode := get_mode(parent, name)) or stat.S_ISREG(existing_mode):
        os.unlink(name, dir_fd=parent)
    elif stat.S_ISDIR(existing_mode):
        with contextlib.suppress(PermissionError):  # It belongs to another user.
            chmod_directory(parent, name, existing_mode | stat.S_IRWXU)
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, mode & MODE | stat.S_IRWXU, dir_fd=parent)
        made = os.open(name, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=parent)
        try:
            _chown_to_owner(made, root)
        finally:
            os.close(made)


def open_file(parent: int, name: str, mode: int, root: str, *, needs_mode: bool = False) -> int:
    """Open an empty regular file for writing. Unless ``needs_mode``, it may keep a mode that cannot be changed."""
    flags = os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    if stat.S_ISLNK(existing_mode := get_mode(parent, name)):
        os.unlink(name, dir_fd=parent)
    if stat.S_ISREG(existing_mode) and not existing_mode & stat.S_IWUSR:
        _allow_writing(parent, name)
    is_new = get_mode(parent, name) == 0
    file = os.open(name, flags | (os.O_CREAT | os.O_EXCL if is_new else 0), 0o600, dir_fd=parent)
    try:
        if not stat.S_ISREG(os.fstat(file).st_mode):
            raise FileExistsError(0, f"{name} is not a regular file")
        if is_new:
            _chown_to_owner(file, root)
        with contextlib.suppress(*() if needs_mode else (PermissionError,)):  # It belongs to another user.
            os.fchmod(file, mode & MODE)
        os.ftruncate(file, 0)
    except OSError:
        os.close(file)
        raise
    return file


def _allow_writing(parent: int, name: str) -> None:
    """Make a read-only file writable, because the job has replaced it. Other users' files are left alone."""
    with contextlib.suppress(PermissionError):
        file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=parent)
        try:
            os.fchmod(file, os.fstat(file).st_mode & MODE | stat.S_IWUSR)
        finally:
            os.close(file)


def _chown_to_owner(descriptor: int, root: str) -> None:
    """If the worker is root, chown a new file to the owner of the granted path."""
    if os.geteuid() == 0:
        with contextlib.suppress(FileNotFoundError):  # The granted file has been deleted.
            owner = os.stat(root)
            os.fchown(descriptor, owner.st_uid, owner.st_gid)


def remove(parent: int, name: str) -> bool:
    """Remove an entry if it exists. Return False for a directory that is not empty."""
    try:
        if stat.S_ISDIR(get_mode(parent, name)):
            os.rmdir(name, dir_fd=parent)
        else:
            os.unlink(name, dir_fd=parent)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
            raise
        return error.errno == errno.ENOENT
    return True
