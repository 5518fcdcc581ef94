"""The private directory and lock of a worker process.

An unheld lock tells other processes that the worker and all its jobs have exited.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from blixard.domain.identifiers.ids import new_id
from blixard.errors import Conflict
from blixard.execution.backends.files.workspace import remove_short_link, remove_tree
from blixard.system.locks import FileLock, is_free
from blixard.system.platforms import IS_MACOS


class WorkerHome:
    """The private directory of one worker process and its lock.

    All sessions of the process share the lock: each ``sessions/<id>.lock`` is a link to it. A session is therefore
    locked as soon as its file exists, and job supervisors inherit a single file descriptor.
    """

    def __init__(self, lock: FileLock, directory: Path, sessions: Path | None) -> None:
        self.lock = lock
        self.directory = directory
        self._sessions = sessions
        self._links: list[Path] = []

    @classmethod
    def create(cls, scratch: Path, sessions: Path | None) -> WorkerHome:
        """Create a directory under ``scratch``, and remove those left by dead workers.

        ``sessions`` is the control plane's directory of session locks, or None if the control plane is remote.
        """
        if IS_MACOS:  # /tmp and /var are symlinks there, and executors look for open files by their real paths.
            scratch = scratch.resolve()
        remove_leftovers(scratch)
        name = new_id("home")
        lock = FileLock.create(scratch / f"{name}.lock")
        directory = scratch / name
        directory.mkdir(mode=0o700)
        return cls(lock, directory, sessions)

    @property
    def is_visible(self) -> bool:
        """Whether the control plane can see the locks."""
        return self._sessions is not None

    def link(self, session: str) -> None:
        """Create the lock file of a session. Call before the session is registered."""
        if self._sessions is None:
            return
        self._sessions.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = self._sessions / f"{session}.lock"
        with contextlib.suppress(FileExistsError):
            if self._can_use_hard_link():
                os.link(self.lock.path, path)
            else:
                path.symlink_to(os.path.relpath(self.lock.path.resolve(), self._sessions.resolve()))
            self._links.append(path)

    def _can_use_hard_link(self) -> bool:
        """Return whether a hard link shares the lock. On gVisor's overlay, each name has its own.

        A hard link is preferred because it outlives its target. After a crash, a server of version 0.6.0 takes a
        dangling link for a missing lock, and waits for the lease to expire.
        """
        trial = self.directory / "trial.lock"
        try:
            os.link(self.lock.path, trial)
        except OSError:  # Some file systems have no hard links.
            return False
        try:
            return not is_free(trial)
        finally:
            trial.unlink()

    def unlink(self, session: str) -> None:
        """Remove the lock file of an ended session."""
        for path in [path for path in self._links if path.name == f"{session}.lock"]:
            path.unlink(missing_ok=True)
            self._links.remove(path)

    def remove(self) -> None:
        """Remove the directory and release the lock. Call only after all of the worker's jobs have exited."""
        _remove(self.directory)
        for path in self._links:
            path.unlink(missing_ok=True)
        self.lock.release(remove=True)


def _remove(directory: Path) -> None:
    """Remove a directory on a best-effort basis, including entries whose permissions were removed."""
    remove_short_link(str(directory))
    try:
        remove_tree(str(directory))
    except OSError:
        with contextlib.suppress(RecursionError):
            shutil.rmtree(directory, ignore_errors=True)


def remove_leftovers(scratch: Path) -> int:
    """Remove the directories of workers that have exited along with all their jobs, and return the count."""
    removed = 0
    for path in scratch.glob(f"home_{'[0-9a-z]' * 26}.lock"):
        if not is_free(path):
            continue
        try:
            lock = FileLock.acquire(path)
        except Conflict:  # Another starting worker is removing the directory.
            continue
        _remove(path.with_suffix(""))
        lock.release(remove=True)
        removed += 1
    return removed
