"""What a copy may take from an untrusted sandbox, and what it reports as skipped."""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Container

from blixard.errors import InvalidRequest
from blixard.protocol.boxes import FileView

OUTER_LINKS = "Skipped links that leave the directory"
SPECIAL_FILES = "Skipped sockets, pipes and devices"
MAX_SHOWN_NAME = 300


def name_error(name: str) -> InvalidRequest:
    return InvalidRequest(
        f"cannot copy {name[:MAX_SHOWN_NAME]!r}, because the name is not UTF-8",
        hint="rename it, or copy an archive of the directory",
    )


def check_entry(entry: FileView) -> None:
    """Raise ``InvalidRequest`` unless the entry has a plain name that arrived unchanged."""
    if entry.name in ("", ".", "..") or "/" in entry.name or "\0" in entry.name + (entry.target or ""):
        raise InvalidRequest(f"the sandbox listed the invalid name {entry.name[:MAX_SHOWN_NAME]!r}")
    for text in (entry.name, entry.target or ""):
        if entry.is_lossy and "\N{REPLACEMENT CHARACTER}" in text:
            raise name_error(text)


def limit_mode(mode: int, existing: int | None) -> int:
    """Return the mode for a copy. It has no set-ID bits, and opens an ``existing`` file to nobody new."""
    if existing is None:
        return mode & 0o1777
    return mode & (existing & 0o077 | 0o1700 | (existing & 0o044) >> 2) | existing & stat.S_ISVTX


def confine_link(root: str, name: str, text: str, links: Container[str]) -> str | None:
    """Return a text for the link ``name`` below the sandbox's directory ``root``, or None if it leaves that directory.

    ``links`` has the relative paths of all links there. In the result, ``..`` occurs only at the start, where it
    climbs real directories. No chain of such links leaves the copy, whatever later copies add to it.
    """
    directory = posixpath.dirname(name)
    is_absolute = text.startswith("/")
    start, rest = ("", posixpath.relpath(text, _to_absolute(root))) if is_absolute else (directory, text)
    reached = start.split("/") if start else []
    has_descended = is_irregular = False
    for part in rest.split("/"):
        if part == "..":
            if not reached or any("/".join(reached[: end + 1]) in links for end in range(len(reached))):
                return None
            reached.pop()
            is_irregular |= has_descended
        elif part not in ("", "."):
            reached.append(part)
            has_descended = True
    if is_absolute or is_irregular:
        return posixpath.relpath("/" + "/".join(reached), f"/{directory}")
    return text


def _to_absolute(path: str) -> str:
    if path == "~" or path.startswith("~/"):
        path = f"/home/job{path[1:]}"
    return posixpath.join("/work", path)
