"""Placeholders in a user's directory: mount points for the inputs and output directory of jobs that run there.

An existing file or directory of the same name is used as is. Otherwise a placeholder is created and marked with the
sticky bit. Each job that needs it holds a lock on it, and the last one removes it, even if an earlier supervisor was
killed. This code runs in supervisors, possibly as root, while jobs modify the directory, so each parent directory is
kept open to stop a symlink from redirecting a name.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import filecmp
import os
import shutil
import stat
import struct
import time
from collections.abc import Iterable

from blixard.execution.backends import linux
from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.zygote.messages import Placeholder
from blixard.system.descriptors import O_PATH
from blixard.system.platforms import IS_MACOS

_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_PARENT = O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_SHARED_MODE_BITS = stat.S_IWGRP | stat.S_IWOTH
"""A sticky directory with these permissions is a shared one, such as /tmp, and not a placeholder."""
_DIRECTORY_MODE, _FILE_MODE = 0o1755, 0o1444
_MAX_TRIES = 100
"""A try fails only if another job is removing the placeholder at the same moment."""
_RETRY_DELAY = 0.001
_GRAIN, _UNTOUCHED = 1_000_000, 421_300
"""The last digits of a placeholder's mtime, in nanoseconds, which mark it as unmodified.

The rest of the mtime is the current time, because ``make`` and ``zip`` rely on it.
"""
_LOCK = struct.Struct("hhqqi4x")
"""The ``struct flock`` of 64-bit Linux."""


class InputNotPlacedError(ValueError):
    """Raised if an input cannot be put in place because of the directory's content or owner."""


class Placeholders:
    """One job's placeholders. Raises ``ValueError`` if an input collides with an existing file."""

    def __init__(self, wanted: Iterable[Placeholder]) -> None:
        self._held: list[tuple[int, str, int]] = []
        """The parent directory's file descriptor, the name and the file descriptor of each placeholder."""
        try:
            for placeholder in wanted:
                self._acquire(placeholder)
        except (OSError, ValueError):
            self.release()
            raise

    def release(self) -> None:
        """Remove the placeholders that no other job needs, unless they have been written to."""
        while self._held:
            directory, name, descriptor = self._held.pop()
            with contextlib.suppress(OSError):
                if _lock_for_removal(descriptor) and _is_same_file(descriptor, directory, name):
                    _remove(directory, name, descriptor)
            os.close(descriptor)
            os.close(directory)

    def _acquire(self, wanted: Placeholder) -> None:
        name = os.path.basename(wanted.path)
        for _ in range(_MAX_TRIES):
            with contextlib.ExitStack() as opened:
                try:
                    directory = _open_parent(wanted)
                    opened.callback(os.close, directory)
                    _create_placeholder(wanted, directory, name)
                    descriptor = os.open(name, _FLAGS, dir_fd=directory)
                    opened.callback(os.close, descriptor)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    if wanted.is_optional:
                        return
                    if error.errno == errno.ELOOP:  # The path is a symlink created by the user.
                        break
                    message = f"cannot create the input {wanted.path}: {error.strerror}"
                    raise InputNotPlacedError(message) from error
                if not _is_placeholder(os.fstat(descriptor)) or not _acquire_shared_lock(descriptor):
                    break
                if _is_same_file(descriptor, directory, name):
                    _chown_to_owner(directory, descriptor)
                    self._held.append((directory, name, descriptor))
                    opened.pop_all()
                    break
        check_placeholder(wanted)


def _open_parent(wanted: Placeholder) -> int:
    """Open the parent directory. Raises ``ValueError`` if a symlink points outside the granted directory."""
    parent = os.path.dirname(wanted.path)
    if wanted.top is None:
        return os.open(parent, _PARENT)
    parent = os.path.realpath(parent)
    if os.path.commonpath([parent, wanted.top]) != wanted.top:
        raise InputNotPlacedError(
            f"{wanted.path} resolves to {parent}, outside the job's working directory; use another path for the input"
        )
    return kernel.open_path(-1, parent, kernel.RESOLVE_NO_SYMLINKS, _PARENT)


def _create_placeholder(wanted: Placeholder, directory: int, name: str) -> None:
    """Create a placeholder atomically, unless the name exists."""
    with contextlib.suppress(FileExistsError):
        if wanted.is_directory:
            os.mkdir(name, _DIRECTORY_MODE, dir_fd=directory)
            _ensure_sticky_bit(directory, name)
        elif not _exists(directory, name):
            _make_file(wanted.source, directory, name)


def _ensure_sticky_bit(directory: int, name: str) -> None:
    if IS_MACOS:  # It drops the bit from the mode of a new file or directory.
        mode = stat.S_IMODE(os.stat(name, dir_fd=directory).st_mode)
        os.chmod(name, mode | stat.S_ISVTX, dir_fd=directory)


