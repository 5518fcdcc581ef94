"""Detects changes to the files and directories that a cached bundle was made from."""

from __future__ import annotations

import hashlib
import os
import stat
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from blixard.domain.rules.limits import MAX_BUNDLE_BYTES

TIMESTAMP_RESOLUTION_NS = 2_000_000_000
"""On the coarsest file systems, two changes within this time can get the same timestamp."""
_Status = tuple[int, int, int, int]
"""A path's mtime, ctime, inode and size. Unlike mtime, ctime cannot be set back, but Windows does not update it."""


class _Recent(NamedTuple):
    changed_at: int
    contents: object


class Snapshot:
    """The state of some paths, which need not exist.

    A path's status shows each change, unless it closely follows the previous one. The contents of recently changed
    paths are therefore compared too, until their timestamps are old enough.
    """

    def __init__(self) -> None:
        self._started_at = time.time_ns()
        self._statuses: dict[str, _Status | None] = {}
        self._recent: dict[str, _Recent] = {}
        self._is_torn = False
        """Whether a path has changed since the start, so that the caller may have seen an earlier state."""

    def add(self, paths: Iterable[Path]) -> None:
        """Record paths that the caller has examined since this object was created, or is about to."""
        for path in {str(path) for path in paths} - self._statuses.keys():
            status = self._statuses[path] = _read_status(path)
            now = time.time_ns()
            times = () if status is None else status[:2]
            if any(self._started_at < each <= now for each in times):
                self._is_torn = True
            elif close := [each for each in times if abs(now - each) < TIMESTAMP_RESOLUTION_NS]:
                self._recent[path] = _Recent(max(close), _read_contents(path))

    def is_current(self) -> bool:
        """Return whether all paths are as they were recorded."""
        settled_before = time.time_ns() - TIMESTAMP_RESOLUTION_NS
        if self._is_torn or any(_read_status(path) != status for path, status in self._statuses.items()):
            return False
        if any(_read_contents(path) != recent.contents for path, recent in self._recent.items()):
            return False
        self._recent = {path: recent for path, recent in self._recent.items() if recent.changed_at > settled_before}
        return True


def _read_status(path: str) -> _Status | None:
    try:
        status = os.stat(path)  # noqa: PTH116 -- runs for every file on every submission
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size


def _read_contents(path: str) -> object:
    """Return a directory's names or a file's digest, or None for anything that cannot be bundled."""
    try:
        status = Path(path).stat()
        if stat.S_ISDIR(status.st_mode):
            return set(os.listdir(path))  # noqa: PTH208 -- only the names are needed
        if stat.S_ISREG(status.st_mode) and status.st_size <= MAX_BUNDLE_BYTES:
            return hashlib.sha256(Path(path).read_bytes()).digest()
    except OSError:
        pass
    return None
