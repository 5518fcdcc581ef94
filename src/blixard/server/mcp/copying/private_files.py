"""Blixard's own data and credentials, which sharing a directory above them does not share."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path


class PrivateFiles:
    """All paths are resolved. As with a grant, the user can share a private directory by naming it."""

    def __init__(self, private: Iterable[str] = (), shared: Iterable[Path] = ()) -> None:
        # Some volumes ignore the case of names.
        self._private = {path.casefold() for path in private}
        self._shared = set(map(os.fspath, shared))

    def __contains__(self, path: Path) -> bool:
        for each in map(os.fspath, (path, *path.parents)):
            if each in self._shared:
                return False
            if each.casefold() in self._private:
                return True
        return False


NO_PRIVATE_FILES = PrivateFiles()
