"""Helpers that adopt and kill a process's descendants and watch directories."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
from collections.abc import Iterable

from blixard.execution.backends.sandbox import kernel
from blixard.system.descriptors import count_unread
from blixard.system.platforms import IS_MACOS
from blixard.system.processes import list_descendants
from blixard.system.sessions import SessionTree

IN_MODIFY = 0x2  # linux/inotify.h
IN_MOVED_FROM = 0x40
IN_MOVED_TO = 0x80
IN_CREATE = 0x100
IN_DELETE = 0x200
IN_ONLYDIR = 0x1000000

_libc = ctypes.CDLL(None, use_errno=True)


def become_subreaper() -> None:
    """Become a subreaper, so that orphaned descendants are reparented to this process and can be found."""
    if not IS_MACOS:  # There, ``SessionTree`` finds them.
        kernel.prctl(kernel.PR_SET_CHILD_SUBREAPER, 1)


class DirectoryMonitor:
    """Detects modified, created and deleted files, and replaced directories, with one system call per check.

    Raises ``OSError`` on macOS, if the user has too many inotify instances, or if a directory does not exist.
    """

    def __init__(self, directories: Iterable[str]) -> None:
        if IS_MACOS:
            raise OSError(errno.ENOSYS, "inotify requires Linux")
        paths = tuple(directories)
        self._directories = {*paths, *map(os.path.dirname, paths)}
        self._descriptor = _check_errno(_libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK), "inotify_init1")
        try:
            self._add()
        except OSError:
            self.close()
            raise

    def add(self, directories: Iterable[str]) -> None:
        """Add directories to the watch. Raises ``OSError``."""
        self._directories.update(directories)
        self._add()

    def has_changes(self) -> bool:
        return count_unread(self._descriptor) > 0

    def restart(self) -> None:
        """Discard pending events and watch the directories that are now at the watched paths."""
        with contextlib.suppress(BlockingIOError):
            while os.read(self._descriptor, 65536):
                pass
        self._add()

    def close(self) -> None:
        os.close(self._descriptor)

    def _add(self) -> None:
        mask = IN_MODIFY | IN_CREATE | IN_MOVED_TO | IN_DELETE | IN_MOVED_FROM | IN_ONLYDIR
        for path in self._directories:
            _check_errno(_libc.inotify_add_watch(self._descriptor, os.fsencode(path), ctypes.c_uint32(mask)), path)


def _check_errno(result: int, what: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
    return result


def kill_descendants() -> None:
    """Kill and reap every descendant of this process, which must be a subreaper or, on macOS, lead a session.

    A process forked during one round is orphaned, so the next round finds it as a child of this process.
    """
    if IS_MACOS:
        SessionTree(os.getpid()).kill()
    while True:
        for pid in list_descendants(os.getpid()):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        try:
            os.waitpid(-1, 0)
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:
            return
