"""Identify the store in a data directory before it is opened, on a node or a standalone host."""

from __future__ import annotations

from pathlib import Path
from typing import NoReturn

from blixard.core.cluster.identity import STORE_NAME, ClusterIdentity, load_identity
from blixard.core.services.guards.store_id import DATABASE, find_standalone_id
from blixard.errors import ConfigError, StoreUnavailable
lazy from blixard.core.storage.hiqlite.history import check_not_diverged


def find_store_id(data_dir: Path) -> str | None:
    """Return the ID of the store in a data directory, or None if there is no store or it cannot be identified."""
    node = load_identity(data_dir)
    return find_standalone_id(data_dir) if node is None else node.cluster_id


def has_store(data_dir: Path) -> bool:
    return (data_dir / DATABASE).exists() or load_identity(data_dir) is not None


def refuse_stopped_node(identity: ClusterIdentity, data_dir: Path) -> NoReturn:
    """Raise ``StoreUnavailable`` with the reason why a node, whose store only its server may open, does not serve."""
    check_not_diverged(data_dir / STORE_NAME)
    raise StoreUnavailable(
        f"{data_dir} belongs to node {identity.node_id} of the cluster {identity.cluster_name!r}, whose server is not "
        "running, or still waits for the other nodes",
        hint="start it with `blixard serve`, or connect to another node with --server URL",
    )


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
