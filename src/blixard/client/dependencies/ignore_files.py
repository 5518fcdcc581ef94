"""Finds the files that a .gitignore may cover, where Git cannot say which ones it does."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path


def iter_gitignores(directory: Path) -> Iterator[Path]:
    """Yield each .gitignore in or above a directory, nearest first, without leaving its repository."""
    for each in (directory, *directory.parents):
        if (each / ".gitignore").is_file():
            yield each / ".gitignore"
        if (each / ".git").exists():
            break


class IgnoreFile:
    """The patterns of a .gitignore, for the files of ``project``. They may match more than in Git.

    Negations are disregarded, and ``*`` also matches ``/``. Patterns that match the project itself say nothing about
    its files, and are disregarded too.
    """

    def __init__(self, path: Path, project: Path) -> None:
        self.path = path
        lines = (line.rstrip() for line in os.fsdecode(path.read_bytes()).removeprefix("\ufeff").splitlines())
        globs = [_to_glob(line) for line in lines if line and not line.startswith(("#", "!"))]
        if project.is_relative_to(path.parent):
            own = self._list_subjects(project)
            globs = [glob for glob in globs if not any(fnmatch.filter(_select_subjects(glob, own), glob))]
        self._names = _compile(glob for glob in globs if "/" not in glob)
        self._paths = _compile(glob for glob in globs if "/" in glob)

    def may_ignore(self, file: Path) -> bool:
        return any(self._names.match(name) or self._paths.match(path) for name, path in self._list_subjects(file))

    def _list_subjects(self, path: Path) -> list[tuple[str, str]]:
        """Return the name and the anchored path of an entry, and of each directory that leads to it."""
        parts = path.relative_to(self.path.parent).parts
        return [(name, "/" + "/".join(parts[:depth])) for depth, name in enumerate(parts, 1)]


def _to_glob(pattern: str) -> str:
    """Convert a pattern for ``fnmatch``. If it applies to paths instead of names, the result starts with a slash."""
    glob = pattern.rstrip("/").replace("[^", "[!").replace("\\", "")
    if "/" not in glob:
        return glob
    return "/" + glob.removeprefix("/").replace("**/", "*")


def _select_subjects(glob: str, subjects: list[tuple[str, str]]) -> list[str]:
    return [path if "/" in glob else name for name, path in subjects]


def _compile(globs: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(fnmatch.translate, globs)) or "(?!)")
