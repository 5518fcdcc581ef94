"""Cache the results of slow checks across processes: sandbox support, file checksums and program versions."""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path

import msgspec

NAME = "findings.json"
MAX_FINDINGS = 256
MAX_FILE_BYTES = 1024 * 1024
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_WRITING = threading.Lock()


class _ProbeCacheFile(msgspec.Struct, frozen=True):
    """The cache file. ``found`` maps each question to its stamp and answer, most recent last."""

    boot: str
    found: dict[str, tuple[str, str]]


class ProbeCache:
    """A thread-safe cache of check results, stored in ``directory``.

    An entry is valid until its stamp changes or the host reboots, because a power failure can corrupt written files. If
    the directory is not writable, entries are cached for this process only.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / NAME
        self._own: dict[str, tuple[str, str]] = {}

    def get(self, key: str, stamp: str) -> str | None:
        """Return the cached answer if it was recorded with exactly this stamp, otherwise None."""
        found = self._own.get(key) or self._read().get(key)
        return found[1] if found is not None and found[0] == stamp else None

    def put(self, key: str, stamp: str, value: str = "") -> None:
        self._own[key] = stamp, value
        temporary = self._path.with_name(f".{NAME}.{os.urandom(4).hex()}")
        with _WRITING, contextlib.suppress(OSError):
            found = self._read()
            found.pop(key, None)
            latest = [*found.items(), (key, (stamp, value))][-MAX_FINDINGS:]
            self._path.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_bytes(msgspec.json.encode(_ProbeCacheFile(_boot_id(), dict(latest))))
            temporary.replace(self._path)

    def _read(self) -> dict[str, tuple[str, str]]:
        """Return the entries recorded since boot. Concurrent processes may lose an entry, and then recompute it."""
        try:
            with self._path.open("rb") as file:
                cached = msgspec.json.decode(file.read(MAX_FILE_BYTES), type=_ProbeCacheFile)
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
            return {}
        return cached.found if cached.boot == _boot_id() else {}


def file_stamp(*files: str | Path | int) -> str:
    """Return a stamp that changes whenever one of these files (paths or descriptors) changes. Raises ``OSError``."""
    return " ".join(map(_format_stamp, map(os.stat, files)))


def _format_stamp(found: os.stat_result) -> str:
    # Unlike mtime, ctime cannot be set back.
    return f"{found.st_dev}:{found.st_ino}:{found.st_size}:{found.st_mtime_ns}:{found.st_ctime_ns}"


def _boot_id() -> str:
    return _BOOT.read_text().strip() if _BOOT.exists() else ""  # Linux only
