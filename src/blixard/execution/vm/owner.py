"""Each manager's runtime directory. Its lock shows that the manager is alive, and it holds all of its files."""

from __future__ import annotations

import logging
import re
import secrets
import shutil
import time
from pathlib import Path

from blixard.errors import Conflict
from blixard.execution.vm.hypervisor.contract import Hypervisor
from blixard.system.locks import FileLock, is_free

LOCK = "lock"
CONTROL = "control.sock"
CREATION_GRACE_SECONDS = 60.0
"""Grace period before a directory that still has its temporary name is considered abandoned."""
_NAME = re.compile(r"\.?[0-9a-f]{12}")
logger = logging.getLogger(__name__)


class OwnerDirectory:
    """The directory ``run/<owner>/``, locked from before it becomes visible until ``remove``."""

    def __init__(self, path: Path, lock: FileLock) -> None:
        self.path = path
        self._lock = lock

    @classmethod
    def create(cls, run: Path, note: str) -> OwnerDirectory:
        """Create and lock a directory under ``run``. Raises ``OSError``."""
        run.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = run / secrets.token_hex(6)
        hidden = run / f".{path.name}"
        hidden.mkdir(mode=0o700)
        lock = FileLock.acquire(hidden / LOCK, note)
        hidden.rename(path)
        lock.path = path / LOCK
        return cls(path, lock)

    def remove(self) -> None:
        """Remove the directory and release the lock. All VMs must have stopped. Idempotent."""
        shutil.rmtree(self.path, ignore_errors=True)
        self._lock.release()


def _list_owners(run: Path) -> list[Path]:
    """Return only managers' directories, because ``vm.directory`` may have a ``run`` of other programs."""
    return sorted(path for path in run.glob("*/") if _NAME.fullmatch(path.name) and not path.is_symlink())


def live_owners(run: Path) -> list[Path]:
    """Return the directories of the running managers."""
    return [path for path in _list_owners(run) if (path / LOCK).exists() and not is_free(path / LOCK)]


def _is_being_created(path: Path) -> bool:
    """Return whether an unlocked directory is so new that its manager may be about to lock it."""
    try:
        return path.name.startswith(".") and time.time() - path.stat().st_mtime < CREATION_GRACE_SECONDS
    except FileNotFoundError:
        return True


def clean_up_dead_owners(run: Path, hypervisor: Hypervisor) -> int:
    """Kill the VMs of dead managers and remove their directories. Return the number of such managers."""
    count = 0
    for path in _list_owners(run):
        if not is_free(path / LOCK) or _is_being_created(path):
            continue
        try:
            lock = FileLock.acquire(path / LOCK) if (path / LOCK).exists() else None
        except Conflict:  # Another manager is already cleaning up.
            continue
        machines = hypervisor.kill_orphans(path)
        shutil.rmtree(path, ignore_errors=True)
        if lock is not None:
            lock.release()
        if machines:
            logger.warning("VM manager %s exited unexpectedly; killed its %d virtual machine(s)", path.name, machines)
        count += 1
    return count
