"""Tells users which of their project's data files are uploaded, or why none are."""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from blixard.execution.bundling.archive import MAX_LISTED_FILES, ProjectFiles

MAX_REMEMBERED_FILES = 20_000
_EXCLUDE = "list files that jobs do not need in pyproject.toml, as exclude = [...] under [tool.blixard]"


def describe_upload(project: ProjectFiles) -> str | None:
    """Return a notice if the packages were left out, or have data files that this user was not told about before."""
    if project.problem is not None:
        hint = project.hint or _EXCLUDE
        return f"the project's packages are not uploaded, except for imported modules: {project.problem}; {hint}"
    new = _record_files(project.data) if project.data else []
    if not new:
        return None
    here = Path.cwd()
    shown = [path.relative_to(here) if path.is_relative_to(here) else path for path in new[:MAX_LISTED_FILES]]
    listed = ", ".join(map(str, shown))
    if len(new) > len(shown):
        listed += f" and {len(new) - len(shown):,} more"
    return f"the project's data files are uploaded with its code: {listed}; {_EXCLUDE}"


def _record_files(files: tuple[Path, ...]) -> list[Path]:
    """Record files in the user's cache, and return those that are new to it. Without a usable cache, all are."""
    new = {hashlib.sha256(os.fsencode(path)).hexdigest()[:16]: path for path in files}
    with contextlib.suppress(OSError, RuntimeError):  # RuntimeError: the user has no home directory.
        record = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "blixard", "reported-uploads")
        known = record.read_text("ascii", "ignore").split() if record.exists() else []
        for key in known:
            new.pop(key, None)
        if new:
            record.parent.mkdir(parents=True, exist_ok=True)
            record.write_text("\n".join([*known, *new][-MAX_REMEMBERED_FILES:]), "ascii")
    return list(new.values())
