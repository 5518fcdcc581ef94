"""Keeps servers and workers running while an upgrade replaces Blixard's files.

A module that is imported lazily after an upgrade could be missing, or incompatible with those already imported.
"""

from __future__ import annotations

import asyncio
import importlib
import os
from collections.abc import Iterable

PRELOAD_DELAY_SECONDS = 2.0
"""Delay before preloading, so that it does not compete with startup."""
RESTART = "Blixard was upgraded: restart the server and any other process started before the upgrade"
_HERE = os.path.dirname(__file__)  # noqa: PTH120 -- pathlib is too slow for hundreds of paths
_fingerprints: list[int] = []
"""Fingerprint of the files at the time of preloading."""


async def preload_modules(modules: Iterable[str]) -> None:
    """After a short delay, record a fingerprint of Blixard's files and preload modules that will be needed later.

    A package is preloaded with all of its modules.
    """
    await asyncio.sleep(PRELOAD_DELAY_SECONDS)
    await asyncio.to_thread(_load, modules)


def were_files_replaced() -> bool:
    """Return whether Blixard's files have changed since ``preload_modules`` recorded their fingerprint."""
    return bool(_fingerprints) and _fingerprint() != _fingerprints[0]


def get_restart_hint(default: str) -> str:
    """Return the hint for an unresponsive Blixard process: ``default``, or advice to restart after an upgrade."""
    return RESTART if were_files_replaced() else default


def _load(modules: Iterable[str]) -> None:
    import pkgutil  # Imported lazily: short commands never preload.

    _fingerprints.append(_fingerprint())
    for name in modules:
        path = getattr(importlib.import_module(name), "__path__", [])
        for module in pkgutil.walk_packages(path, f"{name}."):
            importlib.import_module(module.name)


def _fingerprint() -> int:
    """Return a fingerprint that changes when a file is replaced, added or removed."""
    found = set()
    for folder, folders, files in os.walk(_HERE):
        if "__pycache__" in folders:
            folders.remove("__pycache__")  # Python may write to __pycache__ at any time.
        for name in files:
            try:
                stat = os.stat(f"{folder}/{name}")  # noqa: PTH116 -- as above
            except FileNotFoundError:  # The file is being replaced.
                continue
            found.add((folder, name, stat.st_ino, stat.st_mtime_ns))
    return hash(frozenset(found))
