"""Check that a data directory can be used for a new node."""

from __future__ import annotations

import contextlib
from pathlib import Path

import apsw

from blixard.core.cluster.identity import STORE_NAME, load_identity
from blixard.core.storage.sqlite.commits import COUNT_JOBS, drain_intake
from blixard.core.storage.sqlite.existing import check_not_lost
from blixard.errors import ConfigError, Conflict
from blixard.system.locks import is_free

STANDALONE_DATABASE = "blixard.db"
OWNER_LOCK = "owner.lock"
SUBMITTERS = "submitters"


def check_no_node(data_dir: Path, *, joins: str = "") -> None:
    """Raise ``Conflict`` if the directory belongs to a node, even a partly created one.

    ``joins`` is the id of the cluster being joined, if any.
    """
    identity = load_identity(data_dir)
    if identity is not None:
        owner = f"node {identity.node_id} of the cluster {identity.cluster_name!r}"
        if joins and identity.cluster_id == joins:
            raise Conflict(f"{data_dir} is already {owner}", hint="start the node with `blixard serve`")
        other = ", not to the cluster you are joining" if joins else ""
        raise Conflict(
            f"{data_dir} belongs to {owner}{other}", hint="use a separate data directory for each node (--data-dir)"
        )
    if (data_dir / STORE_NAME).exists():
        raise Conflict(
            f"{data_dir / STORE_NAME} exists without a cluster.json: an earlier attempt was interrupted, or the file "
            "was lost",
            hint=f"restore cluster.json from a backup, or remove {data_dir / STORE_NAME} if you do not need its data",
        )


def check_not_used(data_dir: Path) -> None:
    """Raise ``Conflict`` if a server or an embedded client is using the directory."""
    if not is_free(data_dir / OWNER_LOCK):
        raise Conflict(f"a server is running on {data_dir}", hint="stop it first, with Ctrl-C or systemctl stop")
    with contextlib.suppress(FileNotFoundError):
        for lock in sorted((data_dir / SUBMITTERS).iterdir()):
            if not is_free(lock):
                raise Conflict(f"another process is using {data_dir}", hint="wait for it to finish, or stop it first")


def count_jobs(data_dir: Path) -> int:
    """Return the number of jobs in a standalone database, or 0 if there is no database.

    Raises ``ConfigError`` if the file is not a Blixard database, and the same errors as ``check_not_lost``.
    """
    path = data_dir / STANDALONE_DATABASE
    check_not_lost(path)
    if not path.is_file():
        return 0
    try:
        connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
        try:
            drain_intake(connection)
            return int(str(connection.execute(COUNT_JOBS).get))
        finally:
            connection.close()
    except apsw.Error as error:
        raise ConfigError(
            f"{path} is not a Blixard database: {error}", hint="specify a Blixard data directory"
        ) from error


def check_no_jobs(data_dir: Path, *, hint: str) -> None:
    """Raise ``Conflict`` if the directory contains jobs, which would be left behind."""
    if jobs := count_jobs(data_dir):
        raise Conflict(f"{data_dir} contains {jobs:,} job{'s' if jobs > 1 else ''} from a standalone host", hint=hint)
