"""Which features each platform has, and what clients do differently on Windows."""

from __future__ import annotations

import os
import re
import sys

from blixard.errors import InvalidRequest, NotSupportedHere

IS_LINUX = sys.platform == "linux"
IS_MACOS = sys.platform == "darwin"
IS_WINDOWS = sys.platform == "win32"
FINDER_FILE = ".DS_Store"
"""The Finder of macOS leaves this file in any directory that it shows."""
REMOTE_SIGKILL = 9
"""The signal's number on workers. Windows has no ``signal.SIGKILL``."""
USE_A_SERVER = (
    "start a server with `docker compose up` in Blixard's deploy/ directory, and set BLIXARD_SERVER and BLIXARD_TOKEN "
    "(see docs/how-to/containers.md)"
)
USE_LINUX = f"run Blixard in {'WSL 2' if IS_WINDOWS else 'a Linux virtual machine'}, or {USE_A_SERVER}"
_SPECIAL_ON_WINDOWS = r'(?i)[\\:*?"<>|]|[. ]$|^(CON|CONIN\$|CONOUT\$|PRN|AUX|NUL|(COM|LPT)[0-9¹²³]) *(\.|$)'
"""Separators, drives, streams and devices. Windows also strips trailing dots and spaces."""


def require_linux(feature: str, hint: str = USE_LINUX) -> None:
    if not IS_LINUX:
        raise NotSupportedHere(f"{feature} requires Linux", hint=hint)


def require_unix(feature: str, hint: str = USE_LINUX) -> None:
    if not (IS_LINUX or IS_MACOS):
        raise NotSupportedHere(f"{feature} requires Linux or macOS", hint=hint)


def to_posix(path: str) -> str:
    """Return a local path with forward slashes, as workers expect."""
    return path.replace("\\", "/") if IS_WINDOWS else path


def check_download_name(name: str) -> str:
    """Return a relative path that a job chose. Raises ``InvalidRequest`` if it would not be an ordinary file here."""
    if IS_WINDOWS and any(re.search(_SPECIAL_ON_WINDOWS, part) for part in name.split("/")):
        hint = "download this file on its own, to a path that you choose"
        raise InvalidRequest(f"{name!r} is not a safe file name on Windows", field="name", hint=hint)
    return name


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Like ``os.pread``. On Windows, only one thread may use the file at a time."""
    if not IS_WINDOWS:
        return os.pread(descriptor, size, offset)
    before = os.lseek(descriptor, 0, os.SEEK_CUR)
    try:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)
    finally:
        os.lseek(descriptor, before, os.SEEK_SET)
