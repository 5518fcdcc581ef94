"""Decides which host paths an agent may copy."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from blixard.client.grants import split_grant
from blixard.errors import Conflict, Forbidden, InvalidRequest
from blixard.server.mcp.limits import AgentLimits

ABSOLUTE_PATH_HINT = (
    "use the directory's absolute path in the MCP client's configuration: blixard mcp --share-dir /home/NAME/PROJECT"
)


def real_path(path: str) -> Path:
    """Expand ``~`` and resolve symlinks in a path."""
    return Path(os.path.expanduser(path)).resolve()  # noqa: PTH111 - Path.expanduser() raises RuntimeError for an unknown home


def is_shareable(path: str) -> bool:
    """Return whether the user can have intended this path. An absolute path is always accepted.

    Desktop applications start MCP servers in ``/`` or the home directory, where ``.`` would share everything.
    """
    return Path(path).is_absolute() or (path != "" and not real_path("~").is_relative_to(real_path(path)))


def filter_shared(option: str, paths: Iterable[str], withheld: list[str]) -> list[str]:
    """Return the intended paths, and append an explanation for each of the others to ``withheld``."""
    intended = []
    for text in paths:
        path, _ = split_grant(text)
        if is_shareable(path):
            intended.append(text)
        else:
            withheld.append(f"`{option} {path or repr(path)}` resolves to {real_path(path)} here, so it is ignored")
    return intended


def resolve_shared_path(path: str, limits: AgentLimits) -> Path:
    """Resolve a path, and raise ``Forbidden`` unless it is inside a shared directory.

    A relative path starts in the working directory or, if the result is not shared, in a shared directory.
    """
    try:
        found = real_path(path)
    except FileNotFoundError as error:
        raise Conflict(f"{path} is in a directory that was deleted", hint="use an absolute path") from error
    directories = limits.shared or ()
    if any(found.is_relative_to(directory) for directory in directories):
        return found
    if path and not path.startswith("~") and (inside := _find_in_directories(path, directories)):
        return inside
    shared = [f"{each}{'' if each.exists() else ' (moved or deleted since)'}" for each in directories]
    others = [f"shared directories: {', '.join(shared)}"] if shared else []
    hint = f"ask the user to {ABSOLUTE_PATH_HINT}" if limits.withheld else limits.option_hint("share-dir", "DIR")
    raise Forbidden(
        "; ".join([f"{found} is not shared with you", *others, *limits.withheld]),
        hint=f"use a path in a shared directory, or {hint}" if shared else hint,
    )


def _find_in_directories(path: str, directories: Iterable[Path]) -> Path | None:
    """Resolve a relative path in the only directory that has it, or else in the only one that could."""
    resolved = {directory: (directory / path).resolve() for directory in directories if directory.is_dir()}
    inside = {found for directory, found in resolved.items() if found.is_relative_to(directory)}
    candidates = sorted(filter(Path.exists, inside)) or sorted(inside)
    if len(candidates) > 1:
        raise InvalidRequest(f"{path} could be {' or '.join(map(str, candidates))}", hint="use an absolute path")
    return candidates[0] if candidates else None
