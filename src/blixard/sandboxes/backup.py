"""Adds a data directory's own sandboxes to a backup, without pausing them.

Each is saved like a checkpoint, as blobs that its row in the backup's database references. A restore therefore needs
neither the encryption key nor a particular user: the sandbox host unpacks the files when they are first used.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import os
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing
from pathlib import Path
from typing import Protocol

import apsw
import msgspec

from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.errors import BlixardError, BlobNotFound, ConfigError, LimitExceeded, StoreFull, StoreUnavailable
from blixard.sandboxes.copies import read_label
from blixard.sandboxes.fleet.checkpoints import Checkpoints, ReadFile, list_parts
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow, decode_row, get_tombstone
from blixard.sandboxes.live_files import read_files
from blixard.sandboxes.records import PROGRAMS, RECORD, VM
from blixard.system.filesystem import translate_os_errors

MAX_TRIES = 4
MAX_ENTRIES = 1_000_000
MAX_PATH_BYTES = 3_500
"""Unpacking needs the whole path, including that of the data directory, to fit in 4,096 bytes."""
_MEMORY = f"{VM}/{PROGRAMS}"


class KeyRing(Protocol):
    def sign(self, text: str) -> str: ...

    def seal(self, value: bytes, purpose: str) -> str: ...


class _Changed(BlixardError):
    """The saved files are unusable, because the sandbox has changed meanwhile."""


async def save_sandboxes(
    directory: Path,
    load_keys: Callable[[], KeyRing],
    live: apsw.Connection,
    copy: apsw.Connection,
    put: Callable[[bytes], Awaitable[str]],
) -> list[str]:
    """Save the sandboxes of ``directory`` with ``put``, and update their rows in ``copy``, the backup's database.

    ``live`` is the store's own database. ``load_keys`` raises ``ConfigError`` if the server's key is unavailable.
    Returns a description of each sandbox that could not be saved, in the form "summary: reason".
    """
    return await _Saver(directory, load_keys, live, copy, put).save_all()


@dataclasses.dataclass
class _Saver:
    _directory: Path
    _load_keys: Callable[[], KeyRing]
    _live: apsw.Connection
    _copy: apsw.Connection
    _put: Callable[[bytes], Awaitable[str]]

    async def save_all(self) -> list[str]:
        failures = self._describe_unregistered()
        for row in _read_rows(self._copy):
            if not row.may_be_local:
                continue
            try:
                is_kept = row.is_local and row.run > 0 and await self._save(row)
            except StoreFull:
                raise
            except BlixardError as error:
                reason = "; ".join(filter(None, (error.message, error.hint)))
                name = f"{row.record.asked.name or row.id} in namespace {row.record.namespace}"
                failures.append(f"sandbox {name} was not backed up: {reason}")
                is_kept = False
            if not is_kept:
                self._copy.execute("DELETE FROM sandboxes WHERE id = ?", (row.id,))
        return failures

    def _describe_unregistered(self) -> list[str]:
        """Describe the working copies that no command has imported yet, such as those of release 0.3."""
        labels = sorted(self._directory.glob(f"box_*/{RECORD}"))
        known = {row.id for row in _read_rows(self._live)} if labels else set()
        return [
            f"sandbox {label.parent} was not backed up: the store does not know it yet; run `blixard sandbox list`"
            for label in labels
            if label.parent.name not in known and label.exists() and read_label(label.parent).ended_at is None
        ]

    def _find_current(self, row: SandboxRow) -> SandboxRow | None:
        """Return the row as it is now, or None if the sandbox has been deleted."""
        rows = self._live.execute("SELECT body FROM sandboxes WHERE id = ? AND NOT is_ended", (row.id,)).fetchall()
        is_deleted = not rows or os.access(get_tombstone(self._directory, row.id), os.F_OK)
        return None if is_deleted else decode_row(str(rows[0][0]))

    async def _save(self, row: SandboxRow) -> bool:
        """Save a sandbox, and return whether it still exists."""
        if row.backup is not None and _identify(self._directory / row.id / RECORD) is None:
            return True  # It has not been used since a restore, so its blobs are copied like any others.
        tries = 0
        while True:
            tries += 1
            try:
                with translate_os_errors(self._directory, "the sandboxes"):
                    return await self._save_once(row)
            except (_Changed, StoreUnavailable) as error:  # For example, a program has made a directory unreadable.
                if self._find_current(row) is None:
                    return False
                if tries == MAX_TRIES or isinstance(error, StoreFull):
                    raise

    async def _save_once(self, row: SandboxRow) -> bool:
        directory, record = self._directory / row.id, row.record
        if _identify(directory) is None:
            option = "" if record.namespace == DEFAULT_NAMESPACE else f" --namespace {record.namespace}"
            command = f"blixard{option} sandbox delete {record.asked.name or row.id}"
            raise _Changed(f"{directory} is missing", hint=f"put it back, or run `{command}`")
        if not os.access("/proc/self/fd", os.F_OK):  # Without it, every file would seem to have been deleted.
            raise ConfigError("reading its files needs Linux's /proc")
        key = self._ensure_key(row) if record.may_hold_secrets else None
        memory = _identify(directory / _MEMORY) if record.compatibility else None
        files = _read_files(directory, keeps_memory=memory is not None)
        manifest, chunks = await Checkpoints(self._put, _get_nothing, key).save_files(directory, files)
        if (current := self._find_current(row)) is None:
            return False
        if not current.is_local:
            raise _Changed("it has moved to a worker", hint="back up again")
        if current.record.may_hold_secrets and key is None:
            record.had_secrets = True
            raise _Changed("it was given a secret", hint="back up again")
        if memory is None or memory != _identify(directory / _MEMORY):
            record.compatibility = ""
            if memory is not None:  # The memory would not match a later disk.
                raise _Changed("its virtual machine has resumed", hint="back up again")
        row.keep_backup(Checkpoint(manifest, dt.datetime.now(dt.UTC), key is not None, is_trusted=True))
        with self._copy:
            self._copy.execute(
                "UPDATE sandboxes SET body = ?, session = NULL WHERE id = ?",
                (msgspec.json.encode(row).decode(), row.id),
            )
            owner = record.namespace, f"sandbox:{row.id}"
            self._copy.execute("DELETE FROM blob_refs WHERE namespace = ? AND owner = ?", owner)
            self._copy.executemany(
                "INSERT INTO blob_refs (namespace, owner, digest) VALUES (?, ?, ?)", [(*owner, each) for each in chunks]
            )
        return True

    def _ensure_key(self, row: SandboxRow) -> bytes:
        """Seal a key into the row. It is derived, so that the next backup gets the same blobs for the same files."""
        try:
            ring = self._load_keys()
        except ConfigError as error:
            raise ConfigError(f"it has had secrets, and {error.message}", hint=error.hint) from error
        purpose = f"sandbox:{row.id}"
        key = b"".join(bytes.fromhex(ring.sign(f"backup:{half}:{purpose}")) for half in range(2))
        self._copy.execute("UPDATE sandboxes SET key = ? WHERE id = ?", (ring.seal(key, purpose), row.id))
        return key


def _read_rows(connection: apsw.Connection) -> list[SandboxRow]:
    if not connection.table_exists("main", "sandboxes"):
        return []
    return [decode_row(str(body)) for (body,) in connection.execute("SELECT body FROM sandboxes").fetchall()]


def _read_files(directory: Path, *, keeps_memory: bool) -> Generator[ReadFile]:
    with closing(read_files(directory, map(os.fsdecode, list_parts(os.fsencode(directory))))) as files:
        for count, (entry, pieces) in enumerate(files):
            if count > MAX_ENTRIES or len(entry.path) > MAX_PATH_BYTES:
                raise LimitExceeded("it has too many files, or too long a path", hint="remove such files")
            if keeps_memory or entry.path != _MEMORY.encode():
                yield entry, pieces


def _identify(path: Path) -> tuple[int, int] | None:
    try:
        status = path.lstat()
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_ctime_ns


async def _get_nothing(digest: str) -> bytes:
    raise BlobNotFound(digest)
