"""Identify the store in a data directory before it is opened, on a node or a standalone host."""

from __future__ import annotations

from pathlib import Path

from blixard.core.cluster.identity import load_identity
from blixard.core.services.guards.store_id import DATABASE, find_standalone_id
from blixard.errors import ConfigError


def find_store_id(data_dir: Path) -> str | None:
    """Return the ID of the store in a data directory, or None if there is no store or it cannot be identified."""
    node = load_identity(data_dir)
    return find_standalone_id(data_dir) if node is None else node.cluster_id


def has_store(data_dir: Path) -> bool:
    return (data_dir / DATABASE).exists() or load_identity(data_dir) is not None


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
