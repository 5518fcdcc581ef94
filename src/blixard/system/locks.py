"""File locks for liveness checks. A lock is released once every process that holds it has exited; see flock(2)."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from pathlib import Path

from blixard.errors import Conflict

if sys.platform != "win32":  # Clients import this module, but take no locks.
    import fcntl

PROBE_TRIES = 20
PROBE_INTERVAL = 0.01


def _try_lock(fd: int, tries: int) -> bool:
    """Try to take the lock, retrying because ``is_free`` in another process holds it for a few microseconds."""
    for left in reversed(range(tries)):
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if left:
                time.sleep(PROBE_INTERVAL)
        else:
            return True
    return False


class FileLock:
    """An exclusive file lock, held until ``release`` is called or the last process that inherited ``fd`` exits."""

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self.fd = fd

    @classmethod
    def acquire(cls, path: Path, note: str = "", *, tries: int = PROBE_TRIES) -> FileLock:
        """Acquire the lock and write ``note``, such as a PID, to the file.

        Blocks for up to 0.2 s, or not at all with ``tries=1``. Raises ``Conflict`` with the holder's note if the lock
        is already held.
        """
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if not _try_lock(fd, tries):
            holder = os.read(fd, 200).decode(errors="replace").strip()
            os.close(fd)
            raise Conflict(f"{path} is locked by {holder or 'another process'}")
        lock = cls(path, fd)
        lock.write_note(note)
        return lock

    def write_note(self, note: str) -> None:
        with contextlib.suppress(OSError):  # The disk may be full, but the lock works without its note.
            os.ftruncate(self.fd, 0)
            os.pwrite(self.fd, note.encode(), 0)

    @classmethod
    def create(cls, path: Path) -> FileLock:
        """Create a lock file that is already locked when it appears, so that no other process sees it as free."""
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        hidden = path.with_name(f".{path.name}.{os.getpid()}")
        fd = os.open(hidden, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        hidden.rename(path)
        return cls(path, fd)

    def release(self, *, remove: bool = False) -> None:
        """Release the lock, deleting the file first if ``remove`` is true. Idempotent."""
        if self.fd < 0:
            return
        if remove:
            with contextlib.suppress(OSError):  # a leftover file is simply an unheld lock
                self.path.unlink()
        os.close(self.fd)
        self.fd = -1


def is_free(path: Path) -> bool:
    """Return whether no process holds the lock. A missing file counts as free.

    The check takes a shared lock, so that concurrent checks do not mistake each other for the holder.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)  # the disk may have become read-only
    except FileNotFoundError:
        return True
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    finally:
        os.close(fd)
    return True


def find_free(directory: Path) -> dict[str, Path]:
    """Return the free locks in a directory, keyed by file name without ``.lock``."""
    return {path.stem: path for path in directory.glob("*.lock") if is_free(path)}


def boot_id() -> str:
    """Return the kernel's boot id, or an empty string if it is unavailable."""
    if sys.platform == "darwin":
        from blixard.system.darwin_host import read_boot_id

        return read_boot_id()
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
