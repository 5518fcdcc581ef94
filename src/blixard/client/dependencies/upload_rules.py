"""The table ``tool.blixard`` of a project, which selects the files to upload."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path

import msgspec

from blixard.client.dependencies.collection import file_error
from blixard.domain.values.dependency_files import Table

MANIFEST = "pyproject.toml"
_OWN_KEYS = ("exclude", "include-hidden")


class UploadRules:
    """The patterns of the project in ``directory``. All methods can raise ``InvalidRequest``."""

    def __init__(self, directory: Path, manifest: Table) -> None:
        self.directory = directory
        self._manifest = manifest

    @cached_property
    def _excluded(self) -> list[str]:
        return _read_patterns(self.directory, self._manifest, "exclude")

    @cached_property
    def _included(self) -> list[str]:
        return _read_patterns(self.directory, self._manifest, "include-hidden")

    def check(self) -> None:
        """Refuse an unknown key, since a misspelled one could upload private files."""
        table = get_value(self._manifest, "tool.blixard")
        for key in table if isinstance(table, dict) else ():
            if key not in _OWN_KEYS:
                hint = f"use {' or '.join(_OWN_KEYS)}"
                raise file_error(self.directory / MANIFEST, f"unknown key tool.blixard.{key}", hint)
            _read_patterns(self.directory, self._manifest, key)

    def is_included(self, path: Path) -> bool:
        """Return whether a hidden path is listed. ``*`` does not match ``/``, so that it reaches no nested secrets."""
        relative = path.relative_to(self.directory)
        return any(relative.match(pattern) for pattern in self._included if Path(pattern).parts)

    def is_excluded(self, path: Path) -> bool:
        relative = path.relative_to(self.directory)
        return any(matches_any(each, self._excluded) for each in (relative, *relative.parents[:-1]))


def matches_any(path: Path, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(path.as_posix(), pattern) or fnmatchcase(path.name, pattern) for pattern in patterns)


def _read_patterns(directory: Path, manifest: Table, key: str) -> list[str]:
    """Return the patterns of a key in ``tool.blixard`` for ``fnmatch``. Raises ``InvalidRequest``."""
    try:
        patterns = msgspec.convert(get_value(manifest, f"tool.blixard.{key}") or [], list[str])
    except msgspec.ValidationError:
        reason = f"tool.blixard.{key} must be a list of strings"
        raise file_error(directory / MANIFEST, reason, f'for example: {key} = ["*.csv"]') from None
    patterns = [pattern.removeprefix("./").strip("/") for pattern in patterns]
    # `**/` also matches no directory at all.
    return [*patterns, *(pattern.replace("**/", "") for pattern in patterns if "**/" in pattern)]


def get_value(manifest: Table, setting: str) -> object:
    value: object = manifest
    for key in setting.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return value
