"""Record on disk how a node's last run ended, to decide whether its database can be reused.

The engine does not sync its database. It rebuilds it from the log after an unclean shutdown, which it detects by a lock
file that a clean shutdown removes. That test is wrong in both directions:

- After a power loss shortly after a clean shutdown, the lock file may be gone although the database is incomplete. This
  module's marker is therefore removed only after the database has been synced.
- If only the process was killed, the kernel still has all its writes, and rebuilding a million jobs would waste half a
  minute. The engine instead replays the end of its log; requests already applied have no effect.
"""

from __future__ import annotations

import secrets
import time
from pathlib import Path

import apsw

from blixard.core.storage.hiqlite.disk import DATABASE, find_snapshot
from blixard.errors import StoreUnavailable
from blixard.system.filesystem import sync_path, sync_tree
from blixard.system.locks import boot_id, is_free

_STATE = "state_machine"
_LOCKS = ("logs/lock.hql", f"{_STATE}/lock")
UNLOCK_TIMEOUT = 5.0
"""How long startup waits for the threads of a previous run in this process to release their files."""
_PROCESS = secrets.token_hex(8)
"""Identifies this process. A restart within it rebuilds the database, which old threads may still have open."""


class CrashMarker:
    """The crash marker of a data directory. All methods do blocking I/O."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._mark = data_dir / "running"
        self._state = data_dir / _STATE
        self._database = data_dir / DATABASE

    def set(self) -> None:
        """Prepare for startup: wait until the directory is unlocked, and force a rebuild if data may have been lost.

        Raises ``StoreUnavailable`` if another node is using the directory.
        """
        self._data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.wait_until_unlocked()
        if self._mark.exists() and self._state.exists():
            if self._is_same_database_file():
                (self._state / "lock").unlink(missing_ok=True)
            else:
                (self._state / "lock").touch()
                self.require_rebuild()
        self._mark.touch()
        sync_path(self._mark.parent)

    def mark_reusable(self) -> None:
        """Record, after startup, that the database can be reused unless the host reboots."""
        self._mark.write_text(f"{boot_id()} {_PROCESS} {self._file_identity()}")

    def require_rebuild(self) -> None:
        """Force the next start to rebuild the database."""
        self._mark.write_text("")

    def _file_identity(self) -> str:
        found = self._database.stat()
        return f"{found.st_dev}:{found.st_ino}"

    def _is_same_database_file(self) -> bool:
        """Return whether another process left this same database file complete, with no reboot since."""
        fields = self._mark.read_text().split()
        if len(fields) != 3 or not self._database.exists():
            return False
        boot, process, file = fields
        return (
            (boot, file) == (boot_id(), self._file_identity()) and process != _PROCESS and self._has_newest_snapshot()
        )

    def _has_newest_snapshot(self) -> bool:
        """Return whether the database is as recent as the latest snapshot, which may have arrived just before exit."""
        newest = find_snapshot(self._data_dir)
        if newest is None:
            return True
        try:
            (commit, position), (snapshot_commit, snapshot_position) = (
                _read_position(self._database),
                _read_position(newest),
            )
        except apsw.Error:
            return False
        return commit > snapshot_commit or position == snapshot_position

    def wait_until_unlocked(self) -> None:
        """Raise ``StoreUnavailable`` if a node still uses the directory after ``UNLOCK_TIMEOUT``."""
        deadline = time.monotonic() + UNLOCK_TIMEOUT
        while held := next((name for name in _LOCKS if not is_free(self._data_dir / name)), None):
            if time.monotonic() > deadline:
                raise StoreUnavailable(
                    f"another process is using {self._data_dir}: it holds {held}",
                    hint="each node needs its own data directory",
                )
            time.sleep(0.01)

    def clear(self) -> None:
        """Sync the database after a clean shutdown, then remove the marker."""
        sync_tree(self._state)
        self._mark.unlink(missing_ok=True)
        sync_path(self._mark.parent)


def _read_position(database: Path) -> tuple[int, bytes]:
    """Return the last commit and the engine's applied log position in a database. Raises ``apsw.Error``."""
    connection = apsw.Connection(str(database), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        connection.pragma("synchronous", "OFF")  # Match the engine's setting; closing may trigger a large checkpoint.
        commit = connection.execute("SELECT max(commit_number) FROM _blixard_commits").get
        position = connection.execute("SELECT data FROM _metadata WHERE key = 'meta'").get
    finally:
        connection.close()
    return int(commit or 0), bytes(position or b"")
