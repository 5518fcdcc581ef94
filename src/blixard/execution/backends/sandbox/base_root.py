"""Plan the mounts that put a base image in place of the host's system directories.

The image's files are untrusted. They are only listed here, and its symlinks are copied but never followed.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator

import msgspec

from blixard.domain.artifact import has_surrogates
from blixard.execution.backends.outcomes import AttemptRefused, refused_outcome
from blixard.execution.backends.sandbox import seccomp
from blixard.execution.backends.sandbox.layout import RESOLVER, is_subpath
from blixard.execution.backends.sandbox.plan import (
    CODE,
    GENERATED,
    HOME,
    TEMPORARY,
    WORK,
    BindMount,
    SandboxPlan,
    SymbolicLink,
    TextFile,
)
from blixard.execution.backends.sandbox.syscalls import BUILD_RULES

MAX_MOUNTS = 2000
LINKED_FILES = ("/etc/hosts", RESOLVER)
"""The files that depend on a job's network access. In a base image, they are symlinks into ``GENERATED``."""
_APT_SETTINGS = TextFile(f"{GENERATED}/apt.conf", 'APT::Sandbox::User "root";\nDpkg::Use-Pty "0";\n')
"""Without these, apt notices that it cannot switch to its own user, and fills the output with progress lines."""
BUILD_VARIABLES = {"HOME": "/root", "DEBIAN_FRONTEND": "noninteractive", "APT_CONFIG": _APT_SETTINGS.target}
_OWN = ("/dev", "/proc", "/sys", "/run", TEMPORARY, WORK, HOME, CODE)
"""Directories that a sandbox never takes from its base image."""


def add_base(plan: SandboxPlan, root: str, *, is_writable: bool) -> SandboxPlan:
    """Add the base image in ``root`` to a plan that has none of the host's system directories.

    A read-only directory has no room for new mount points, so the directories above the plan's own mounts are mounted
    entry by entry. Raises ``AttemptRefused`` for a mount point below one of the image's symlinks or files.
    """
    files = tuple(TextFile(GENERATED + file.target, file.text) for file in plan.files if file.target in LINKED_FILES)
    plan = msgspec.structs.replace(plan, files=files, moved_library=None)
    if is_writable:
        return msgspec.structs.replace(
            plan,
            writable_root=os.path.realpath(root),
            files=(*files, _APT_SETTINGS),
            limit_files=(),
            seccomp=seccomp.compile_filter(seccomp.host_architecture(), BUILD_RULES),
            limits=msgspec.structs.replace(plan.limits, bounds_files=False),
        )
    places = {bind.target for bind in plan.binds if not any(is_subpath(bind.target, own) for own in _OWN)}
    entries = list(itertools.islice(_list_entries(os.path.realpath(root), "", places), MAX_MOUNTS + 1))
    if len(entries) > MAX_MOUNTS:
        raise _refusal_error(f"the base image has more than {MAX_MOUNTS} files in / or next to the granted paths")
    binds = (*plan.binds, *(entry for entry in entries if isinstance(entry, BindMount)))
    links = (*plan.links, *(entry for entry in entries if isinstance(entry, SymbolicLink)))
    return msgspec.structs.replace(plan, binds=binds, links=links)


def _list_entries(root: str, directory: str, places: set[str]) -> Iterator[BindMount | SymbolicLink]:
    with os.scandir(root + directory) as entries:
        for entry in entries:
            path = f"{directory}/{entry.name}"
            if path in places or path in _OWN or has_surrogates(path):
                continue
            inner = {place for place in places if is_subpath(place, path)}
            holds_own = any(is_subpath(own, path) for own in _OWN)
            if (inner or holds_own) and entry.is_dir(follow_symlinks=False):
                yield from _list_entries(root, path, inner)
            elif holds_own:
                continue
            elif inner:
                raise _refusal_error(
                    f"{min(inner)} cannot be mounted, because {path} is a symlink or file in the base image"
                )
            elif not entry.is_symlink():
                yield BindMount(entry.path, path)
            elif not has_surrogates(target := os.readlink(entry)):
                yield SymbolicLink(path, target)


def _refusal_error(message: str) -> AttemptRefused:
    hint = "choose another mount point with PATH:MOUNT, such as --allow-read /srv/data:/data"
    return AttemptRefused(refused_outcome("GrantRefused", message, hint=hint))
