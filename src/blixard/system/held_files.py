"""Detect that a file which this process has open was deleted, moved or replaced."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from blixard.errors import StoreUnavailable


class HeldFiles:
    """Remembers the files that some paths lead to. The caller keeps them open, so their inodes are not reused."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._inodes = {path: _find_inode(path) for path in paths}

    def is_in_place(self, path: Path) -> bool:
        """Return whether a path still leads to the same file. An error of the disk is no evidence against that."""
        try:
            return _find_inode(path) == self._inodes[path]
        except OSError:
            return True

    def check(self) -> None:
        """Raise ``StoreUnavailable`` unless all files are in place."""
        for path in self._inodes:
            if not self.is_in_place(path):
                raise lost_file_error(path, "replaced" if path.exists() else "deleted or moved")


def lost_file_error(path: Path, fate: str) -> StoreUnavailable:
    return StoreUnavailable(
        f"{path} was {fate} while the server was using it, so the server stops",
        hint="run `blixard verify`, then start the server again. Stop it before you restore or move its data "
        "directory, and exclude that directory from cleanup tools",
    )


def _find_inode(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino
