"""Finds the code of an image's local projects. It travels with each job, so that editing it causes no rebuild."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from blixard.client.dependencies.collection import Collection, join_path
from blixard.client.dependencies.scan import scan_files
from blixard.client.dependencies.sources import SourceTree
from blixard.client.dependencies.upload_rules import MANIFEST, UploadRules, get_value, matches_any
from blixard.domain.image import Image
from blixard.domain.values.dependency_files import Table
from blixard.execution.bundling.archive import is_data
from blixard.execution.bundling.bundler import Bundler
from blixard.execution.bundling.imports import Found
from blixard.execution.bundling.packages import PackageSearch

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


def _list_package_files(found: Collection, modules: Iterable[Found], search: PackageSearch) -> Iterator[Found]:
    search.former_lock = found.compute_former_digest()
    search.withheld_from_image = found.withheld
    for directory in sorted(found.projects):
        manifest = found.read_toml(directory / MANIFEST)
        if _get_strings(manifest, "project.name") != ["blixard"]:
            project = _Project(directory.resolve(), manifest, is_installed=directory in found.stubs)
            project.rules.check()
            for root in reversed(project.roots):
                yield from project.list_files(root, modules, search)


class _Project:
    """A local project. Unless it ``is_installed`` from the bundle, a job needs only the packages that it imports."""

    def __init__(self, directory: Path, manifest: Table, *, is_installed: bool) -> None:
        self._directory = directory
        self._is_installed = is_installed
        self.rules = UploadRules(directory, manifest)
        packages = [join_path(directory, path) for path in _get_strings(manifest, _HATCH_PACKAGES)]
        declared = [join_path(directory, path) for path in _get_strings(manifest, *_ROOT_SETTINGS)]
        roots = dict.fromkeys([*list_roots(directory), *declared, *(package.parent for package in packages)])
        self.roots = [root for root in roots if root.is_relative_to(directory) and root.is_dir()]
        self._names = {re.split(r"[.:]", target)[0] for target in _get_strings(manifest, *_MODULE_SETTINGS)}
        self._names.update(package.name for package in packages)
        for name in map(str.lower, _get_strings(manifest, "project.name")):
            self._names.add(re.sub(r"[-.]", "_", name))
            self._names.add(re.split(r"[-_.]", name)[0])  # acme-tools may be in the namespace package acme.

    def list_files(self, root: Path, modules: Iterable[Found], search: PackageSearch) -> Iterator[Found]:
        """Yield the files of the packages in an import root."""
        imported_from: dict[str, set[Path]] = {}
        for path, base in modules:
            if path.is_relative_to(root):
                imported_from.setdefault(path.relative_to(root).parts[0], set()).add(base)

        def select(path: Path) -> bool:
            is_needed = self._is_installed or path.name in imported_from
            if (path.parent == root and not (is_needed and self._is_package(path))) or self.rules.is_excluded(path):
                return False
            if path.name.startswith(".") and not self.rules.is_included(path):
                if path.parent != root and not matches_any(Path(path.name), _NOT_PACKAGE_DATA):
                    search.hidden.add(path)
                return False
            search.watched.update((path, path.with_name(".gitignore")))
            return True

        def locate(path: Path) -> Iterator[Found]:
            bases = imported_from.get(path.relative_to(root).parts[0], set())
            if self._is_installed or root in bases:
                yield path, root
            # A script inside a package has a second copy in the bundle, and looks for its data next to that one.
            yield from ((path, base) for base in bases - {root} if is_data(path) and path.is_relative_to(base))

        tree = SourceTree(root, self.rules, strict=search.strict)
        search.watched.add(self._directory / ".gitignore")
        for path in tree.list_files(select):
            yield from locate(path)
        search.watched |= tree.watched
        in_packages = (path for path in tree.left_out if path.parent != root and path.suffix != ".pyc")
        search.ignored.update(path for path in in_packages if not self.rules.is_excluded(path))
        search.withheld += [item for path in tree.withheld for item in locate(path)]

    def _is_package(self, path: Path) -> bool:
        if path.parent == self._directory / "src" or path.name.removesuffix(".py") in self._names:
            return True
        return path.name not in {"test", "tests"} and os.path.exists(path / "__init__.py")  # noqa: PTH110 -- never raises


def _get_strings(manifest: Table, *settings: str) -> list[str]:
    """Return all strings in the values of these dotted keys. The tools that own the settings validate them."""
    values = [get_value(manifest, setting) for setting in settings]
    for value in values:  # The loop appends to this list.
        if isinstance(value, dict | list):
            values.extend(value.values() if isinstance(value, dict) else value)
    return [value for value in values if isinstance(value, str)]
