"""Write an image's dependency files for uv, without the settings that would control the build itself."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Mapping
from pathlib import Path

import msgspec

from blixard.domain.values.dependency_files import (
    CONFIG_FILES,
    MAX_DEPENDENCY_BYTES,
    MAX_DEPENDENCY_FILES,
    DependencyFiles,
    Table,
)
from blixard.errors import ImageBuildFailed
from blixard.execution.images.contract import ImageRequest

_SETTINGS = frozenset(
    """
    index index-url extra-index-url no-index find-links index-strategy resolution prerelease prerelease-package
    fork-strategy dependency-metadata exclude-newer exclude-newer-package no-sources no-sources-package torch-backend
    config-settings config-settings-package no-build-isolation no-build-isolation-package require-build-hashes
    extra-build-dependencies extra-build-variables no-build no-build-package no-binary no-binary-package only-binary
    override-dependencies exclude-dependencies constraint-dependencies build-constraint-dependencies dev-dependencies
    environments required-environments minimum-libc-version conflicts workspace sources managed package default-groups
    dependency-groups pip no-deps require-hashes
    """.split()  # noqa: SIM905 -- a list would take 45 lines
)
"""The settings that select packages. Others could move uv's cache or target, or send passwords through a proxy."""
_HOST_SETTINGS = (
    *("cache", "no-cache", "link-mode", "compile-bytecode", "concurrent", "python", "preview", "upgrade", "reinstall"),
    *("native-tls", "system-certs", "allow-insecure-host", "trusted-publishing", "add-bounds", "audit"),
)
"""The beginnings of the settings that concern only the client's own uv, and are dropped without a note."""
_STUB_SYSTEM = {"requires": ["uv_build"], "build-backend": "uv_build"}
_STUB_BACKEND = {"module-name": [], "module-root": "", "namespace": True}


def read_dependency_files(request: ImageRequest) -> DependencyFiles | None:
    """Return an image's files, or None if its lock is a list of requirements. Blocks. Raises ``ImageBuildFailed``."""
    if request.lock is None or not request.image.requirements:
        return None
    try:
        with request.lock.open("rb") as file:
            return msgspec.json.decode(file.read(MAX_DEPENDENCY_BYTES), type=DependencyFiles)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ImageBuildFailed(f"the dependency files are invalid or too large: {error}") from error


def write_dependency_files(files: DependencyFiles, root: Path) -> set[str]:
    """Fill a directory that no step has seen, and return the ignored settings. Raises ``ImageBuildFailed``."""
    ignored: set[str] = set()
    # A stub is installed without the guard against build code, so its manifest must be one that is rewritten here.
    stubs = {posixpath.normpath(f"{stub}/pyproject.toml") for stub in files.stubs}
    is_script = (files.project or "").endswith(".py")
    names = [files.directory, *files.contents, *files.tables, *files.tags]
    if (
        len(names) > MAX_DEPENDENCY_FILES
        or any(name != posixpath.normpath(name) or name.partition("/")[0] in {"", ".."} for name in names)
        or any(posixpath.basename(name).lower() in CONFIG_FILES for name in files.contents)
        or not files.tables.keys() >= {*stubs, *[files.project] * is_script}
        or not all(name.endswith(".txt") for name in files.requirements)
    ):
        raise ImageBuildFailed("the dependency files have invalid names, or are too many")
    try:
        parsed = files.tables | _add_locked_python(files)
        tables = {name: _render(name, table, ignored, is_stub=name in stubs) for name, table in parsed.items()}
        (root / files.directory).mkdir(parents=True, exist_ok=True)
        for name, content in (files.contents | tables).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_bytes(content)
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise ImageBuildFailed(f"the dependency files are invalid: {error}") from error
    return {name for name in ignored if not name.startswith(_HOST_SETTINGS)}


def _add_locked_python(files: DependencyFiles) -> dict[str, Table]:
    """Return the selected project or script with its lock's range of Pythons, unless it declares one.

    uv would assume the worker's version, and so consider a lock from another Python out of date.
    """
    if not (files.is_locked and files.requires_python and files.project):
        return {}
    table, locked = files.tables.get(files.project, {}), {"requires-python": files.requires_python}
    if files.project.endswith(".py"):
        return {files.project: locked | table}
    return {files.project: table | {"project": locked | table["project"]}} if "project" in table else {}


def _render(name: str, table: Table, ignored: set[str], *, is_stub: bool) -> bytes:
    if posixpath.basename(name).lower() == "uv.toml":
        table = _filter_settings(table, ignored)
    elif "tool" in table or is_stub:
        tools = table.get("tool", {})
        settings = _filter_settings(tools.get("uv", {}), ignored)
        if is_stub:
            table, settings = table | {"build-system": _STUB_SYSTEM}, settings | {"build-backend": _STUB_BACKEND}
        table = table | {"tool": tools | {"uv": settings}}
    text = format_toml(table)
    if name.endswith(".py"):
        text = f"# /// script\n{text}///".replace("\n", "\n# ") + "\n"
    return text.encode()


def _filter_settings(settings: Table, ignored: set[str]) -> Table:
    ignored.update(settings.keys() - _SETTINGS)
    kept = {name: value for name, value in settings.items() if name in _SETTINGS}
    return kept | {"pip": _filter_settings(kept["pip"], set())} if "pip" in kept else kept


def format_toml(table: Mapping[str, object]) -> str:
    """Return a TOML document with one line for each key."""
    return "".join(f"{_format_value(key)} = {_format_value(value)}\n" for key, value in table.items())


def _format_value(value: object) -> str:
    if isinstance(value, dict):
        return "{" + format_toml(value).rstrip("\n").replace("\n", ", ") + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
