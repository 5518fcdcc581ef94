"""Keeps each sandbox's record of copies in the local data directory, which sandboxes cannot see."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from blixard.domain.identifiers.ids import check_id
from blixard.errors import BlixardError, ConfigError, Conflict, InvalidRequest, NotFound, StoreUnavailable
from blixard.server.mcp.copying.record import CopyRecord
from blixard.server.mcp.sandbox_files import SandboxFiles
from blixard.system.filesystem import make_private_directory, write_private
from blixard.system.locks import FileLock
from blixard.system.platforms import IS_WINDOWS

SERIAL_FILE = "~/.blixard-copies"
"""Holds the record's serial number in the sandbox. A lower number reveals a rollback by any client."""
KEEP_SECONDS = 90 * 24 * 3600.0
"""How long a record outlives the last use of its sandbox, which itself expires after a week."""


class RecordStore:
    """The records in a data directory, by sandbox ID."""

    def __init__(self, data_dir: Path) -> None:
        self.directory = data_dir.resolve() / "agent-copies"
        self._thread_lock = threading.Lock()
        self._unsaved: dict[str, CopyRecord] = {}
        """The records that could not be written, which last as long as this process."""

    @contextlib.contextmanager
    def edit(self, files: SandboxFiles, warnings: list[str]) -> Iterator[CopyRecord]:
        """Lock and load a sandbox's record, and save it afterward, even if only a part was copied.

        A failure to save it only adds to ``warnings``, because a remote server's client needs no data directory.
        """
        with contextlib.ExitStack() as locked:
            with contextlib.suppress(ConfigError, StoreUnavailable, OSError):
                make_private_directory(self.directory)
                locked.enter_context(self._lock(files))
            record = self._unsaved.get(files.id) or self._load(files.id)
            if record.serial and _read_serial(files) < record.serial:
                record.note_rollback()
            before = msgspec.json.encode(record)
            try:
                yield record
            finally:
                if msgspec.json.encode(record) != before:
                    record.serial += 1
                    # Files must be able to leave a full sandbox. The next call then assumes a rollback, which is safe.
                    with contextlib.suppress(BlixardError):
                        files.write_despite_cancel(SERIAL_FILE, str(record.serial).encode())
                    try:
                        self.save(files.id, record)
                        self._unsaved.pop(files.id, None)
                    except OSError:
                        self._unsaved[files.id] = record
                        warnings.append(
                            f"This copy is recorded only for this session, because {self.directory} is not writable."
                        )
        with contextlib.suppress(OSError):
            self._prune()

    def save(self, sandbox_id: str, record: CopyRecord) -> None:
        write_private(self._get_path(sandbox_id), msgspec.json.encode(record))

    def touch(self, sandbox_id: str) -> None:
        """Keep the record of a sandbox that is in use, if it has one."""
        with contextlib.suppress(OSError):
            os.utime(self._get_path(sandbox_id))

    def remove(self, sandbox_id: str) -> None:
        self._unsaved.pop(sandbox_id, None)
        for suffix in ("json", "lock"):
            with contextlib.suppress(OSError):
                self._get_path(sandbox_id, suffix).unlink()

    def _get_path(self, sandbox_id: str, suffix: str = "json") -> Path:
        return self.directory / f"{check_id(sandbox_id)}.{suffix}"

    def _load(self, sandbox_id: str) -> CopyRecord:
        path = self._get_path(sandbox_id)
        if not os.path.exists(path):  # noqa: PTH110 - Path.exists() raises for an inaccessible directory
            return CopyRecord()
        try:
            return msgspec.json.decode(path.read_bytes(), type=CopyRecord)
        except msgspec.DecodeError as error:
            raise Conflict(
                f"the record of this sandbox's copies is damaged: {error}",
                hint=f"ask the user to delete {path}; files must then be copied in before copy_out replaces them",
            ) from None

    @contextlib.contextmanager
    def _lock(self, files: SandboxFiles) -> Iterator[None]:
        """Wait for the sandbox's other copies. Two chats in one project are two processes with the same sandbox."""
        if IS_WINDOWS:
            with self._thread_lock:
                yield
            return
        lock = None
        while lock is None:
            files.check_cancelled()
            with contextlib.suppress(Conflict):  # Each attempt blocks briefly.
                lock = FileLock.acquire(self._get_path(files.id, "lock"), str(os.getpid()))
        try:
            yield
        finally:
            lock.release()

    def _prune(self) -> None:
        oldest = time.time() - KEEP_SECONDS
        for path in self.directory.iterdir():
            with contextlib.suppress(OSError):  # Another process has removed it.
                if path.stat().st_mtime < oldest:
                    path.unlink()


def _read_serial(files: SandboxFiles) -> int:
    try:
        return int(files.read(SERIAL_FILE))
    except InvalidRequest, NotFound, ValueError:
        return 0
