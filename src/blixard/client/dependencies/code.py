"""Finds the code of an image's local projects. It travels with each job, so that editing it causes no rebuild."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from blixard.client.dependencies.collection import Collection, file_error, join_path
from blixard.client.dependencies.projects import MANIFEST, list_sources
from blixard.client.dependencies.scan import scan_files
from blixard.domain.image import Image
from blixard.domain.values.dependency_files import Table
from blixard.execution.bundling.archive import is_data
from blixard.execution.bundling.bundler import Bundler
from blixard.execution.bundling.imports import Found

_ROOT_SETTINGS = (
    "tool.uv.build-backend.module-root",
    "tool.setuptools.packages.find.where",
    "tool.setuptools.package-dir.",  # The key of the root is the empty string.
    "tool.pdm.build.package-dir",
)
_MODULE_SETTINGS = (
    "project.scripts",
    "project.gui-scripts",
    "project.entry-points",
    "tool.uv.build-backend.module-name",
    "tool.setuptools.py-modules",
    "tool.flit.module.name",
)
_HATCH_PACKAGES = "tool.hatch.build.targets.wheel.packages"
_OWN_KEYS = ("exclude", "include-hidden")
_NOT_PACKAGE_DATA = (".git*", ".env*", ".venv", ".keep", ".DS_Store", ".*_cache", ".ipynb_checkpoints", ".*.sw?")


def find_import_roots(image: Image) -> tuple[Path, ...]:
    """Return the directories from which the local projects are imported. Raises ``InvalidRequest``."""
    found = scan_files(image).found
    return tuple(root for project in found.projects if project in found.stubs for root in list_roots(project))


def get_project_bundler(image: Image) -> Bundler:
    """Return the bundler that adds the packages of an image's local projects. Raises ``InvalidRequest``."""
    return _create_bundler(scan_files(image).found, find_import_roots(image))


@functools.lru_cache(maxsize=4)
def _create_bundler(found: Collection, roots: tuple[Path, ...]) -> Bundler:
    return Bundler(roots, functools.partial(_list_package_files, found))


def guess_dependency_files(stored: Sequence[str], file: Path) -> list[str]:
    """Return the local dependency files near a job's ``file``. Only their names are ``stored`` with the job."""
    for names in filter(None, (stored, [MANIFEST])):
        for directory in (*file.absolute().parents, Path.cwd()):
            if all((directory / name).is_file() for name in names):
                return [str(directory / name) for name in names]
    return []


def list_roots(project: Path) -> list[Path]:
    """Return the conventional import roots that exist in a project's directory, in order of precedence."""
    roots = (project.resolve() / name for name in ("src", ".", "lib", "python"))
    return [root for root in roots if root.is_dir()]


def _list_package_files(
    found: Collection, modules: Iterable[Found], watched: set[Path], hidden: set[Path], strict: bool
) -> Iterator[Found]:
    for directory in sorted(found.projects):
        manifest = found.read_toml(directory / MANIFEST)
        if _get_strings(manifest, "project.name") != ["blixard"]:
            project = _Project(directory.resolve(), manifest, is_installed=directory in found.stubs)
            for root in reversed(project.roots):
                yield from project.list_files(root, modules, watched, strict=strict)
            hidden.update(project.hidden)


