"""Hide the ``.pth`` files whose directories a sandbox lacks, such as those of editable installs.

Otherwise, every Python that a job starts would report each missing directory on stderr.
"""

from __future__ import annotations

import contextlib
import os
import site
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.backends.sandbox.plan import BindMount

PathFiles = Mapping[str, Sequence[str]]
"""The directories that each ``.pth`` file names."""


def find_outside_path_files(system: Sequence[BindMount]) -> PathFiles:
    """Return this interpreter's ``.pth`` files that run no code, and name only directories outside ``system``."""
    found = {}
    for packages in site.getsitepackages():
        for file in Path(packages).glob("*.pth"):
            with contextlib.suppress(OSError, UnicodeDecodeError):
                lines = [line.rstrip() for line in file.read_text(encoding="utf-8-sig").splitlines()]
                entries = [line for line in lines if line and not line.startswith("#")]
                directories = [os.path.normpath(os.path.join(packages, entry)) for entry in entries]
                if directories and all(os.path.exists(path) and not _exists(path, system) for path in directories):
                    found[str(file)] = directories
    return found


def cover_path_files(files: PathFiles, binds: Sequence[BindMount]) -> Iterator[BindMount]:
    """Cover each file with the null device, unless ``binds`` provide one of its directories."""
    for file, directories in files.items():
        if _exists(file, binds):
            is_needed = any(_exists(path, binds) for path in directories)
            # A file that is needed is mounted again, because the shared root has covered it.
            yield BindMount(os.path.realpath(file) if is_needed else os.devnull, file, is_optional=True)


def _exists(path: str, binds: Sequence[BindMount]) -> bool:
    """Return whether a sandbox with these mounts has the path, as a mounted file or as the parent of a mount."""
    return any(
        is_subpath(bind.target, path)
        or (is_subpath(path, bind.target) and os.path.exists(bind.source + path.removeprefix(bind.target)))
        for bind in binds
    )
