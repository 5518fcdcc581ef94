"""Tells users which of their project's data files are uploaded, or why none are."""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from blixard.execution.bundling.archive import MAX_LISTED_FILES, ProjectFiles

MAX_REMEMBERED_FILES = 20_000
_EXCLUDE = "list files that jobs do not need in pyproject.toml, as exclude = [...] under [tool.blixard]"
_INCLUDE = "list those that jobs need in pyproject.toml, as include-hidden = [...] under [tool.blixard]"
_IGNORED = "add those that jobs need with --include (in Python: include)"
_LINKS = "to upload one, add it with --include (in Python: include), or replace it with a copy"


def describe_upload(project: ProjectFiles) -> str | None:
    """Return a notice if the packages were left out, or have data or omitted files that are new to this user."""
    if project.problem is not None:
        hint = project.hint or _EXCLUDE
        return f"the project's packages are not uploaded, except for imported modules: {project.problem}; {hint}"
    notices = []
    if new := _record_files(project.data):
        notices.append(f"the project's data files are uploaded with its code: {_format_paths(new)}; {_EXCLUDE}")
    if new := _record_files(project.hidden, prefix=b"hidden:"):  # If one is included later, that is reported too.
        notices.append(f"the project's hidden files are not uploaded: {_format_paths(new)}; {_INCLUDE}")
    if new := _record_files(project.ignored, prefix=b"ignored:"):
        notices.append(f"files that Git ignores are uploaded only if included: {_format_paths(new)}; {_IGNORED}")
    if new := _record_files(project.links, prefix=b"link:"):
        listed = _format_paths(new, limit=len(new))
        notices.append(f"links to hidden, ignored or excluded files are not uploaded: {listed}; {_LINKS}")
    return "; also, ".join(notices) or None


def _format_paths(paths: list[Path], limit: int = MAX_LISTED_FILES) -> str:
    here = Path.cwd()
    shown = [path.relative_to(here) if path.is_relative_to(here) else path for path in paths[:limit]]
    listed = ", ".join(map(str, shown))
    if len(paths) > len(shown):
        listed += f" and {len(paths) - len(shown):,} more"
    return listed


def _record_files(files: tuple[Path, ...], prefix: bytes = b"") -> list[Path]:
    """Record files in the user's cache, and return those that are new to it. Without a usable cache, all are."""
    if not files:
        return []
    new = {hashlib.sha256(prefix + os.fsencode(path)).hexdigest()[:16]: path for path in files}
    with contextlib.suppress(OSError, RuntimeError):  # RuntimeError: the user has no home directory.
        record = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "blixard", "reported-uploads")
        known = record.read_text("ascii", "ignore").split() if record.exists() else []
        for key in known:
            new.pop(key, None)
        if new:
            record.parent.mkdir(parents=True, exist_ok=True)
            record.write_text("\n".join([*known, *new][-MAX_REMEMBERED_FILES:]), "ascii")
    return list(new.values())