class _Project:
    """A local project. Unless it ``is_installed`` from the bundle, a job needs only the packages that it imports."""

    def __init__(self, directory: Path, manifest: Table, *, is_installed: bool) -> None:
        self._directory = directory
        self._is_installed = is_installed
        _reject_misspelled_keys(directory, manifest)
        self._excluded = _read_patterns(directory, manifest, "exclude")
        self._included = _read_patterns(directory, manifest, "include-hidden")
        self.hidden: set[Path] = set()
        """The hidden files and directories that ``list_files`` has left out, and that the packages might need."""
        packages = [join_path(directory, path) for path in _get_strings(manifest, _HATCH_PACKAGES)]
        declared = [join_path(directory, path) for path in _get_strings(manifest, *_ROOT_SETTINGS)]
        roots = dict.fromkeys([*list_roots(directory), *declared, *(package.parent for package in packages)])
        self.roots = [root for root in roots if root.is_relative_to(directory) and root.is_dir()]
        self._names = {re.split(r"[.:]", target)[0] for target in _get_strings(manifest, *_MODULE_SETTINGS)}
        self._names.update(package.name for package in packages)
        for name in map(str.lower, _get_strings(manifest, "project.name")):
            self._names.add(re.sub(r"[-.]", "_", name))
            self._names.add(re.split(r"[-_.]", name)[0])  # acme-tools may be in the namespace package acme.

    def list_files(self, root: Path, modules: Iterable[Found], watched: set[Path], *, strict: bool) -> Iterator[Found]:
        """Yield the files of the packages in an import root. ``watched`` collects the paths that affect the result."""
        imported_from: dict[str, set[Path]] = {}
        for path, base in modules:
            if path.is_relative_to(root):
                imported_from.setdefault(path.relative_to(root).parts[0], set()).add(base)

        def select(path: Path) -> bool:
            is_needed = self._is_installed or path.name in imported_from
            if (path.parent == root and not (is_needed and self._is_package(path))) or self._is_excluded(path):
                return False
            if path.name.startswith(".") and not self._is_included(path):
                if path.parent != root and not _matches(Path(path.name), _NOT_PACKAGE_DATA):
                    self.hidden.add(path)
                return False
            watched.update((path, path.with_name(".gitignore")))
            return True

        watched.add(self._directory / ".gitignore")
        for path in list_sources(root, select, strict=strict):
            bases = imported_from.get(path.relative_to(root).parts[0], set())
            if self._is_installed or root in bases:
                yield path, root
            # A script inside a package has a second copy in the bundle, and looks for its data next to that one.
            yield from ((path, base) for base in bases - {root} if is_data(path) and path.is_relative_to(base))

    def _is_package(self, path: Path) -> bool:
        if path.parent == self._directory / "src" or path.name.removesuffix(".py") in self._names:
            return True
        return path.name not in {"test", "tests"} and os.path.exists(path / "__init__.py")  # noqa: PTH110 -- never raises

    def _is_included(self, path: Path) -> bool:
        """Return whether a hidden path is listed. ``*`` does not match ``/``, so that it reaches no nested secrets."""
        relative = path.relative_to(self._directory)
        return any(relative.match(pattern) for pattern in self._included if Path(pattern).parts)

    def _is_excluded(self, path: Path) -> bool:
        relative = path.relative_to(self._directory)
        return any(_matches(each, self._excluded) for each in (relative, *relative.parents[:-1]))


def _matches(path: Path, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(path.as_posix(), pattern) or fnmatchcase(path.name, pattern) for pattern in patterns)


def _reject_misspelled_keys(directory: Path, manifest: Table) -> None:
    """Raise ``InvalidRequest`` for a typo in ``tool.blixard``, which could upload files that should stay private.

    Unrelated keys are allowed, because projects could use the table for their own data before Blixard read it.
    """
    table = _get_value(manifest, "tool.blixard")
    for key in table if isinstance(table, dict) else ():
        if key not in _OWN_KEYS and get_close_matches(key, _OWN_KEYS):
            raise file_error(directory / MANIFEST, f"unknown key tool.blixard.{key}", f"use {' or '.join(_OWN_KEYS)}")


def _read_patterns(directory: Path, manifest: Table, key: str) -> list[str]:
    """Return the patterns of a key in ``tool.blixard`` for ``fnmatch``. Raises ``InvalidRequest``."""
    try:
        patterns = msgspec.convert(_get_value(manifest, f"tool.blixard.{key}") or [], list[str])
    except msgspec.ValidationError:
        reason = f"tool.blixard.{key} must be a list of strings"
        raise file_error(directory / MANIFEST, reason, f'for example: {key} = ["*.csv"]') from None
    patterns = [pattern.removeprefix("./").strip("/") for pattern in patterns]
    # `**/` also matches no directory at all.
    return [*patterns, *(pattern.replace("**/", "") for pattern in patterns if "**/" in pattern)]


def _get_value(manifest: Table, setting: str) -> object:
    value: object = manifest
    for key in setting.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _get_strings(manifest: Table, *settings: str) -> list[str]:
    """Return all strings in the values of these dotted keys. The tools that own the settings validate them."""
    values = [_get_value(manifest, setting) for setting in settings]
    for value in values:  # The loop appends to this list.
        if isinstance(value, dict | list):
            values.extend(value.values() if isinstance(value, dict) else value)
    return [value for value in values if isinstance(value, str)]
