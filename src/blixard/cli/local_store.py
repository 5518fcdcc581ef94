"""What the commands that work directly on a data directory share."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from blixard.cli.invocation import Invocation
from blixard.cli.output import note
from blixard.errors import ConfigError, InvalidRequest

if TYPE_CHECKING:
    from blixard.config.settings import Settings
    from blixard.core.storage.files.blobs import BlobStore

MAX_PRINTED = 20


def open_blobs(data_dir: Path, settings: Settings) -> BlobStore:
    from blixard.core.services.guards.blob_location import check_url_not_missing
    from blixard.infrastructure import open_store_blobs

    check_url_not_missing(data_dir, settings.storage.blob_url)
    return open_store_blobs(data_dir, settings.storage.blob_url)


def get_local_settings(invocation: Invocation) -> Settings:
    if invocation.overrides.get("server.url"):
        raise InvalidRequest(
            "--server cannot be used with this command, which works only on the local host", field="--server"
        )
    return invocation.config.settings


def warn_if_remote(invocation: Invocation) -> None:
    """Name the data directory if the user may expect the command to act on the configured server instead."""
    if invocation.is_remote and not invocation.overrides.get("storage.data_dir"):
        data_dir = invocation.config.settings.storage.data_dir
        note(
            f"warning: server.url is set, but this command acts on the local directory {data_dir}; "
            "for the server's store, run it on that host with --data-dir"
        )


def find_database(data_dir: Path) -> tuple[Path, str]:
    """Return a data directory's database file and its type, ``machine`` or ``node``.

    Raises ``ConfigError`` if it never had one, and ``StoreUnavailable`` if the file has been lost.
    """
    from blixard.core.cluster.identity import STORE_NAME, load_identity
    from blixard.core.storage.sqlite.existing import check_not_lost
    from blixard.core.storage.sqlite.file_guard import check_wal_belongs

    if load_identity(data_dir) is not None:
        path, kind = data_dir / STORE_NAME / "state_machine" / "db" / "hiqlite.db", "node"
    else:
        path, kind = data_dir / "blixard.db", "machine"
        check_not_lost(path)
        check_wal_belongs(path)
    if not path.is_file():
        raise ConfigError(f"{data_dir} has no Blixard database", hint="specify a data directory with --data-dir")
    return path, kind
