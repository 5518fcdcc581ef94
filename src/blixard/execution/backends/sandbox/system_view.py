"""The mounts that show the host's programs and Python environment."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from blixard.execution.backends.files.private_paths import create_mask
from blixard.execution.backends.sandbox import layout
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.backends.sandbox.package_records import find_record_directories, read_change_times
from blixard.execution.backends.sandbox.plan import BindMount
from blixard.execution.backends.sandbox.root import PRIVATE


class SystemView:
    """What sandboxes see of the host's prefixes. It is outdated once ``has_changed`` returns True."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._environments = environments = layout.find_environments()
        self._prefixes = (*layout.SYSTEM_PREFIXES, *environments)
        real = {os.path.realpath(prefix) for prefix in self._prefixes}
        watched = [*real, *(f"{prefix}/bin" for prefix in real), *(d for p in real for d in find_record_directories(p))]
        # The times are read first, so that a change during the listing is noticed.
        self._times = dict(zip(watched, read_change_times(watched), strict=True))
        self.binds = (*layout.system_binds(), *layout.interpreter_binds())
        inner = [bind.source for bind in self.binds if any(is_subpath(bind.source, prefix) for prefix in real)]
        watched = [*{os.path.dirname(path) for path in inner}, *(path for path in inner if "/etc/" in path)]
        self._times = dict(zip(watched, read_change_times(watched), strict=True)) | self._times
        self.revision = read_change_times(inner)
        """See ``SharedRoot.revision``."""
        self._enclosed = [prefix for prefix in environments if _is_enclosed(prefix, self.binds)]

    def has_changed(self) -> bool:
        """Return whether a part may have been added, removed or replaced."""
        return read_change_times(self._times) != tuple(self._times.values())

    def select(self, own: Sequence[BindMount]) -> tuple[BindMount, ...]:
        """Return the mounts to combine with a job's ``own``. Those decide about the paths that they cover.

        The exception is an environment inside a granted project. It stays read-only, since the worker runs its code.
        """
        granted = tuple(f"{bind.target.rstrip('/')}/" for bind in own)
        in_prefix = tuple(path for path in granted if path.startswith(tuple(f"{each}/" for each in self._prefixes)))
        binds = [
            bind for bind in self.binds if not f"{bind.target}/".startswith(granted if bind.is_empty else in_prefix)
        ]
        bases = []
        for prefix in (layout.SYSTEM, *self._environments):
            outer = [bind for bind in own if is_subpath(prefix, bind.target)]
            if any(bind.target == prefix for bind in outer):
                continue
            if outer and any(is_subpath(os.path.realpath(prefix), bind.source) for bind in outer):
                bases.append(BindMount(os.path.realpath(prefix), prefix))
            elif prefix in self._enclosed:
                bases.append(BindMount(create_mask(prefix, prefix, (*binds, *own), self._scratch), prefix))
        return (*binds, *bases)


def show_other_python(prefix: str, scratch: Path) -> tuple[BindMount, ...]:
    """Return the mounts for a Python that an image uses instead of the worker's."""
    binds = layout.environment_binds(prefix)
    covers = [BindMount(create_mask(prefix, prefix, binds, scratch), prefix)] if _is_enclosed(prefix, ()) else []
    return (*binds, *covers)


def _is_enclosed(prefix: str, binds: Sequence[BindMount]) -> bool:
    """Return whether an environment needs an empty directory below its parts.

    Inside another mount, that hides the rest. Inside a job's own directory, it keeps the parts from counting as the
    job's files.
    """
    return any(prefix.startswith(f"{outer}/") for outer in (*PRIVATE, *(bind.target for bind in binds)))
