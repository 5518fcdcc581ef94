"""A holder's working copies. Each is labeled with its record as of its last run, but the store's row has precedence.

A label has the epoch and stamp of the files. It is synced only by a pause, because the row can replace a missing one.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import logging
import math
import os
import re
import stat
import tempfile
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

import blixard
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_CONTEXTS
from blixard.errors import (
    SandboxNotFound,
)
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID
from blixard.execution.vm.hypervisor.saved import read_suspended_host
from blixard.protocol.boxes import (
    KEEP_FOREVER,
    CreateSandboxRequest,
)
from blixard.sandboxes.records import (
    LINKS,
    PARTS,
    PROGRAMS,
    RECORD,
    TEMP_SUFFIX,
    VM,
    WRITABLE,
    SandboxRecord,
)
from blixard.sandboxes.syncing import sync_tree
from blixard.system.filesystem import translate_os_errors

_RECORD_PREFIX = re.compile(rb'\{"namespace":"([\w.:-]+)"(?:,"asked":\{"id":"\w+"(?:,"name":"([\w.:-]+)")?)?')
"""Matches the start of a record, which survives if the file is truncated."""
logger = logging.getLogger(__name__)


def describe_compatibility(vm_host: str) -> str:
    return f"Blixard {blixard.__version__}, {vm_host}"


class WorkingCopies:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._known = {path.name: read_label(path) for path in directory.glob("box_*") if path.is_dir()}
        self.unverified = set(self._known)
        """The copies that an earlier process left, which a power failure or a restore may have changed since."""
        self._synced: dict[str, tuple[float, float]] = {}
        """The system time and the monotonic time at which this process last synced each copy."""
        self._cleanup_lock = threading.Lock()

    def path(self, sandbox_id: str) -> Path:
        return self._directory / sandbox_id

    def index_path(self, sandbox_id: str) -> Path:
        return self._directory / f"index_{sandbox_id}"

    def has_memory(self, record: SandboxRecord) -> bool:
        """Return whether the sandbox is paused with its programs."""
        return record.in_vm and (self.path(record.id) / VM / PROGRAMS).exists()

    def describe_memory(self, record: SandboxRecord) -> str:
        """Return the ``compatibility`` of the sandbox's saved memory, or an empty string if it has none."""
        if not self.has_memory(record):
            return ""
        return describe_compatibility(read_suspended_host(self.path(record.id) / VM))

    def list_all(self, namespace: str | None = None) -> list[SandboxRecord]:
        return [record for record in self._known.values() if namespace in (None, record.namespace)]

    def find(self, namespace: str | None, sandbox_id: str) -> SandboxRecord:
        if (known := self._known.get(sandbox_id)) is None or known.namespace != namespace:
            raise SandboxNotFound(sandbox_id)
        return known

    def find_by_id(self, sandbox_id: str) -> SandboxRecord | None:
        return self._known.get(sandbox_id)

    def add(self, record: SandboxRecord) -> SandboxRecord:
        with translate_os_errors(self._directory, "the sandboxes"):
            self.path(record.id).mkdir(mode=0o700, parents=True, exist_ok=True)
        self._known[record.id] = record
        return record

    def record_context(self, record: SandboxRecord, name: str) -> None:
        if name not in record.contexts:
            record.contexts = (*record.contexts, name)[-MAX_CONTEXTS:]
            self.save(record)

    def create_directories(self, record: SandboxRecord) -> None:
        """Create any missing sandbox directories. The writable ones are owned by the sandbox's user."""
        directory = self.path(record.id)
        if record.in_vm:
            (directory / VM).mkdir(mode=0o700, exist_ok=True)
            return
        for part in PARTS:
            (directory / part).mkdir(mode=0o755, exist_ok=True)
        for part in WRITABLE:
            if os.geteuid() == 0:
                os.chown(directory / part, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
            mode = (directory / part).stat().st_mode
            if mode & 0o700 != 0o700:  # a command removed the owner's permissions
                (directory / part).chmod(stat.S_IMODE(mode) | 0o700)
        for name, (part, _) in LINKS.items():
            with contextlib.suppress(FileExistsError):
                (directory / name).symlink_to(part)

    def save(self, record: SandboxRecord) -> None:
        """Replace the label, if the disk allows it."""
        path = self.path(record.id) / RECORD
        try:
            path.with_suffix(TEMP_SUFFIX).write_bytes(msgspec.json.encode(record))
            path.with_suffix(TEMP_SUFFIX).replace(path)
        except OSError as error:
            logger.warning("cannot label the working copy of %s: %s", record.id, error)

    async def sync(self, record: SandboxRecord) -> None:
        """Make a stopped sandbox's files and label survive a power failure."""
        self.save(record)
        synced_at, monotonic = self._synced.get(record.id, (0.0, 0.0))
        elapsed = time.monotonic() - monotonic
        since = min(synced_at, time.time() - elapsed)  # The system clock may have been set back.
        with translate_os_errors(self._directory, "the sandboxes"):
            await asyncio.to_thread(sync_tree, self.path(record.id), since)
        self._synced[record.id] = time.time(), time.monotonic()

    async def delete(self, sandbox_id: str) -> None:
        with translate_os_errors(self._directory, "the sandboxes"):
            self.index_path(sandbox_id).unlink(missing_ok=True)
            await asyncio.to_thread(remove_tree, str(self.path(sandbox_id)))
        self._known.pop(sandbox_id, None)
        self._synced.pop(sandbox_id, None)
        self.unverified.discard(sandbox_id)

    def set_aside(self, record: SandboxRecord) -> tuple[Path, dt.datetime]:
        """Move a stopped sandbox's files to where no run uses them. Return that directory, and when it expires."""
        until = record.get_unsaved_expiry(dt.datetime.now(dt.UTC))
        target = self._directory / f"kept_{record.id}_{record.stamp}_{int(until.timestamp())}"
        with translate_os_errors(self._directory, "the sandboxes"):
            self.path(record.id).rename(target)
        return target, until

    def set_aside_foreign(self, record: SandboxRecord) -> Path:
        """Move another store's files to where no run uses them and nothing deletes them. Return that directory."""
        with translate_os_errors(self._directory, "the sandboxes"):
            return self.path(record.id).rename(self._directory / f"foreign_{record.id}_{time.time_ns()}")

    def delete_expired(self, latest: float = math.inf) -> None:
        """Delete the directories of ``set_aside`` that have expired both now and at the Unix time ``latest``."""
        with self._cleanup_lock:  # The thread of a cancelled call may still be deleting them.
            for path in self._directory.glob("kept_box_*"):
                until = path.name.rpartition("_")[2]
                if until.isdecimal() and int(until) < min(time.time(), latest):
                    remove_tree(str(path))


@contextlib.asynccontextmanager
async def temporary_directory(scratch: Path) -> AsyncIterator[Path]:
    """Yield an empty directory for a copy of a sandbox, and delete what remains in it afterwards."""
    with translate_os_errors(scratch, "the copy of the sandbox"):
        directory = tempfile.mkdtemp(dir=scratch)
        try:
            yield Path(directory)
        finally:
            await asyncio.to_thread(remove_tree, directory)


def read_label(directory: Path) -> SandboxRecord:
    path, content = directory / RECORD, b""
    with contextlib.suppress(FileNotFoundError):
        content = path.read_bytes()
    record = _decode(content, path)
    with contextlib.suppress(FileNotFoundError):  # the usual case
        missed = path.with_suffix(TEMP_SUFFIX).stat().st_mtime
        record.used_at = max(record.used_at, dt.datetime.fromtimestamp(missed, dt.UTC))
        record.stamp = 0
    return record


def _decode(content: bytes, path: Path) -> SandboxRecord:
    """Decode a record. Replace a corrupt one with a record without grants, so that the files remain accessible."""
    try:
        return msgspec.json.decode(content, type=SandboxRecord)
    except msgspec.DecodeError as error:
        logger.warning("%s is corrupt: %s", path, error)
    known = _RECORD_PREFIX.match(content)
    namespace, name = known.groups(b"") if known else (b"", b"")
    now = dt.datetime.now(dt.UTC)
    return SandboxRecord(
        namespace=namespace.decode() or DEFAULT_NAMESPACE,
        asked=CreateSandboxRequest(
            id=path.parent.name,
            name=name.decode() or None,
            keep=KEEP_FOREVER,
            isolation=Isolation.MAXIMUM if path.with_name(VM).exists() else Isolation.STANDARD,
        ),
        created_at=now,
        used_at=now,
        pause=f"{path} is corrupt, so the sandbox has lost its grants, secrets and limits",
        had_secrets=True,  # Nothing shows that it had none.
    )
