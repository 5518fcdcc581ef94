"""Private, writable copies of code bundles for unsandboxed jobs.

A process's supervisor makes the copy. If it is still unchanged at the end, a later process reuses it, so that short
jobs need no new copy.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import stat
from collections.abc import Iterable, Iterator

from blixard.domain.outcome import NEXT_TO_CODE
from blixard.domain.rules.limits import MAX_STRAY_FILES
from blixard.execution.backends.files.work_files import is_temporary
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.zygote.messages import CodeLocation

BYTECODE = "__pycache__"
_State = tuple[int, int, int]
"""A file's mode, size and mtime. For a directory, only the mode is set."""
_MISSING = (0, 0, 0)


class CodeCopyPool:
    """A pool of directories for bundle copies, each next to its source. Keeps up to ``limit`` unused copies."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._free: list[CodeLocation] = []
        self._created: list[str] = []

    def acquire(self, source: str) -> CodeLocation:
        """Return a directory for a copy of this bundle, preferring one that already has a copy."""
        location = next((location for location in reversed(self._free) if location.source == source), None)
        if location is None and len(self._free) < self._limit:
            self._created.append(f"{source}-{id(self):x}-{len(self._created)}")
            return CodeLocation(source, self._created[-1])
        location = location or self._free[0]
        self._free.remove(location)
        return CodeLocation(source, location.directory)

    def release(self, location: CodeLocation) -> None:
        """Release a directory for reuse. Call this after all processes that used it have exited."""
        self._free.append(location)

    def remove(self) -> None:
        """Delete all copies. Raises ``OSError``."""
        self._free.clear()
        while self._created:
            remove_tree(self._created.pop())


def materialize_bundle(location: CodeLocation) -> None:
    """Provide a pristine copy of the bundle at ``location.copy``. Raises ``OSError``."""
    try:
        os.rename(_cached_copy_path(location), location.copy)
        _restore_missing(location, (path for path, _ in _list_states(location.source)))
    except OSError:  # The copy is missing, belongs to another bundle, or was modified by a job.
        remove_tree(location.directory)
        os.makedirs(location.directory, 0o700)
        shutil.copytree(location.source, location.copy, symlinks=True)


def _restore_missing(location: CodeLocation, paths: Iterable[str]) -> None:
    """Copy those of the bundle's ``paths`` again that a cleaner such as systemd-tmpfiles has deleted."""
    copy = location.copy
    for path in paths:
        source = f"{location.source}/{path}"
        target = f"{copy}/{path}"
        if not os.access(target, os.F_OK) and os.path.isfile(source):
            os.makedirs(os.path.dirname(target), exist_ok=True)
            shutil.copy2(source, target)


def _cached_copy_path(location: CodeLocation) -> str:
    """Return the path at which an unused, unmodified copy is kept."""
    return os.path.join(location.directory, os.path.basename(location.source))


class BundleCopy:
    """A copy in use. Changes are detected by listing files, because closing an inotify instance takes 8 ms."""

    def __init__(self, location: CodeLocation) -> None:
        self._location = location
        self._clean = self._known = dict(_list_states(location.copy))
        self._written: dict[str, None] = {}

    def is_unchanged(self) -> bool:
        """Return whether no file has changed since the last call. Bytecode and log files are ignored."""
        found = dict(_list_states(self._location.copy))
        changed = sorted(path for path in found.keys() | self._known.keys() if found.get(path) != self._known.get(path))
        self._known = found
        missed = (path for path in changed if _is_stray(path, found.get(path, _MISSING)))
        self._written |= dict.fromkeys(map(_display_name, itertools.islice(missed, MAX_STRAY_FILES)))
        return all(path.endswith(".log") for path in changed)

    def restore_missing(self) -> None:
        """Restore the files that have been deleted since the last job."""
        with contextlib.suppress(OSError):  # ``is_unchanged`` then reports the file, which replaces this process.
            _restore_missing(self._location, self._known)

    def collect_modified_files(self) -> tuple[str, ...]:
        """Return up to ``MAX_STRAY_FILES`` new or modified files that ``is_unchanged`` found since the last call."""
        written, self._written = self._written, {}
        return tuple(sorted(written)[:MAX_STRAY_FILES])

    def directories(self) -> tuple[str, ...]:
        """Return the copy's directories, excluding ``__pycache__``."""
        found = []
        for path, names, _ in os.walk(self._location.copy):
            found.append(path)
            names[:] = [name for name in names if name != BYTECODE]
        return tuple(found)

    def cache_if_unchanged(self) -> None:
        """Keep the copy for reuse if it is unmodified. Raises ``OSError``.

        Call this after all processes that used it have exited.
        """
        if self.is_unchanged() and self._known == self._clean:
            os.rename(self._location.copy, _cached_copy_path(self._location))


def _list_states(directory: str, prefix: str = "") -> Iterator[tuple[str, _State]]:
    """Yield the path and state of each file and directory, skipping bytecode and files deleted during the walk."""
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError:
        return
    for name in names:
        if name == BYTECODE:
            continue
        path = f"{directory}/{name}"
        try:
            state = os.lstat(path)
        except FileNotFoundError:
            continue
        if stat.S_ISDIR(state.st_mode):
            yield prefix + name, (state.st_mode, 0, 0)
            yield from _list_states(path, f"{prefix}{name}/")
        else:
            yield prefix + name, (state.st_mode, state.st_size, state.st_mtime_ns)


def _is_stray(path: str, state: _State) -> bool:
    return stat.S_ISREG(state[0]) and state[1] > 0 and not any(map(is_temporary, path.split("/")))


def _display_name(path: str) -> str:
    return os.fsencode(path).decode("utf-8", "replace") + NEXT_TO_CODE
