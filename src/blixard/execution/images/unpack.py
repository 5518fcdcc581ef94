"""The steps that turn a base image into a root file system for jobs. They run in a sandbox without network access."""

from __future__ import annotations

import contextlib
import posixpath
from pathlib import Path

import msgspec

from blixard.errors import ImageBuildFailed
from blixard.execution.backends.environment import SYSTEM_PATH
from blixard.execution.backends.sandbox.base_root import BUILD_VARIABLES, LINKED_FILES
from blixard.execution.backends.sandbox.layout import JOB_GROUP, JOB_USER
from blixard.execution.backends.sandbox.plan import BUILD_MOUNTS, CODE, GENERATED, HOME, TEMPORARY, WORK
from blixard.execution.images.layers import RootTree, is_directory
from blixard.execution.images.layout import ImageConfig, LayoutReader

_BUILD_HOME = BUILD_VARIABLES["HOME"]
_UNIMPORTANT = frozenset(
    {".bashrc", ".bash_history", ".profile", ".python_history", ".wget-hsts", ".gnupg", ".npm"}
    | {".cache/pip", ".cache/uv", ".local/bin", ".local/lib"}
)
"""Entries of a home directory that jobs do not need, or that they find anyway."""


class BaseFindings(msgspec.Struct, frozen=True):
    """``notes`` describe the files of a base that jobs will not find."""

    notes: list[str]
    has_user_site: bool


def unpack_base(source: str, tag: str | None, root: str, max_bytes: int, cpu_level: int = 1) -> ImageConfig:
    """Unpack the layout or archive ``source`` into ``root``, and return the image's configuration."""
    tree = RootTree(root, max_bytes)
    with contextlib.ExitStack() as resources:
        reader = LayoutReader(source, tag, cpu_level, resources)
        for layer in reader.open_layers():
            tree.apply(layer)
    for path in (*BUILD_MOUNTS, TEMPORARY):
        for directory in (*reversed(Path(path).parents[:-1]), path):
            if not is_directory(f"{root}{directory}"):
                Path(tree.clear(str(directory))).mkdir()
    _link_generated(tree)
    return reader.config


def finish_base(root: str, search_path: str | None, user_base: str | None) -> tuple[str | None, BaseFindings]:
    """Adapt and inspect a base, in one sandbox."""
    return adapt_base(root, search_path), inspect_base(root, user_base)


def adapt_base(root: str, search_path: str | None) -> str | None:
    """Add the jobs' user, and return the path of the image's Python if it has one.

    This follows the build commands, which may create their own user with the same ID. The first entry wins.
    """
    tree = RootTree(root)
    _link_generated(tree)
    for path, line in (("/etc/passwd", JOB_USER), ("/etc/group", JOB_GROUP)):
        old = Path(tree.resolve(path))
        content = line.encode() + (old.read_bytes() if old.is_file() else b"")
        Path(tree.clear(path)).write_bytes(content)
    programs = (posixpath.join("/", directory, "python3") for directory in (search_path or SYSTEM_PATH).split(":"))
    return next((program for program in programs if Path(tree.resolve(program)).is_file()), None)


def inspect_base(root: str, user_base: str | None) -> BaseFindings:
    """Find the files that build commands and containers can use, but jobs cannot."""
    tree = RootTree(root)

    def list_entries(path: str) -> list[str]:
        try:
            return sorted(entry.name for entry in Path(tree.resolve(path)).iterdir() if entry.name.isprintable())
        except OSError, ImageBuildFailed:  # missing, or a symlink loop
            return []

    notes = [
        f"jobs do not see the base's files in {path}, because each job has its own {path}"
        for path in (WORK, CODE, HOME)
        if list_entries(path)
    ]
    nested = (".cache", ".local")
    home = {f"{parent}/{name}" for parent in nested for name in list_entries(f"{_BUILD_HOME}/{parent}")}
    home = home.union(list_entries(_BUILD_HOME)).difference(nested, _UNIMPORTANT)
    paths = (f"{_BUILD_HOME}/{name}" for name in sorted(home))
    if used := [path for path in paths if list_entries(path) or not is_directory(f"{root}{path}")]:
        notes.append(
            f"the home directory of jobs is not {_BUILD_HOME}, so they may not find {', '.join(used[:5])}; "
            f"pass --env HOME={_BUILD_HOME} if they need to"
        )
    return BaseFindings(notes, bool(list_entries(f"{user_base or f'{_BUILD_HOME}/.local'}/lib")))


def _link_generated(tree: RootTree) -> None:
    for path in LINKED_FILES:
        Path(tree.clear(path)).symlink_to(GENERATED + path)
