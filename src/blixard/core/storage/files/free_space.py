"""Check that a blob fits on a disk before it is transferred."""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
from pathlib import Path

from blixard.domain.rules.limits import LARGE_ARTIFACT_BYTES, MIB
from blixard.domain.text.quantities import format_sizes
from blixard.errors import StoreFull
from blixard.system.filesystem import translate_os_errors

DATABASE_BYTES = 64 * MIB
"""A blob above ``LARGE_ARTIFACT_BYTES`` must leave this much of the disk to the database."""
AMPLE_SPOOL_BYTES = 4096 * MIB
"""With this much free space, uploads avoid the temporary directory, which is often in memory."""


def measure_free(directory: Path) -> int:
    """Return the free bytes on the disk of a directory, which need not exist yet. Raises ``OSError``."""
    try:
        disk = shutil.disk_usage(directory)
    except FileNotFoundError:
        return measure_free(directory.absolute().parent)
    return disk.free if disk.total else sys.maxsize  # Some file systems report no size.


def choose_spool_directory(preferred: Path) -> Path:
    """Return ``preferred``, unless it is short of space and the temporary directory has more."""
    with contextlib.suppress(OSError):  # A read-only container may have no temporary directory.
        temporary = Path(tempfile.gettempdir())
        if measure_free(preferred) < min(AMPLE_SPOOL_BYTES, measure_free(temporary)):
            return temporary
    return preferred


def check_space(directory: Path, size: int, *, reserve: int = 0, promised: int = 0) -> None:
    """Raise ``StoreFull`` unless a blob leaves ``reserve`` bytes free, after those ``promised`` to other blobs."""
    if size > LARGE_ARTIFACT_BYTES:
        reserve = max(reserve, DATABASE_BYTES)
    with translate_os_errors(directory, "the blobs"):
        available = max(measure_free(directory) - reserve - promised, 0)
    if size > available:
        needed, left = format_sizes(size, available)
        raise StoreFull(
            f"the disk is too full for a file of {needed}: {directory} has room for {left}",
            hint="free up space on that disk, for example with `blixard prune --unused`",
        )
