"""Check that a server can use its own entries in the data directory, which a command run as root may have created."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from blixard.core.storage.sealing import KEY_FILE
from blixard.errors import StoreUnavailable
from blixard.system.platforms import IS_MACOS

_SHARD = "[0-9a-f][0-9a-f]"
_WRITTEN = (
    *("blixard.db", "blixard.db-wal", "blixard.db-shm", "blixard.db-turn", "owner.lock", "maintenance.lock"),
    *("blobs", "blobs/tmp", "blobs/quarantine", f"blobs/{_SHARD}", "logs", "logs/*/", f"logs/*/{_SHARD}"),
    *("scratch", "scratch/home_*.lock", "sessions", "sessions/*.lock", "submitters", "submitters/*.lock"),
    *("boxes", "images", "store/state_machine/db/hiqlite.db*"),
)
"""Patterns of entries, parents first. They omit each job's own files, which are too many, and the contents of sandboxes
and images, which belong to other user IDs."""
_READ = ("cluster.json", "tls", "vm")


def check_access(data_dir: Path, *, has_own_key: bool) -> None:
    """Raise ``StoreUnavailable`` if this process lacks a permission that it needs. Owners do not matter."""
    for path, mode in _list_entries(data_dir, (*_READ, KEY_FILE) if has_own_key else _READ):
        try:
            if os.access(path, mode | (os.X_OK if path.is_dir() else 0), effective_ids=True):
                continue
            owner = path.stat().st_uid
            is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        except OSError:  # It is missing, or opening the store reports the cause.
            continue
        if not is_read_only and path.name != "lost+found":
            raise _no_access_error(data_dir, path, owner, "written" if mode & os.W_OK else "read")


def _list_entries(data_dir: Path, read: tuple[str, ...]) -> Iterator[tuple[Path, int]]:
    yield data_dir, os.R_OK | os.W_OK
    if not os.access(data_dir, os.R_OK | os.X_OK, effective_ids=True):
        return
    for pattern in _WRITTEN:
        yield from ((path, os.R_OK | os.W_OK) for path in data_dir.glob(pattern))
    yield from ((data_dir / name, os.R_OK) for name in read)


def _no_access_error(data_dir: Path, path: Path, owner: int, action: str) -> StoreUnavailable:
    user = os.geteuid()
    # Without --from, chown would also take the files of sandboxes from their user IDs. macOS has neither.
    options = "-R" if IS_MACOS else f"-R --from={owner}"
    hint = f"as root, run `chown {options} {user}:{os.getegid()} {shlex.quote(str(data_dir.resolve()))}`"
    if owner == user:
        hint = f"run `chmod u+rwX {shlex.quote(str(path))}`"
    if path == data_dir:
        hint = f"choose a writable directory with BLIXARD_STORAGE__DATA_DIR, or if this one is Blixard's: {hint}"
    return StoreUnavailable(f"{path} cannot be {action} by user {user}; its owner is user {owner}", hint=hint)
