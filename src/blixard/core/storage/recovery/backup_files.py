"""Copy files into a backup, or link them to an earlier backup's if that has the same content."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import apsw
import msgspec

from blixard.core.storage.files.blobs import BlobStore, LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogKey, check_log
from blixard.domain.identifiers.ids import RUNS_NAMESPACE
from blixard.domain.job_io.standard_input import INPUT_LOG
from blixard.errors import BlobNotFound, InvalidRequest
from blixard.protocol.transport.file_bodies import hash_file
from blixard.system.filesystem import make_private_directory, sync_file_system, sync_path, sync_tree

MAX_FSYNCS = 100
"""More logs are synced with their whole file system, which is much faster."""
OUTPUT_SIZES = """
SELECT jobs.namespace, jobs.id, attempts.attempt, attempts.error ->> 'output' AS written
FROM attempts CROSS JOIN jobs ON jobs.seq = attempts.job WHERE written > 0 ORDER BY attempts.job, attempts.attempt
"""
_MARK_OUTPUT_OMITTED = """
UPDATE attempts SET error = json_set(error, '$.output', -(error ->> 'output'))
WHERE job = (SELECT seq FROM jobs WHERE namespace = ? AND id = ?) AND attempt = ?
"""
"""Negates the recorded output size, which tells readers that the log was not backed up."""
_JOBS = f"""
SELECT jobs.namespace, jobs.id, jobs.attempt, specs.body ->> 'stdin' FROM jobs LEFT JOIN specs ON specs.id = spec_id
WHERE jobs.namespace <> '{RUNS_NAMESPACE}'
"""


class BlobRecord(msgspec.Struct, frozen=True):
    digest: str
    size: int


class LogFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job's standard input in a backup, or the output of one of its attempts."""

    namespace: str
    job: str
    sha256: str
    attempt: int = INPUT_LOG

    @property
    def is_input(self) -> bool:
        return self.attempt == INPUT_LOG

    @property
    def key(self) -> LogKey:
        return self.namespace, self.job, self.attempt


def share_file(earlier: Path, target: Path, sha256: str) -> bool:
    """Make ``target`` a hard link to ``earlier`` if that has this content and the file system allows it.

    The content is checked, because a corrupt file would otherwise spoil every later backup.
    """
    with suppress(OSError):
        if hash_file(earlier)[0] == sha256:
            _ensure_parent(target)
            target.hardlink_to(earlier)
            return True
    return False


def _ensure_parent(path: Path) -> None:
    if not path.parent.exists():
        make_private_directory(path.parent)


async def copy_blobs(digests: list[str], source: BlobStore, target: BlobStore) -> tuple[list[BlobRecord], list[str]]:
    records, missing = [], []
    for digest in digests:
        path = None
        try:
            path = await source.open_path(digest)
            stored = await target.put(source.read(digest) if path is None else path)
        except BlobNotFound:
            missing.append(digest)
            continue
        except InvalidRequest:
            if path is None or path.exists():
                raise
            missing.append(digest)  # garbage-collected in the meantime
            continue
        if stored == digest:
            records.append(BlobRecord(digest, (await target.stat(digest)).size))
        else:  # the source is corrupt
            await target.delete(stored)
            missing.append(digest)
    return records, missing


