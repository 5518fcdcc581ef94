"""Translate the symlinks in a job's output directory into the names of the files that they point to.

No privileged process opens a file through a job's link. Each link is replaced by a placeholder with its target's name,
and the worker looks that name up among the regular files that it stores anyway.
"""

from __future__ import annotations

import os
import posixpath

from blixard.domain.artifact import OUTPUT
from blixard.execution.backends.sandbox.plan import OWN_WORK, WORK

_DEAD_END = "/dev/null/"
"""The start of a placeholder's text. This is not a directory, so nothing can be reached through a placeholder."""
_SANDBOX_PATHS = f"{WORK}/{OUTPUT}/", f"{OWN_WORK}/{OUTPUT}/"
_MAX_STEPS = 256
"""The path components to resolve for one link. This also ends loops."""


def resolve_link(output: str, name: str) -> str:
    """Return the name in ``output`` to which a link leads, or "". The job must have seen this process's file system."""
    prefix = os.path.realpath(output) + "/"
    try:
        path = os.path.realpath(prefix + name)
    except (OSError, RecursionError):
        return ""
    return path.removeprefix(prefix) if path.startswith(prefix) else ""


def resolve_sandbox_link(output: int, name: str) -> str:
    """Like ``resolve_link``, for the open output directory of a sandbox or VM. Reads nothing outside it."""
    path = _SANDBOX_PATHS[0]
    pending = name.split("/")[::-1]
    for _ in range(_MAX_STEPS):
        if not pending:
            return _get_name(path)
        path = posixpath.normpath(posixpath.join(path, pending.pop()))
        try:
            text = os.readlink(_get_name(path), dir_fd=output)
        except OSError:  # The path is not a link, or is outside the directory.
            continue
        path = "/" if text.startswith("/") else posixpath.dirname(path)
        pending += text.split("/")[::-1]
    return ""


def _get_name(path: str) -> str:
    return next((path.removeprefix(prefix) for prefix in _SANDBOX_PATHS if path.startswith(prefix)), "")


def format_link_placeholder(target: str) -> str:
    return _DEAD_END + target


def make_link_placeholder(path: str, target: str) -> None:
    """Create the placeholder for a link to the name ``target``, which may be "". Raises ``OSError``."""
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    os.symlink(format_link_placeholder(target), path)


def read_link_placeholder(directory: int, name: str) -> str:
    """Return the target's name, which is untrusted. Raises ``OSError``."""
    text = os.readlink(name, dir_fd=directory)
    return text.removeprefix(_DEAD_END) if text.startswith(_DEAD_END) else ""
