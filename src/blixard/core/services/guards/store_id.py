"""The ID that tells a store from its copies, its restored backups and an empty directory at its path.

A cluster's ID is in ``cluster.json``. A single host derives its ID from a random file, which backups omit, and from the
identity of the database file, which no copy shares. A snapshot of the whole disk has the same ID as its original.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from pathlib import Path

from blixard.core.cluster.identity import load_identity
from blixard.errors import ConfigError
from blixard.filesystem import identify_file, write_private

SEED_FILE = "store.id"
_DATABASE = "blixard.db"


def find_store_id(data_dir: Path | None) -> str | None:
    """Return the ID of the store in a data directory, and assign one if it has none.

    Returns None if there is no database file, or if the first ID cannot be written, as on a full disk. A caller must
    treat that as doubt, and may ask again later.
    """
    if data_dir is None:
        return None
    if (node := load_identity(data_dir)) is not None:
        return node.cluster_id
    database = data_dir / _DATABASE
    try:
        file_identity = identify_file(database)
        seed = _load_seed(data_dir / SEED_FILE, database)
    except OSError:
        return None
    digest = hashlib.sha256(seed + file_identity.encode()).hexdigest()
    return f"store_{digest[:20]}"


def has_store(data_dir: Path) -> bool:
    return (data_dir / _DATABASE).exists() or load_identity(data_dir) is not None


def check_store_id(data_dir: Path, expected: str) -> None:
    """Raise ``ConfigError`` if ``storage.id`` is set and the directory has no store or another one."""
    if not expected or (found := find_store_id(data_dir)) == expected:
        return
    hint = "check that the volume is mounted and that storage.data_dir is correct"
    if found is None:
        raise ConfigError(
            f"storage.id is {expected}, but {data_dir} has no store that this user can identify",
            hint=f"{hint}; to create a new store, unset storage.id",
        )
    raise ConfigError(
        f"storage.id is {expected}, but {data_dir} has {found}",
        hint=f"{hint}; after a restore or a move, set BLIXARD_STORAGE__ID={found} here and on the workers",
    )


def _load_seed(path: Path, database: Path) -> bytes:
    if not path.exists():
        with contextlib.suppress(FileExistsError):
            write_private(path, secrets.token_bytes(16), replace=False)
        owner = database.stat()
        with contextlib.suppress(OSError):  # A command run by root must not lock the service out.
            os.chown(path, owner.st_uid, owner.st_gid)
    return path.read_bytes()
