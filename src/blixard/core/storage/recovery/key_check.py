"""Read which encryption keys a database needs, without migrating it."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

import apsw

from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.sqlite.existing import open_existing


def count_sealed(path: Path) -> dict[str, int]:
    """Return the number of encrypted values by key id. It is empty if the database is corrupt or lacks a table."""
    with suppress(apsw.Error), closing(open_existing(path)) as connection:
        rows = connection.execute(STATEMENTS["count_sealed_values"].sql)
        return {str(name): int(str(count)) for name, count in rows}
    return {}
