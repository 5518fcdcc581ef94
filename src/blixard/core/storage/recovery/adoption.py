"""What a store does when it finds itself in a copied file. Every process imports this, so its own imports are lazy."""

from __future__ import annotations

from pathlib import Path

import apsw

lazy from blixard.core.storage.recovery.backup_files import mark_omitted_outputs
lazy from blixard.core.storage.recovery.restart import prepare_copy


def adopt_copy(connection: apsw.Connection, *, logs: Path) -> None:
    prepare_copy(connection)
    mark_omitted_outputs(connection, logs)  # A tool such as Litestream restores only the database.
