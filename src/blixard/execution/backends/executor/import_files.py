"""Track the files that imports write to a reusable executor's private directories. They live as long as the module."""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterator

from blixard.domain.artifact import OUTPUT
from blixard.execution.backends.files.workspace import snapshot_paths
from blixard.system.descriptors import list_open_descriptors, read_path

_FAILED = "an import wrote files and then failed"


class ImportFiles:
    """Records those files. ``private`` lists the directories emptied after each job, working directory first."""

    def __init__(self, private: tuple[str, ...]) -> None:
        self._private = private
        self._problem: str | None = None
        self.kept: dict[str, tuple[int, ...] | None] = {}
        """The state of each file and directory when the import that created it finished."""
        self._collected: dict[str, tuple[int, ...] | None] = {}

    @contextlib.contextmanager
    def record(self) -> Iterator[None]:
        """Keep the files that are created inside this context."""
        before = self._list_paths()
        changed = {path for path, state in self.kept.items() if _read_state(path) != state}
        try:
            yield
        except BaseException:
            if self._list_paths() - before:
                self._problem = _FAILED
            raise
        self._preserve_paths((self._list_paths() - before) | (self.kept.keys() - changed))

    def record_failure(self) -> None:
        """Record that the function's import failed. The next job repeats it and must not find its files."""
        if self.kept:
            self._problem = _FAILED

    def _preserve_paths(self, paths: set[str]) -> None:
        output = os.path.join(self._private[0], OUTPUT)
        for path in paths - {output}:
            if path.startswith(output + os.sep):
                self._problem = f"an import wrote into {OUTPUT}/, which belongs to a single job"
                continue
            ancestor = path
            while ancestor not in self._private:
                self.kept[ancestor] = _read_state(ancestor)
                ancestor = os.path.dirname(ancestor)

    def _list_paths(self) -> set[str]:
        try:
            return set(snapshot_paths(self._private))
        except OSError as error:
            self._problem = f"cannot list the files written by an import: {error}"
            return set()

    def collect_states(self) -> dict[str, tuple[int, ...] | None]:
        """Return ``kept`` relative to the working directory, with None for what is new since the last call."""
        earlier, self._collected = self._collected, dict(self.kept)
        return {path.removeprefix(f"{self._private[0]}/"): earlier.get(path) for path in self.kept}

    def directories(self) -> list[str]:
        return [path for path in self.kept if os.path.isdir(path) and not os.path.islink(path)]

    def find_problem(self, *, has_changes: bool) -> str | None:
        """Return why the next job would not find the files as a fresh import would leave them, or None.

        A file that the module keeps open, such as a database, counts as module state, like a global variable.
        """
        if self._problem is not None or not has_changes:
            return self._problem
        changed = {path for path, state in self.kept.items() if _read_state(path) != state}
        if changed and (changed := changed - set(list_open_files())):
            return f"the job changed or removed {min(changed)!r}, which an import had written"
        return None


def _read_state(path: str) -> tuple[int, ...] | None:
    try:
        found = os.lstat(path)
    except OSError:
        return None
    return (found.st_ino,) if stat.S_ISDIR(found.st_mode) else (found.st_ino, found.st_size, found.st_mtime_ns)


def list_open_files(*, only_writable: bool = False) -> Iterator[str]:
    """Yield the path of every file that this process has open, including those opened by C code."""
    for descriptor in list_open_descriptors():
        with contextlib.suppress(OSError):  # It has no path, or is the one that listed the others.
            if not only_writable or fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
                yield read_path(descriptor)
