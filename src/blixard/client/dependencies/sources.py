"""Lists the files of a local project that may leave the client."""

from __future__ import annotations

import ast
import contextlib
import functools
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from blixard.client.dependencies.ignore_files import IgnoreFile, iter_gitignores
from blixard.client.dependencies.upload_rules import MANIFEST, UploadRules
from blixard.errors import InvalidRequest
from blixard.execution.bundling.archive import UncheckedFilesError
from blixard.system.greenlets import unpatched

_NOT_SOURCES = {".git", "__pycache__", "node_modules"}
_VERSION_SETTING = r"""(version[-_]?file\w*|write_to|\bfile|\bpath)["']?\s*[=:]\s*["']?([\w./-]*/)?"""
_VERSION_ASSIGNMENT = re.compile(r"^_*version_*\s*[:=]", re.MULTILINE | re.IGNORECASE)


def run_git(directory: Path, *arguments: str) -> str | None:
    """Return Git's output, or None if it fails."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        command = ["git", *arguments]
        done = unpatched(subprocess.run)(command, cwd=directory, capture_output=True, timeout=60, check=False)
        return None if done.returncode else os.fsdecode(done.stdout)
    return None


def _is_visible(path: Path) -> bool:
    return not path.name.startswith(".")


class SourceTree:
    """A directory of a project.

    If Git cannot apply a .gitignore, ``InvalidRequest`` is raised for a file that its patterns may match. With
    ``strict``, ``UncheckedFilesError`` is raised for any file.
    """

    def __init__(self, directory: Path, rules: UploadRules, *, strict: bool = False) -> None:
        self._directory = directory
        self._rules = rules
        self._strict = strict
        self._ignored: set[Path] = set()
        self._is_checked: dict[Path, bool] = {}
        self._list_gitignores = functools.cache(lambda here: list(iter_gitignores(here)))
        self._read_gitignore = functools.cache(lambda path: IgnoreFile(path, rules.directory))
        self.withheld: list[Path] = []
        """The private files that release 0.5 uploaded: links, and ignored modules named like version files."""
        self.left_out: set[Path] = set()
        """The visible files and directories that Git ignores."""
        self.watched: set[Path] = set()
        """The ignore files that apply to the targets of links."""

    def list_files(self, select: Callable[[Path], bool] = _is_visible) -> Iterator[Path]:
        """Yield the files, except for environments, what Git ignores, and links to private files.

        ``select`` can reject further files and directories, by default the hidden ones.
        """
        modules = []
        for path in self._walk(select):
            if self._is_ignored(path) or (path.is_symlink() and self._has_private_target(path)):
                self.withheld.append(path)
                continue
            if path.suffix == ".py":
                modules.append(path)
            yield path
        # Nothing else follows the imports of a command, or of a project that is built into an image.
        for module in modules:  # The loop appends to this list.
            for path in [each for each in self.withheld if each.suffix == ".py" and _imports(module, each)]:
                self.withheld.remove(path)
                modules.append(path)
                yield path

    def _walk(self, select: Callable[[Path], bool]) -> Iterator[Path]:
        """Yield the files to upload and those to withhold."""
        root = self._directory.resolve()
        for parent, directories, names in os.walk(self._directory):
            here = Path(parent)
            self._read_ignored(here)
            visible = (here / name for name in (*directories, *names) if name not in _NOT_SOURCES)
            self.left_out.update(filter(_is_visible, self._ignored.intersection(visible)))
            directories[:] = [name for name in directories if here / name not in self._ignored]
            names[:] = [name for name in names if here / name not in self._ignored or name.endswith("version.py")]
            for entries in (directories, names):
                entries[:] = [
                    name
                    for name in entries
                    if name not in _NOT_SOURCES and select(here / name) and not (here / name / "pyvenv.cfg").exists()
                ]
            for path in (here / name for name in names):
                if path.is_file() and path.resolve().is_relative_to(root):
                    self._check_ignore_rules(path)
                    yield path

    def _read_ignored(self, here: Path) -> None:
        """Find what Git ignores in a directory. Its parents must have been read."""
        if here in self._is_checked:
            return
        if here == self._directory or os.path.lexists(here / ".git"):  # Git does not look into nested repositories.
            output = run_git(here, "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
            self._ignored.update(here / name for name in (output or "").split("\0") if name not in {"", "./"})
            self._is_checked[here] = output not in {None, "./\0"}  # Nor does it look into an ignored directory.
        else:
            self._is_checked[here] = self._is_checked[here.parent]

    def _check_ignore_rules(self, file: Path) -> None:
        if (rules := self._find_unchecked_rules(file)) is None:
            return
        if self._strict:
            raise UncheckedFilesError(f"Git cannot tell which files {rules} ignores")
        raise InvalidRequest(
            f"{file} would be uploaded, but it matches {rules}, and Git cannot tell whether it is ignored",
            field="image.lock",
            hint="make `git status` work in that directory, by installing Git or running `git init`; "
            "or remove the file or its pattern",
        )

    def _find_unchecked_rules(self, file: Path) -> Path | None:
        """Return a .gitignore that may cover a file, unless Git has been able to apply it."""
        if self._is_checked[file.parent]:
            return None
        for rules in self._list_gitignores(file.parent):
            if self._strict or (self._read_gitignore(rules).may_ignore(file) and not self._is_build_metadata(file)):
                return rules
        return None

    def _is_build_metadata(self, file: Path) -> bool:
        """Return whether a build backend has generated a file. Source archives have these beside their .gitignore."""
        return file.parent.suffix == ".egg-info" or _is_version_file(file, self._rules.directory)

    def _is_ignored(self, path: Path) -> bool:
        return path in self._ignored and not _is_version_file(path, self._rules.directory)

    def _has_private_target(self, link: Path) -> bool:
        """Return whether the target of a link, or a directory above the target, is hidden, ignored or excluded."""
        path = self._directory
        for name in link.resolve().relative_to(self._directory.resolve()).parts:
            self._read_ignored(path)
            self.watched.add(path / ".gitignore")
            path /= name
            is_hidden = not (_is_visible(path) or self._rules.is_included(path) or self._rules.is_included(link))
            if is_hidden or name == ".git" or self._is_ignored(path):
                return True
        return self._rules.is_excluded(path) or self._find_unchecked_rules(path) is not None


def _is_version_file(path: Path, project: Path) -> bool:
    """Return whether a build backend has generated this module, judging by its name, content or build settings."""
    if not path.name.endswith("version.py"):
        return False
    if path.name.lstrip("_") == "version.py":
        return True
    if path.name.endswith("_version.py") and _VERSION_ASSIGNMENT.search(_read_if_possible(path)):
        return True
    settings = (_read_if_possible(project / name) for name in (MANIFEST, "setup.py", "setup.cfg"))
    return any(re.search(_VERSION_SETTING + re.escape(path.name), text) for text in settings)


def _imports(module: Path, other: Path) -> bool:
    """Return whether an import statement in ``module`` names the module ``other``."""
    target = other.parent if other.name == "__init__.py" else other.with_suffix("")
    source = _read_if_possible(module)
    if target.name not in source:
        return False
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import | ast.ImportFrom):
                level = getattr(node, "level", 0)
                package = getattr(node, "module", None) or ""
                names = [f"{package}.{alias.name}".split(".") for alias in node.names]
                bases = module.parents[level - 1 : level] if level else target.parents
                if any(base.joinpath(*name).is_relative_to(target) for base in bases for name in names):
                    return True
    return False


def _read_if_possible(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text("utf-8-sig", "replace")
    return ""
