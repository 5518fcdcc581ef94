"""Add a verified backup to a directory, and delete the oldest ones that the same store has put there.

Ownership and order come from a list in the data directory, never from times or from what the backup directory holds.
Each step ends with a rename, so a backup without a suffix is always complete and verified.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import fcntl
import os
import re
import secrets
import shutil
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import msgspec

from blixard.core.storage.recovery.backup import (
    BLOBS,
    DATABASE,
    LOGS,
    PARTIAL,
    BackupManifest,
    verify_backup,
)
from blixard.core.storage.recovery.backup_records import SERIES, read_record, write_record
from blixard.core.storage.sqlite.existing import MANIFEST, MANIFEST_CHECKSUM
from blixard.errors import Conflict, StoreDamaged
from blixard.system.filesystem import sync_path, translate_os_errors
from blixard.system.platforms import FINDER_FILE

MAX_NAMES = 10_000
"""Bounds the list, which keeps the names of absent backups because their volume may only be unmounted."""
_UNVERIFIED = ".unverified"
_INCOMPLETE = ".incomplete"
_DELETING = ".deleting"
_REQUIRED_ENTRIES = {DATABASE, MANIFEST, MANIFEST_CHECKSUM}


class Series(msgspec.Struct, kw_only=True):
    """The names of one store's backups, oldest first. Each name contains the random ``id``."""

    store: str | None
    id: str
    count: int = 0
    names: list[str] = []


class AddedBackup(msgspec.Struct, frozen=True):
    """A new backup, the backups that it replaced, and the number of backups that this store never deletes."""

    path: Path
    manifest: BackupManifest
    deleted: list[str]
    unmanaged: int


async def add_backup(
    make: Callable[[Path, Path | None], Awaitable[BackupManifest]],
    directory: Path,
    *,
    data_dir: Path,
    store: str | None,
    keep: int,
    now: int,
) -> AddedBackup:
    """Call ``make`` with a new path in ``directory``, verify the result, and keep this store's newest ``keep`` backups.

    ``make`` also gets the latest backup, if any, whose files it may share. A backup that lacks blobs or sandboxes can
    still be restored, so it is kept, but replaces only another such backup. Raises ``StoreDamaged`` if the new backup
    is corrupt, ``Conflict`` during another rotation, and ``StoreUnavailable``.
    """
    with translate_os_errors(directory, "the backups"), _lock(data_dir):
        series = _load_series(data_dir, directory, store)
        for suffix in (_UNVERIFIED + PARTIAL, _UNVERIFIED, _DELETING):
            for leftover in _find(series, directory, suffix):
                shutil.rmtree(leftover, ignore_errors=True)
        series.count += 1
        made_at = dt.datetime.fromtimestamp(now / 1e6, dt.UTC)
        name = f"{made_at:%Y-%m-%d-%H%M%S}-{series.id}-{series.count}"
        series.names = [*series.names, name][-MAX_NAMES:]
        write_record(data_dir / SERIES, series)  # If this fails, the next run starts a new series.
        earlier = [*_find(series, directory), *_find(series, directory, _INCOMPLETE)]
        latest = max(earlier, key=lambda each: series.names.index(each.stem), default=None)
        path, manifest = await _make_verified(lambda target: make(target, latest), directory / name)
        surplus = [each for each in _find(series, directory, _INCOMPLETE) if each != path and _is_untouched(each)]
        complete = [each for each in _find(series, directory) if _is_untouched(each)]
        if manifest.is_complete:
            surplus += complete[:-keep]
        for old in surplus:
            shutil.rmtree(old.rename(old.with_suffix(_DELETING)))
            series.names.remove(old.stem)
        write_record(data_dir / SERIES, series)
        unmanaged = _list_backups(directory) - {path, *complete}
        return AddedBackup(path, manifest, [old.name for old in surplus], len(unmanaged))


@contextlib.contextmanager
def _lock(data_dir: Path) -> Iterator[None]:
    """Lock the directory itself, which needs no free space and leaves no file that belongs to root."""
    descriptor = os.open(data_dir, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Conflict(f"another `backup --keep` of {data_dir} is running", hint="wait for it to finish") from None
        yield
    finally:
        os.close(descriptor)


def _load_series(data_dir: Path, directory: Path, store: str | None) -> Series:
    """Return the recorded series, or a new one if there is any doubt that it is this store's alone."""
    series = read_record(data_dir / SERIES, Series)
    if series is not None and store is not None and series.store == store:
        # A disk snapshot has the same ID and list as its original, but does not know the backups made since.
        matches = (re.fullmatch(rf"[\d-]+-{series.id}-(\d+)", path.stem) for path in directory.glob("*"))
        latest = {match[0] for match in matches if match and int(match[1]) >= series.count}
        if latest <= set(series.names):
            return series
    return Series(store=store, id=secrets.token_hex(4))


async def _make_verified(make: Callable[[Path], Awaitable[BackupManifest]], path: Path) -> tuple[Path, BackupManifest]:
    unverified = path.with_suffix(_UNVERIFIED)
    manifest = await make(unverified)
    problems = await verify_backup(unverified)
    if len(problems) > len(manifest.describe_gaps()):
        shutil.rmtree(unverified)
        raise StoreDamaged(
            f"the new backup is corrupt and was discarded: {problems[0]}",
            hint="the earlier backups were kept; run `blixard verify`, and check the backup's disk",
        )
    published = unverified.rename(path if manifest.is_complete else path.with_suffix(_INCOMPLETE))
    sync_path(path.parent)
    return published, manifest


def _find(series: Series, directory: Path, suffix: str = "") -> list[Path]:
    """Return the series' directories with this suffix, oldest first."""
    paths = (directory / (name + suffix) for name in series.names)
    return [path for path in paths if path.is_dir() and not path.is_symlink()]


def _is_untouched(backup: Path) -> bool:
    """Return whether nobody has removed a backup's main files or added others, such as the only ``secret.key``."""
    if not os.access(backup, os.R_OK | os.W_OK | os.X_OK):  # Root made it, or it is write-protected.
        return False
    return {path.name for path in backup.iterdir()} - {BLOBS, LOGS, FINDER_FILE} == _REQUIRED_ENTRIES


def _list_backups(directory: Path) -> set[Path]:
    return {path for path in directory.iterdir() if os.path.lexists(path / MANIFEST)}
