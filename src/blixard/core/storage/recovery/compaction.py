"""Rewrite a database without its free pages, in a form that can shrink while it is in use."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import apsw
import msgspec

from blixard.core.storage.free_pages import PAGE_BYTES
from blixard.core.storage.litestream import describe_users
from blixard.core.storage.sqlite.existing import open_existing
from blixard.core.storage.sqlite.sqlite_errors import translate_error
from blixard.domain.text.quantities import format_size
from blixard.errors import Conflict, StoreFull


class Compaction(msgspec.Struct, frozen=True):
    """The size of a database before and after it was compacted."""

    bytes_before: int
    bytes_after: int


def compact_database(path: Path) -> Compaction:
    """Compact a database in one transaction, so that an interruption changes nothing.

    Raises ``Conflict`` if another process has it open, ``StoreFull`` or ``StoreUnavailable``.
    """
    try:
        with closing(open_existing(path)) as connection:
            connection.pragma("locking_mode", "EXCLUSIVE")
            before = connection.pragma("page_count") * PAGE_BYTES
            used = before - connection.pragma("freelist_count") * PAGE_BYTES
            try:
                connection.pragma("auto_vacuum", "INCREMENTAL")
                connection.execute("VACUUM")
            except apsw.FullError as error:
                raise _no_space_error(path, used) from error
            return Compaction(before, connection.pragma("page_count") * PAGE_BYTES)
    except apsw.BusyError as error:
        raise Conflict(f"another process is using {path}", hint=f"stop {describe_users(path.parent)} first") from error
    except apsw.Error as error:
        raise translate_error(error, path=str(path), statement="compact") from error


def _no_space_error(path: Path, used: int) -> StoreFull:
    return StoreFull(
        f"compacting needs {format_size(used)} in {path.parent}, and the same in the temporary directory",
        hint="delete jobs with `blixard prune`, free up disk space, or set TMPDIR to a directory on a larger disk",
    )
