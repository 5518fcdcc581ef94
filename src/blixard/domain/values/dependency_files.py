"""The blob that carries an image's dependency files from a client to uv."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from blixard.domain.rules.limits import MIB

MAX_DEPENDENCY_BYTES = 64 * MIB
MAX_DEPENDENCY_FILES = 10_000
PROJECT = "/run/blixard/project"
"""Where uv finds the files. Exports contain this path, so it must not change."""
CONFIG_FILES = ("uv.toml", "pyproject.toml")
NO_HASH = "0" * 64
"""Marks a locked file without a hash. To compute one, ``uv export`` would download the wheels of every platform."""
Table = dict[str, Any]
"""Parsed TOML, whose schema only uv knows."""


class PackageIndex(msgspec.Struct, frozen=True, omit_defaults=True):
    """An index, with the fields of uv's ``[[index]]`` table."""

    url: str
    name: str = ""
    default: bool = False
    explicit: bool = False
    format: str = "simple"


class DependencyFiles(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Files by their relative POSIX paths, and what the client found in them. None of it grants access."""

    tables: dict[str, Table] = {}
    """TOML files and script headers. They travel parsed, so that uv reads exactly what the worker has checked."""
    contents: dict[str, bytes] = {}
    directory: str = "."
    """The directory in which uv runs."""
    project: str | None = None
    """The selected ``pyproject.toml``, ``pylock.toml`` or script."""
    requirements: list[str] = []
    """The selected requirements files, relative to ``directory``."""
    stubs: list[str] = []
    """The directories of the projects that are installed without their code."""
    tags: dict[str, str] = {}
    """The latest tag of each Git repository with a project that is built, by the repository's directory."""
    is_locked: bool = False
    lock_check: Literal["offline", "online"] | None = None
    """How uv checks that the lock is current. It needs an index to build a project with dynamic dependencies."""
    is_hashed: bool = False
    """Whether every line of the requirements files has a hash."""
    indexes: list[PackageIndex] = []
    registries: list[str] = []
    """The indexes that a lock takes its packages from."""
    trusted_hosts: list[str] = []
    requires_python: str | None = None
    preferred_python: str | None = None
    expected: list[str] = []
    """The requirements of a script and its lock. The worker's packages cannot stand in if they contradict them."""
    notes: list[str] = []
    pins: Table | None = None
    """The ``pylock.toml`` of a named image, which is installed instead of the selected files."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self, order="sorted")


def list_indexes(settings: Table) -> list[PackageIndex]:
    """Return the indexes in uv's settings, in order of precedence. Raises ``ValueError``."""
    entries = list(settings.get("index", ()))
    for table in (settings.get("pip", {}), settings):
        entries += [{"url": url} for url in table.get("extra-index-url", ())]
        entries += [{"url": table["index-url"], "default": True}] if "index-url" in table else []
    return msgspec.convert(entries, list[PackageIndex])
