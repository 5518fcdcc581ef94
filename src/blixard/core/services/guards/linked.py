"""Let only one store delete from a ``blobs/`` or ``logs/`` that is a symbolic link or a mount point.

A copy of the data directory can lead to the same files. A plain directory cannot be shared that way, and has no marker.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from blixard.core.services.cluster import ClusterService
from blixard.core.services.guards.alerts import GuardAlerts
from blixard.core.services.guards.store_id import DATABASE
from blixard.errors import Conflict, StoreUnavailable
from blixard.system.filesystem import translate_os_errors, write_private
lazy from blixard.protocol.troubles import DIRECTORY_NOT_OWNED, Trouble

MARKER = "blixard.owner"
"""Holds the ID of the first store that used the directory through a link or mount."""


class LinkedDirectories:
    def __init__(self, data_dir: Path | None, cluster: ClusterService, alerts: GuardAlerts) -> None:
        self._paths = [data_dir / "blobs", data_dir / "logs"] if data_dir else []
        self._cluster = cluster
        self._alerts = alerts

    def claim(self) -> None:
        """Mark the directories that have no owner. A failure leaves them to a later call."""
        for path in self._list_linked():
            with contextlib.suppress(OSError, StoreUnavailable):
                if not ((path / MARKER).exists() or _is_in_other_store(path)):
                    self._mark(path, replace=False)

    def may_delete(self, name: str) -> bool:
        """Return whether this store may delete files from ``blobs`` or ``logs``."""
        self.claim()
        return name not in self.check()

    def check(self) -> list[str]:
        """Return the names of the directories that belong to another store, and update the alert."""
        names = [path.name for path in self._list_linked() if self._is_foreign(path)]
        if not names:
            self._alerts.clear(DIRECTORY_NOT_OWNED)
            return []
        listed = " and ".join(f"{name}/" for name in names)
        alert = Trouble(
            code=DIRECTORY_NOT_OWNED,
            text=f"Nothing is deleted from {listed}, because a link or mount leads to the files of another store, "
            "which may delete this store's",
            unblock="if no other store still uses them, run `blixard store takeover`; otherwise replace the link or "
            "mount with a copy",
        )
        self._alerts.report(alert)
        return names

    def take_over(self) -> bool:
        """Become the owner, and return whether any directory is linked. Raises ``Conflict`` or ``Unavailable``."""
        paths = self._list_linked()
        if shared := next(filter(_is_in_other_store, paths), None):
            raise Conflict(
                f"{shared} leads into the data directory {shared.resolve().parent}",
                hint=f"replace the link with a copy; if that store is obsolete, move its {DATABASE} away",
            )
        for path in paths:
            with translate_os_errors(path, "the owner's marker"):
                self._mark(path, replace=True)
        self.check()
        return bool(paths)

    def _list_linked(self) -> list[Path]:
        return [path for path in self._paths if os.access(path, os.F_OK) and (path.is_symlink() or path.is_mount())]

    def _is_foreign(self, path: Path) -> bool:
        try:
            return _is_in_other_store(path) or (path / MARKER).read_text("ascii") != self._cluster.find_store_id()
        except FileNotFoundError:  # The disk may be too full for a marker, and only deleting can free it.
            return False
        except OSError, UnicodeDecodeError:
            return True

    def _mark(self, path: Path, *, replace: bool) -> None:
        write_private(path / MARKER, self._cluster.get_store_id().encode(), replace=replace)
        with contextlib.suppress(OSError):  # A command run by root must not lock the service out.
            owner = path.parent.stat()
            os.lchown(path / MARKER, owner.st_uid, owner.st_gid)


def _is_in_other_store(path: Path) -> bool:
    """Return whether a link leads to another store's plain directory, which that store uses without a marker."""
    home = path.resolve().parent
    # The database may be a link into the same place.
    return any(
        os.access(home / name, os.F_OK) and (home / name).resolve() != path.with_name(name).resolve()
        for name in (DATABASE, "cluster.json")
    )
