"""What a data directory records about its backups. The records are files, so a restored store has none."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TypeVar

import msgspec

from blixard.system.filesystem import write_private

LAST_BACKUP = "backup.time"
"""Holds the time of the last complete backup, in microseconds."""
SERIES = "backup.series"
"""Holds the names of the backups that ``backup --keep`` may delete."""
T = TypeVar("T")


def read_record(path: Path, kind: type[T]) -> T | None:
    """Return a record, or None if it is missing or unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError, msgspec.DecodeError:
        return None


def write_record(path: Path, value: object) -> bool:
    """Write a record, and return whether that worked. A full or read-only data directory must not prevent a backup."""
    try:
        write_private(path, msgspec.json.encode(value))
    except OSError:
        return False
    with contextlib.suppress(OSError):  # The service must be able to read what root has recorded.
        owner = path.parent.stat()
        os.lchown(path, owner.st_uid, owner.st_gid)
    return True
