"""Detect a WAL that was deleted after a server crashed. SQLite would silently open the older state.

A server keeps an empty marker file with the database file's modification time. Any program that recovers the WAL writes
to the database file before it deletes the WAL. If the WAL is gone and the times still match, nothing has recovered it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from blixard.core.storage.sqlite.existing import get_file_size

_IN_USE = "-in-use"
_LOST = "-lost-writes"
LOSS = (
    "blixard.db-wal was deleted after a server crashed, emptied, or omitted from a copy, so the latest acknowledged "
    "writes are lost"
)
REMEDY = f"resubmit any missing jobs, then run `rm blixard.db{_LOST}` in the data directory"


def mark_in_use(database: Path, modified_ns: int) -> None:
    """Record that the database file, as it was at this time, is incomplete without its WAL."""
    marker = Path(f"{database}{_IN_USE}")
    with suppress(OSError):  # A full disk must not stop the server.
        marker.touch(0o600)
        os.utime(marker, ns=(modified_ns, modified_ns))


def unmark_in_use(database: Path) -> None:
    with suppress(OSError):
        Path(f"{database}{_IN_USE}").unlink()


def mark_lost(database: Path) -> None:
    with suppress(OSError):
        Path(f"{database}{_IN_USE}").replace(f"{database}{_LOST}")


def record_loss(database: Path) -> bool:
    """Keep the evidence of a deleted WAL, which opening the database destroys. Return whether there was any."""
    if not _is_wal_missing(database):
        return False
    mark_lost(database)
    return True


def has_lost_writes(database: Path) -> bool:
    """Return whether a WAL was deleted, and the operator has not dismissed that. Records a new loss."""
    has_wal = Path(f"{database}-wal").exists()  # That of an open database can be empty after a checkpoint.
    return (not has_wal and record_loss(database)) or Path(f"{database}{_LOST}").exists()


def _is_wal_missing(database: Path) -> bool:
    try:
        marked_ns = Path(f"{database}{_IN_USE}").stat().st_mtime_ns
        return not get_file_size(Path(f"{database}-wal")) and database.stat().st_mtime_ns == marked_ns
    except OSError:
        return False
