"""Pipes and open files."""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import sys

if sys.platform == "linux":
    O_PATH = os.O_PATH
    O_NOATIME = os.O_NOATIME
    _DIRECTORY = "/proc/self/fd"
else:
    O_PATH = os.O_RDONLY  # Unlike the real flag, this needs read permission.
    O_NOATIME = 0
    _DIRECTORY = "/dev/fd"

_FIONREAD = 0x541B  # Linux: asm-generic/ioctls.h
_NO_BYTES = bytes(4)
_MAXPATHLEN = 1024  # macOS: sys/param.h


def open_nonblocking_pipe() -> tuple[int, int]:
    """Return the read and write ends of a pipe, neither of which blocks or survives exec."""
    if sys.platform == "darwin":
        ends = os.pipe()
        for end in ends:
            os.set_blocking(end, False)
        return ends
    return os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)


def resize_pipe(descriptor: int, size: int) -> None:
    """Ask for a pipe buffer of ``size`` bytes. macOS sizes its pipes itself."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # The total size of a user's pipes is limited.
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size)


def set_pipe_mode(descriptor: int, mode: int) -> None:
    """Set who may reopen a pipe, for example as ``/dev/stdout``. Pipes have no permissions on macOS."""
    if sys.platform == "linux":
        with contextlib.suppress(PermissionError):  # gVisor refuses this, but its jobs run as the worker's user.
            os.fchmod(descriptor, mode)


def count_unread(descriptor: int) -> int:
    """Return the number of unread bytes in a pipe (either end) or an inotify instance. Raises ``OSError``."""
    if sys.platform == "darwin":  # Its FIONREAD is always 0 for the write end.
        status = os.fstat(descriptor)
        return status.st_size if stat.S_ISFIFO(status.st_mode) else 0
    count = fcntl.ioctl(descriptor, _FIONREAD, _NO_BYTES)
    return 0 if count == _NO_BYTES else int.from_bytes(count, sys.byteorder)


def list_open_descriptors() -> list[int]:
    """Return this process's file descriptors, including the one that listed them and is now closed."""
    return list(map(int, os.listdir(_DIRECTORY)))


def read_path(descriptor: int) -> str:
    """Return the real path of an open file. Raises ``OSError``, on macOS also for a pipe or socket."""
    if sys.platform == "darwin":
        return os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(_MAXPATHLEN)).partition(b"\0")[0])
    return os.readlink(f"{_DIRECTORY}/{descriptor}")


def find_reopening_path(descriptor: int) -> str:
    """Return a path at which this process can open a pipe again, or read a file from its start."""
    if sys.platform == "darwin" and stat.S_ISREG(os.fstat(descriptor).st_mode):
        return read_path(descriptor)  # Opening /dev/fd/N would share the descriptor's offset.
    return f"{_DIRECTORY}/{descriptor}"


def open_unlinked_file() -> int:
    """Return the descriptor of a private file without a name, which stands in for a memfd. Raises ``OSError``."""
    path = f"/tmp/blixard-packet-{os.urandom(16).hex()}"  # noqa: S108 -- unguessable; a job may remove its TMPDIR
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(path)
    return descriptor
