"""State that Celery keeps in its main process, and that the processes of a worker here share through files."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import itertools
import multiprocessing
import os
import shutil
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path

import billiard
import msgspec
from celery.worker import state

from blixard.celery.revocations import Revocation

MAX_LATENESS_SECONDS = 1.0
"""How long after its reserved time a task may still wait for its turn in a process."""
_PREFIX = "blixard-celery-"
_REVOCATIONS = "revoked"
_TIMES = struct.Struct("dd")


@contextlib.contextmanager
def create_directory() -> Iterator[Path]:
    """Yield a temporary directory. Its lock keeps other workers and systemd-tmpfiles from deleting its files."""
    _remove_leftovers()
    with tempfile.TemporaryDirectory(prefix=_PREFIX) as name, _lock(Path(name), fcntl.LOCK_EX):
        yield Path(name)


def _remove_leftovers() -> None:
    """Remove the directories of this user's killed workers. A directory is empty until its worker has locked it."""
    for path in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError), _lock(path, fcntl.LOCK_EX | fcntl.LOCK_NB):
            if path.stat().st_uid == os.geteuid() and (path / _REVOCATIONS).exists():
                shutil.rmtree(path)


@contextlib.contextmanager
def _lock(directory: Path, mode: int) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, mode)
        yield
    finally:
        os.close(descriptor)


def claim_process_index(directory: Path) -> None:
    """Give this process the lowest free index until it exits, for log records and ``%I`` in ``--logfile``."""
    descriptor = os.open(directory / "indexes", os.O_RDWR | os.O_CREAT, 0o600)
    for index in itertools.count():
        with contextlib.suppress(BlockingIOError, PermissionError):
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, index)
            billiard.current_process().index = index
            multiprocessing.current_process().name = f"PoolWorker-{index + 1}"
            return


class RevocationFile:
    """All current revocations. The main process writes them, and task processes check them before each task."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / _REVOCATIONS
        self._modified = 0
        self._ids: set[str] = set()

    def write(self, revocation: Revocation) -> None:
        draft = self._path.with_suffix(".new")
        draft.write_bytes(msgspec.json.encode(revocation))
        draft.replace(self._path)

    def apply(self, task_id: str) -> None:
        """Update the state from which Celery decides whether this task is revoked."""
        with contextlib.suppress(FileNotFoundError):  # macOS deletes temporary files after three days without access.
            modified = self._path.stat().st_mtime_ns
            if modified != self._modified:
                revocation = msgspec.json.decode(self._path.read_bytes(), type=Revocation)
                self._ids = set(revocation.ids)
                state.revoked_stamps.update(revocation.stamps)
                self._modified = modified
        if str(task_id) in self._ids:
            state.revoked.add(task_id)


class Turn(msgspec.Struct, frozen=True):
    """In ``seconds``, a task may start if ``is_granted``, and should otherwise ask again."""

    seconds: float
    is_granted: bool


def take_turn(directory: Path, task: str, interval: float, now: float, reserved: float | None) -> Turn:
    """Space the starts of a task by ``interval``. ``reserved`` is when it was told to ask again, if it was.

    A reservation is not a permission, or all tasks that became due during an outage would start together.
    """
    descriptor = os.open(directory / hashlib.sha256(task.encode()).hexdigest(), os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        next_start, next_reservation = _TIMES.unpack(os.read(descriptor, _TIMES.size) or bytes(_TIMES.size))
        if now > next_start + MAX_LATENESS_SECONDS:  # The tasks with reservations may have been purged.
            next_reservation = now
        start = max(next_start, now)
        if reserved is None:
            is_granted = max(start, next_reservation) == now
        else:
            is_granted = start <= max(now, min(reserved, now) + MAX_LATENESS_SECONDS)
        if is_granted:
            next_start = start + interval
        else:
            start = max(start, next_reservation)
            next_reservation = start + interval
        os.pwrite(descriptor, _TIMES.pack(next_start, next_reservation), 0)
        return Turn(start - now, is_granted)
    finally:
        os.close(descriptor)
