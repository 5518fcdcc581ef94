"""The patterns of the argument ``exclude``."""

from __future__ import annotations

import fnmatch
import posixpath
from collections.abc import Sequence


def is_excluded(path: str, patterns: Sequence[str]) -> bool:
    """Return whether a relative path matches a pattern. As in Git, one without a slash matches a name at any depth."""
    for pattern in patterns:
        wanted = pattern.rstrip("/").removeprefix("**/")
        subject = path if "/" in wanted else posixpath.basename(path)
        wanted = wanted.removeprefix("./").removeprefix("/")
        is_nested = pattern.startswith("**/") and fnmatch.fnmatchcase(path, f"*/{wanted}")
        # A literal name may contain brackets.
        if subject == wanted or fnmatch.fnmatchcase(subject, wanted) or is_nested:
            return True
    return False