class BlobCollector:
    """Fills the blob directory of a new backup. ``earlier`` is that of the backup whose files it may share."""

    def __init__(self, directory: Path, earlier: Path | None) -> None:
        self._directory = directory
        self._earlier = earlier
        self._store = LocalBlobStore(directory)
        self._sizes: dict[str, int] = {}

    async def put(self, content: bytes) -> str:
        digest = hashlib.sha256(content).hexdigest()
        if digest not in self._sizes and not await self._share(digest):
            await self._store.put(content)
        self._sizes[digest] = len(content)
        return digest

    async def copy(self, digests: Iterable[str], source: BlobStore) -> list[str]:
        """Add the blobs that are not there yet, and return the digests of those that ``source`` lacks."""
        missing = []
        for digest in digests:
            if digest in self._sizes:
                continue
            if await self._share(digest, source):
                self._sizes[digest] = (await self._store.stat(digest)).size
            else:
                records, lacking = await copy_blobs([digest], source, self._store)
                self._sizes.update((record.digest, record.size) for record in records)
                missing += lacking
        return missing

    async def _share(self, digest: str, source: BlobStore | None = None) -> bool:
        if self._earlier is None:
            return False
        if source is not None:
            try:
                await source.stat(digest)  # Otherwise, nobody would learn that the store has lost it.
            except BlobNotFound:
                return False
        name = Path(digest[:2], digest)
        return await asyncio.to_thread(share_file, self._earlier / name, self._directory / name, digest)

    async def finish(self, references: Iterable[str]) -> tuple[list[BlobRecord], list[str]]:
        """Delete the blobs that the final snapshot does not need. Return the others, and the digests that it lacks."""
        needed = dict.fromkeys(references)
        for digest in self._sizes.keys() - needed:
            await self._store.delete(digest)
        await asyncio.to_thread(self._sync_directories)
        records = [BlobRecord(digest, self._sizes[digest]) for digest in needed if digest in self._sizes]
        return records, [digest for digest in needed if digest not in self._sizes]

    def _sync_directories(self) -> None:
        if self._earlier is not None and self._sizes:  # Nothing else syncs the links.
            for path in (*self._directory.iterdir(), self._directory):
                sync_path(path)


def list_logs(connection: apsw.Connection) -> Iterator[LogKey]:
    """Yield the logs that a snapshot's jobs may have. A restored store would reuse the names of later attempts."""
    for namespace, job, attempts, has_input in connection.execute(_JOBS):
        for attempt in range(INPUT_LOG if has_input else 1, int(str(attempts)) + 1):
            yield str(namespace), str(job), attempt


def copy_logs(keys: Iterable[LogKey], source: Path, target: Path, earlier: Path | None = None) -> list[LogFile]:
    """Durably copy what has been written to these logs so far. An empty or pruned log has no file."""
    old, new = LocalLogStore(source), LocalLogStore(target)
    shared = None if earlier is None else LocalLogStore(earlier)
    records = []
    for key in keys:
        try:
            digest, _ = hash_file(path := old.get_path(key))
            _ensure_parent(copy := new.get_path(key))
            if shared is None or not share_file(shared.get_path(key), copy, digest):
                shutil.copyfile(path, copy)
                digest, _ = hash_file(copy)  # The job may have written more.
        except FileNotFoundError:
            continue
        records.append(LogFile(key[0], key[1], digest, key[2]))
    if len(records) <= MAX_FSYNCS:
        if records:
            sync_tree(target)
    elif sys.platform == "linux":
        sync_file_system(target)
    else:
        os.sync()  # The sync of the directory that contains them then flushes the drive's cache.
    return records


def mark_omitted_outputs(connection: apsw.Connection, logs: Path) -> None:
    """Record in a copy of the database which output ``logs`` lacks: it was pruned meanwhile, or is on another node."""
    sizes = (((str(row[0]), str(row[1]), int(str(row[2]))), row[3]) for row in connection.execute(OUTPUT_SIZES))
    omitted = [key for key, written in sizes if check_log(logs, key, int(str(written)))]
    with connection:
        connection.executemany(_MARK_OUTPUT_OMITTED, omitted)


def verify_logs(records: Iterable[LogFile], directory: Path) -> Iterator[str]:
    logs = LocalLogStore(directory)
    for record in records:
        path = logs.get_path(record.key)
        subject = f"the {'standard input' if record.is_input else 'output'} of job {record.job}"
        if not path.is_file():
            yield f"{subject} is missing: {path}"
        elif hash_file(path)[0] != record.sha256:
            yield f"{subject} is corrupt: {path} does not match its digest"
