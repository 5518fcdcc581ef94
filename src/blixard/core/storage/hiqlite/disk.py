"""A node's files, and the disk space that they need. All functions do blocking I/O, and none needs the binding."""

from __future__ import annotations

import contextlib
import shutil
import time
from pathlib import Path

import msgspec

from blixard.core.storage.hiqlite.settings import LOG_FILE_BYTES
from blixard.system.held_files import HeldFiles, lost_file_error

LOG_BYTES = 2 * LOG_FILE_BYTES
"""Free space that a running node needs for its log."""
REJOIN_BYTES = LOG_BYTES + LOG_FILE_BYTES // 2
"""More than ``LOG_BYTES``, so that a node which rejoins does not leave again immediately."""
SETTLE_SECONDS = 5.0
"""How long a deleted snapshot may take to free its space."""
DATABASE = Path("state_machine/db/hiqlite.db")
_SNAPSHOTS = Path("state_machine/snapshots")
_COMPLETE = "?" * 36
"""Glob for complete snapshots, which are named by increasing UUIDs."""


class DiskSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The free space on a node's disk and the sizes of its files, in bytes."""

    free: int
    database: int
    wal: int
    log_files: int
    snapshot: int
    transient: int
    """Snapshots that are being written, received or deleted. This space becomes free again."""
    is_settling: bool
    """Whether a snapshot has just been created or deleted, so that ``free`` may be too low."""

    @property
    def is_low(self) -> bool:
        """Whether the log lacks space, apart from what a snapshot uses for the moment."""
        return self.free + self.transient < LOG_BYTES

    @property
    def needed_to_rejoin(self) -> int:
        """A node that rejoins replaces its database with its snapshot, which passes through the WAL."""
        return max(REJOIN_BYTES, 2 * self.snapshot - self.database - self.wal + LOG_FILE_BYTES)

    def get_reserved_bytes(self, reserve: int) -> int:
        """Return how much of the free space new jobs must leave for the log, snapshots and ``reserve``.

        The space for snapshots also serves as the reserve, because a snapshot can wait.
        """
        snapshot_growth = max(self.database - self.snapshot, 0)
        # The WAL and a second log file come and go. They are what ``LOG_BYTES`` is kept for.
        log_in_use = min(self.wal, LOG_FILE_BYTES) + (LOG_FILE_BYTES if self.log_files > 1 else 0)
        return LOG_BYTES + max(reserve, self.database + snapshot_growth - log_in_use) - self.transient


class NodeFiles:
    """The files of a running engine. It keeps its database open even while it installs a snapshot."""

    def __init__(self, data_dir: Path) -> None:
        self._logs = data_dir / "logs"
        paths = (data_dir / DATABASE, data_dir / f"{DATABASE}-wal", self._logs / "lock.hql")
        self._held = HeldFiles(path for path in paths if path.exists())
        self._no_log_since: float | None = None

    def check(self) -> None:
        """Raise ``StoreUnavailable`` if the database or the log was deleted or replaced."""
        self._held.check()
        with contextlib.suppress(OSError):  # The engine reports a failing disk.
            if any(path.suffix == ".wal" for path in self._logs.iterdir()):
                self._no_log_since = None
            elif self._no_log_since is None:  # The engine itself replaces log files.
                self._no_log_since = time.monotonic()
            elif time.monotonic() - self._no_log_since > SETTLE_SECONDS:
                raise lost_file_error(self._logs, "emptied")


def measure_disk(data_dir: Path) -> DiskSpace:
    """Measure the store directory of a node."""
    current = find_snapshot(data_dir)
    return DiskSpace(
        free=shutil.disk_usage(data_dir).free,
        database=_get_size(data_dir / DATABASE),
        wal=_get_size(data_dir / f"{DATABASE}-wal"),
        log_files=len(list(data_dir.glob("logs/*.wal"))),
        snapshot=0 if current is None else _get_size(current),
        transient=sum(map(_get_size, _list_others(data_dir, current))),
        is_settling=_has_just_changed(data_dir / _SNAPSHOTS),
    )


def find_snapshot(data_dir: Path) -> Path | None:
    """Return the snapshot that the engine would restore."""
    return max((data_dir / _SNAPSHOTS).glob(_COMPLETE), default=None)


def delete_stale_snapshots(data_dir: Path) -> None:
    """Delete the partial and superseded snapshots of a stopped node."""
    for path in _list_others(data_dir, find_snapshot(data_dir)):
        path.unlink(missing_ok=True)


def _list_others(data_dir: Path, current: Path | None) -> list[Path]:
    """Return the files that are neither the current snapshot nor its journal."""
    files = (data_dir / _SNAPSHOTS).glob("*")
    return [path for path in files if current is None or not path.name.startswith(current.name)]


def _has_just_changed(directory: Path) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return abs(time.time() - directory.stat().st_mtime) < SETTLE_SECONDS
    return False


def _get_size(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError):
        return path.stat().st_size
    return 0