def _exists(directory: int, name: str) -> bool:
    try:
        os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True


def _make_file(content: str | None, directory: int, name: str) -> None:
    new = f".{os.urandom(8).hex()}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with open(os.open(new, flags, _FILE_MODE, dir_fd=directory), "wb") as file:
        try:
            if content is not None:
                with open(content, "rb") as source:
                    shutil.copyfileobj(source, file)
                file.flush()
            _ensure_sticky_bit(directory, new)
            now = time.time_ns()
            os.utime(file.fileno(), ns=(now, (now // _GRAIN - 1) * _GRAIN + _UNTOUCHED))
            os.link(new, name, src_dir_fd=directory, dst_dir_fd=directory, follow_symlinks=False)
        finally:
            os.unlink(new, dir_fd=directory)


def _chown_to_owner(directory: int, descriptor: int) -> None:
    """Chown a directory to its parent's owner, because it remains if a job writes to it."""
    if os.geteuid() == 0 and stat.S_ISDIR(os.fstat(descriptor).st_mode):
        owner = os.fstat(directory)
        os.fchown(descriptor, owner.st_uid, owner.st_gid)


def check_placeholder(wanted: Placeholder) -> None:
    """Raise ``ValueError`` if the existing file or directory at this path cannot serve as the mount point."""
    if wanted.is_optional:
        return
    if os.path.isdir(wanted.path) != wanted.is_directory:
        found = "a file" if wanted.is_directory else "a directory"
        raise ValueError(
            f"{wanted.path} is {found} and conflicts with an input of the job; use another path for the input"
        )
    if wanted.source is not None and not filecmp.cmp(wanted.source, wanted.path, shallow=False):
        raise InputNotPlacedError(
            f"{wanted.path} differs from the uploaded input, and with minimal isolation a job can see only one of "
            "them; use another path for the input, or use standard isolation"
        )


def _is_placeholder(found: os.stat_result) -> bool:
    return bool(found.st_mode & stat.S_ISVTX) and not found.st_mode & _SHARED_MODE_BITS


def _is_same_file(descriptor: int, directory: int, name: str) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), os.stat(name, dir_fd=directory, follow_symlinks=False))
    except FileNotFoundError:
        return False


def _acquire_shared_lock(descriptor: int) -> bool:
    """Take the shared lock that marks a placeholder as in use. Return False if locks are unsupported or it is held."""
    try:
        if IS_MACOS:  # Its OFD locks would conflict with ``flock``.
            return _acquire_flock(descriptor, fcntl.LOCK_SH)
        _lock(descriptor, fcntl.F_RDLCK)
    except OSError:
        return False
    if _acquire_flock(descriptor, fcntl.LOCK_SH):  # Wait for any concurrent removal to finish.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    return True


def _lock_for_removal(descriptor: int) -> bool:
    """Release the shared lock, and return whether this process may remove the placeholder. Raises ``OSError``."""
    if IS_MACOS:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    _lock(descriptor, fcntl.F_UNLCK)
    return not _is_in_use(descriptor) and _acquire_flock(descriptor, fcntl.LOCK_EX) and not _is_in_use(descriptor)


def _lock(descriptor: int, kind: int) -> None:
    """Take or release a non-blocking OFD lock, which is independent of jobs' ``flock`` locks. Raises ``OSError``."""
    fcntl.fcntl(descriptor, linux.F_OFD_SETLK, _pack_flock(kind))


def _is_in_use(descriptor: int) -> bool:
    """Return whether another job holds a lock on the placeholder."""
    found = fcntl.fcntl(descriptor, linux.F_OFD_GETLK, _pack_flock(fcntl.F_WRLCK))
    return bool(_LOCK.unpack(found)[0] != fcntl.F_UNLCK)


def _pack_flock(kind: int) -> bytes:
    """Return a ``struct flock`` for one byte, far beyond the ranges that programs lock."""
    return _LOCK.pack(kind, os.SEEK_SET, 1 << 62, 1, 0)


def _acquire_flock(descriptor: int, kind: int) -> bool:
    """Take the ``flock`` that serializes supervisors. Return False on timeout, which means that a job holds it."""
    for _ in range(_MAX_TRIES):
        try:
            fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(_RETRY_DELAY)
        else:
            return True
    return False


def _remove(directory: int, name: str, descriptor: int) -> None:
    found = os.fstat(descriptor)
    with contextlib.suppress(OSError):  # The directory is not empty.
        if stat.S_ISDIR(found.st_mode):
            os.rmdir(name, dir_fd=directory)
            return
        if found.st_size == 0 or found.st_mtime_ns % _GRAIN == _UNTOUCHED:
            os.unlink(name, dir_fd=directory)
            return
    # Clear the sticky bit, turning the placeholder into an ordinary user directory.
    os.fchmod(descriptor, stat.S_IMODE(found.st_mode) & ~stat.S_ISVTX)
