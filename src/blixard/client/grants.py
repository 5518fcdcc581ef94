"""Parses path grants of the form PATH or PATH:PLACE, where PLACE is the mount path inside the job."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Sequence
from pathlib import Path

from blixard.domain.grants import Grants
from blixard.errors import InvalidRequest
from blixard.system.local_paths import is_url, parse_local_path
from blixard.system.platforms import IS_WINDOWS, to_posix


def find_working_directory(*paths: str) -> str | None:
    """Return the current directory if a relative path has no mount path, so that it also resolves inside the job."""
    relative = [path for path in paths if not to_posix(path).startswith(("/", "~"))]
    return str(Path.cwd()) if any(split_grant(path)[1] is None for path in relative) else None


def split_grant(text: str) -> tuple[str, str | None]:
    """Split PATH:PLACE into the host path and the mount path, or None. An existing path is never split."""
    path, _, mount_path = text.rpartition(":")
    if not path or not mount_path.startswith("/") or os.path.lexists(os.path.expanduser(text)):  # noqa: PTH111 -- see absolute()
        return text, None
    return path, posixpath.normpath(mount_path)


def make_absolute(text: str) -> str:
    """Make the host path of PATH or PATH:PLACE absolute, without resolving symlinks."""
    if is_url(text):  # It would be split into a relative path and a mount path.
        parse_local_path(text)
    path, mount_path = split_grant(to_posix(text))
    if path.startswith("/"):
        path = posixpath.normpath(path)
    elif IS_WINDOWS:
        hint = "grant an absolute path on the worker, such as /data, or upload local files as inputs"
        raise InvalidRequest(f"{text} is a path on this computer, which workers cannot access", hint=hint)
    else:
        path = os.path.abspath(os.path.expanduser(path))  # noqa: PTH100, PTH111 -- resolve() follows symlinks
    return path if mount_path is None else f"{path}:{mount_path}"


def make_grants(
    read: Sequence[str], write: Sequence[str], *, network: bool, hosts: tuple[str, ...], here: str | None
) -> Grants:
    """Build ``Grants`` from absolute paths. Raises ``InvalidRequest`` if a path has two different mount paths."""
    pairs = {text: split_grant(text) for text in (*read, *write)}
    places: dict[str, str] = {}
    for path, mount_path in pairs.values():
        if mount_path is not None and places.setdefault(path, mount_path) != mount_path:
            raise InvalidRequest(f"{path} has two mount paths: {places[path]} and {mount_path}", field="grants.places")
    return Grants(
        read=tuple(pairs[text][0] for text in read),
        write=tuple(pairs[text][0] for text in write),
        network=network,
        hosts=hosts,
        here=here,
        places=places,
    )
