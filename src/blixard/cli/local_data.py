"""Find and remove the data that Blixard keeps on this host.

A directory is removed only if it contains a file that only Blixard creates and has no foreign files.
The user may have configured a directory of their own, in which `logs` or `images` could be theirs.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

import apsw
import msgspec

from blixard.cli.invocation import Invocation
from blixard.cli.local_vms import vm_directory
from blixard.cli.own_files import IN_VMS, find_strangers
from blixard.config.locations import user_config_file
from blixard.core.cluster.binding import find_cache
from blixard.core.cluster.directory import OWNER_LOCK, check_not_used
from blixard.core.services.cluster import total_size
from blixard.core.storage.sqlite.commits import COUNT_JOBS, count_waiting
from blixard.core.storage.sqlite.existing import open_existing
from blixard.domain.state_machine import TERMINAL
from blixard.errors import BlixardError, Conflict
from blixard.execution.vm.image.store import NAMES
from blixard.system.locks import FileLock, is_free

_AGENT_COPIES = "agent-copies"
"""The only entry if `blixard mcp` uses a remote server."""
IN_DATA = (
    _AGENT_COPIES,
    "backup.series",
    "backup.time",
    "ballast",
    "blixard.db",
    "blixard.db-*",
    "blixard.db.before-cluster*",
    "blixard.probe",
    "blobs",
    "blobs.moved-*",
    "boxes",
    "cluster.json",
    "images",
    "known-host",
    "logs",
    "maintenance.lock",
    "repair.cursor",
    "scratch",
    "secret.key",
    "server-settings.json",
    "server.sock",
    "sessions",
    "store",
    "store.founded",
    "store.id",
    "submitters",
    "tls",
    "vm",
    "wasm-cache",
    "worker-boxes",
    "worker-cache",
    OWNER_LOCK,
)
IN_CACHE = (".cargo", "lock", "patched", "source", "target", "wheels")
_DATA_MARKER = "known-host"
_FIRST = ("blixard.db", "cluster.json")
"""Removed first, so that no command mistakes the remainder for an intact data directory."""
_LAST = (_DATA_MARKER, "kvm.json", "wheels")
"""Removed last, so that `blixard uninstall` still recognizes the directory after an interrupted run."""
_DATABASES = (Path("blixard.db"), Path("store/state_machine/db/hiqlite.db"))


class LocalData(msgspec.Struct, frozen=True, kw_only=True):
    """A directory or file with Blixard's data. ``strangers`` lists the foreign files that prevent its removal."""

    path: str
    what: str
    bytes: int
    unfinished_jobs: int = 0
    strangers: tuple[str, ...] = ()


def find_local_data(invocation: Invocation) -> list[LocalData]:
    """Return the data locations that exist under the current settings."""
    data, vms = invocation.config.settings.storage.data_dir, vm_directory(invocation)
    found = [
        _inspect(
            data,
            "data directory: jobs, results, logs, secrets, VM images",
            IN_DATA,
            (*_FIRST, _DATA_MARKER, _AGENT_COPIES),
        ),
        None
        if vms.is_relative_to(data)
        else _inspect(vms, "VM images", IN_VMS, ("kvm.json", f"images/{NAMES}"), "vm/"),
        _inspect(find_cache(), "cluster build cache", IN_CACHE, ("wheels",)),
    ]
    file = user_config_file(os.environ)
    if file is not None and Path(file).is_file():
        found.append(LocalData(path=file, what="your settings", bytes=total_size([Path(file)])))
    return [location for location in found if location is not None]


def _inspect(
    directory: Path, what: str, known: tuple[str, ...], markers: tuple[str, ...], prefix: str = ""
) -> LocalData | None:
    """Describe ``directory``, or return None if it does not exist.

    Every directory that Blixard has used contains one of ``markers``. Without one, all entries count as foreign.
    """
    if not directory.is_dir():
        return None
    if not any((directory / marker).exists() for marker in markers):
        known = ()
    return LocalData(
        path=str(directory),
        what=what,
        bytes=total_size(directory.rglob("*")),
        unfinished_jobs=_count_unfinished(directory),
        strangers=tuple(find_strangers(directory, known, prefix)),
    )


def _count_unfinished(directory: Path) -> int:
    """Return the number of unfinished jobs, or 0 if the database is unreadable."""
    ended = ", ".join(f"'{state}'" for state in sorted(TERMINAL))
    for database in (directory / name for name in _DATABASES if (directory / name).is_file()):
        with contextlib.suppress(apsw.Error, BlixardError), contextlib.closing(open_existing(database)) as connection:
            count = connection.execute(f"{COUNT_JOBS} AND state NOT IN ({ended})").get
            assert isinstance(count, int)
            return count + count_waiting(connection)
    return 0


def remove(location: LocalData) -> None:
    """Remove a location that has no foreign files. Raises ``OSError``, or ``Conflict`` if it is in use."""
    path = Path(location.path)
    if path.is_file():
        path.unlink()
        _remove_if_empty(path.parent)
        return
    check_unused(path)
    # The lock keeps a server from starting during the removal.
    lock = FileLock.acquire(path / OWNER_LOCK, f"pid {os.getpid()}, which is removing it")
    try:
        if any((path / name).exists() for name in _FIRST):
            (path / _DATA_MARKER).mkdir(exist_ok=True)  # Early releases did not create the marker.
        for entry in sorted(path.iterdir(), key=lambda entry: (entry.name not in _FIRST, entry.name in _LAST)):
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            elif entry.name != OWNER_LOCK:
                entry.unlink()
    finally:
        lock.release(remove=True)
    _remove_if_empty(path)
    _remove_if_empty(path.parent)


def check_unused(directory: Path) -> None:
    """Raise ``Conflict`` if a server, a worker or another process is using the directory."""
    check_not_used(directory)
    for lock in (
        *directory.glob("sessions/*"),
        *directory.glob("scratch/home_*.lock"),  # includes workers of a remote server
        *directory.glob("run/*/lock"),
        *directory.glob("vm/run/*/lock"),
        directory / "lock",
    ):  # These locks are held by workers and by builds of the cluster store.
        if not is_free(lock):
            raise Conflict(f"{directory} is in use by another process", hint="stop it first: Ctrl-C, or systemctl stop")


def _remove_if_empty(directory: Path) -> None:
    """Remove an empty directory if Blixard created it. A directory that the user configured is kept."""
    if directory.name in {"blixard", "native"}:
        with contextlib.suppress(OSError):
            directory.rmdir()
