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

from blixard.system.filesystem import identify_file, write_private

SEED_FILE = "store.id"
DATABASE = "blixard.db"


def find_standalone_id(data_dir: Path) -> str | None:
    """Return the ID of a standalone host's store, and assign one if it has none.

    Returns None if there is no database file, or if the first ID cannot be written, as on a full disk. A caller must
    treat that as doubt, and may ask again later.
    """
    database = data_dir / DATABASE
    try:
        file_identity = identify_file(database)
        seed = _load_seed(data_dir / SEED_FILE, database)
    except OSError:
        return None
    digest = hashlib.sha256(seed + file_identity.encode()).hexdigest()
    return f"store_{digest[:20]}"


def _load_seed(path: Path, database: Path) -> bytes:
    if not path.exists():
        with contextlib.suppress(FileExistsError):
            write_private(path, secrets.token_bytes(16), replace=False)
        owner = database.stat()
        with contextlib.suppress(OSError):  # A command run by root must not lock the service out.
            os.lchown(path, owner.st_uid, owner.st_gid)
    return path.read_bytes()
