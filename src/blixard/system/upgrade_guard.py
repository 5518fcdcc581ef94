"""Keeps servers and workers running while an upgrade replaces Blixard's files.

A module that is imported lazily after an upgrade could be missing, or incompatible with those already imported.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import os
import time
import zlib
from collections.abc import Iterable, Iterator

PRELOAD_DELAY_SECONDS = 2.0
"""Delay before preloading, so that it does not compete with startup."""
SCAN_SECONDS = 10.0
RESTART = "Blixard was upgraded: restart the server and any other process started before the upgrade"
OUTDATED = "Blixard's files were replaced after it started"
"""The problem that a worker reports if ``is_code_outdated``. Servers recognize this text."""
_PACKAGE = os.path.dirname(os.path.dirname(__file__))  # pathlib is too slow for hundreds of paths.
_fingerprints: list[int] = []
"""Fingerprint of the files at the time of preloading."""
_checksums: list[int] = []
"""Checksum of the modules' content at that time."""


async def preload_modules(modules: Iterable[str]) -> None:
    """After a short delay, run ``load_modules`` in a thread."""
    await asyncio.sleep(PRELOAD_DELAY_SECONDS)
    await asyncio.to_thread(load_modules, modules)


def were_files_replaced() -> bool:
    """Return whether Blixard's files have changed since ``load_modules`` recorded their fingerprint."""
    return bool(_fingerprints) and _fingerprint() != _fingerprints[0]


def is_code_outdated() -> bool:
    """Return whether the preloaded code has been replaced or removed. Reinstalling the same code does not count.

    This blocks, but is cheap to repeat: files are scanned every ``SCAN_SECONDS``, or when ``__init__.py`` is replaced.
    """
    try:
        changed_at = os.stat(f"{_PACKAGE}/__init__.py").st_ctime_ns
        return bool(_checksums) and _compare_code(changed_at, time.monotonic() // SCAN_SECONDS)
    except FileNotFoundError:  # An installer has removed the files, and jobs that import from them fail meanwhile.
        return bool(_checksums)
    except OSError:  # This process has no file descriptor to spare.
        return False


@functools.lru_cache(maxsize=1)
def _compare_code(*_cache_key: float) -> bool:
    return _checksum(_fingerprint()) != _checksums[0]


@functools.lru_cache(maxsize=1)
def _checksum(_cache_key: int) -> int:
    checksum = 0
    for path in sorted(_list_files(is_strict=True)):
        if path.endswith(".py"):
            with open(path, "rb") as file:
                checksum = zlib.crc32(file.read(), checksum)
    return checksum


def get_restart_hint(default: str) -> str:
    """Return the hint for an unresponsive Blixard process: ``default``, or advice to restart after an upgrade."""
    return RESTART if were_files_replaced() else default


def load_modules(modules: Iterable[str]) -> None:
    """Record a fingerprint of Blixard's files, and import the modules and whole packages that will be needed later."""
    import pkgutil  # Imported lazily: short commands never preload.

    _fingerprints.append(_fingerprint())
    with contextlib.suppress(OSError):
        _checksums.append(_checksum(_fingerprints[-1]))
    for name in modules:
        path = getattr(importlib.import_module(name), "__path__", [])
        for module in pkgutil.walk_packages(path, f"{name}."):
            importlib.import_module(module.name)


def _fingerprint() -> int:
    """Return a fingerprint that changes when a file is replaced, added or removed."""
    found = set()
    for path in _list_files():
        try:
            stat = os.stat(path)
        except FileNotFoundError:  # The file is being replaced.
            continue
        found.add((path, stat.st_ino, stat.st_mtime_ns))
    return hash(frozenset(found))


def _list_files(*, is_strict: bool = False) -> Iterator[str]:
    """Yield the paths of Blixard's files. With ``is_strict``, a folder that cannot be listed raises ``OSError``."""

    def on_error(error: OSError) -> None:
        if is_strict:
            raise error

    for folder, folders, files in os.walk(_PACKAGE, onerror=on_error):
        if "__pycache__" in folders:
            folders.remove("__pycache__")  # Python may write to __pycache__ at any time.
        for name in files:
            yield f"{folder}/{name}"
