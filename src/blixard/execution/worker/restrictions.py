"""The restrictions that only the worker can know of: those of its own settings and of its place."""

from __future__ import annotations

import os
from pathlib import Path

from blixard.domain.requirements import STRENGTH, Isolation
from blixard.errors import BlixardError, ConfigError
lazy from blixard.core.cluster.store_lookup import find_store_id, has_store
lazy from blixard.execution.worker.attempt_table import BackendTable
lazy from blixard.protocol.workers import StoreLocation


def drop_weaker_backends(backends: BackendTable, minimum: Isolation) -> BackendTable:
    """Return the backends for ``minimum`` and stronger levels. Raises ``ConfigError`` if that leaves none."""
    kept = {key: backend for key, backend in backends.items() if STRENGTH[key[1]] >= STRENGTH[minimum]}
    if not kept:
        raise ConfigError(
            f"sandbox.minimum_isolation is {minimum}, which this worker does not provide",
            hint="lower the setting for this worker, or run `blixard doctor` to see what is missing",
        )
    return kept


def can_open(store: StoreLocation, own_directory: Path | None) -> bool:
    """Return whether this user can open the server's store, at the server's path or in the worker's data directory.

    The ID decides, because containers and hosts often have different directories at the same path.
    """
    if own_directory is not None and _has_store(own_directory, store.id):
        return True
    return _has_store(Path(store.path), store.id)


def _has_store(directory: Path, store_id: str | None) -> bool:
    if not os.access(directory, os.R_OK | os.X_OK):
        return False
    try:
        return has_store(directory) and (store_id is None or find_store_id(directory) in (store_id, None))
    except BlixardError, OSError:
        return True  # The directory is open to this user, and may be the server's.
