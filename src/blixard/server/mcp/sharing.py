"""Decides which host paths an agent may copy."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from blixard.client.grants import split_grant
from blixard.errors import Conflict, Forbidden, InvalidRequest
from blixard.server.mcp.limits import AgentLimits


def real_path(path: str) -> Path:
    """Expand ``~`` and resolve symlinks in a path."""
    return Path(os.path.expanduser(path)).resolve()  # noqa: PTH111 - Path.expanduser() raises RuntimeError for an unknown home


def check_intended(option: str, paths: Iterable[str]) -> None:
    """Raise ``InvalidRequest`` for a relative path that contains the home directory.

    Desktop applications start MCP servers in ``/`` or the home directory, where ``.`` would share everything.
    """
    for path, _ in map(split_grant, paths):
        if not Path(path).is_absolute() and (not path or real_path("~").is_relative_to(real_path(path))):
            raise InvalidRequest(
                f"`{option} {path or repr(path)}` would share all of {real_path(path)}",
                field=option,
                hint=f"use an absolute path in the MCP client's configuration: {option} /home/NAME/PROJECT",
            )


def resolve_shared_path(path: str, limits: AgentLimits) -> Path:
    """Resolve a path, and raise ``Forbidden`` unless it is inside a shared directory.

    A relative path starts in the working directory or, if the result is not shared, in a shared directory.
    """
    if "\0" in path:
        raise InvalidRequest(f"{path!r} is not a path: it contains a NUL character")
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
    hint = limits.option_hint("share-dir", "DIR")
    raise Forbidden(
        "; ".join([f"{found} is not shared with you", *others]),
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
