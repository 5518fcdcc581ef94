"""Which backups a rotation deletes."""

import errno
import functools
import os
import shutil
from contextlib import closing

import apsw
import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogAppend
from blixard.core.storage.recovery.backup import make_backup, verify_backup
from blixard.core.storage.recovery.backup_records import SERIES
from blixard.core.storage.recovery.rotation import add_backup
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.job_io.log import LogRecord
from blixard.errors import Conflict, StoreDamaged
from blixard.protocol.jobs import SubmitRequest
from tests.conformance.services.worker import NAMESPACE, make_spec
from tests.migrated_store import copy_migrated_store

YEAR = 365 * 86_400_000_000


class Store:
    def __init__(self, directory):
        self.data = directory / "data"
        self.backups = directory / "backups"
        self.blobs = LocalBlobStore(self.data / "blobs")
        self.make = functools.partial(
            make_backup, self.data / "blixard.db", self.blobs, now=1, version="1", logs=self.data / "logs"
        )

    async def rotate(self, make=None, directory=None, **changes):
        options = {"data_dir": self.data, "store": "a", "keep": 1, "now": 50 * YEAR} | changes
        return (await add_backup(make or self.make, directory or self.backups, **options)).path

    async def write_output(self, attempt, text):
        with closing(apsw.Connection(str(self.data / "blixard.db"))) as connection:
            connection.execute("UPDATE jobs SET attempt = ?", (attempt,))
        logs = LocalLogStore(self.data / "logs")
        records = [LogRecord(0, "stdout", text)]
        await logs.append([LogAppend(namespace=NAMESPACE, job_id="report", attempt=attempt, records=records)])
        await logs.close()

    def entries(self):
        return set(self.backups.iterdir())


@pytest.fixture
async def store(tmp_path):
    store = Store(tmp_path)
    database = SqliteDatabase(copy_migrated_store(store.data / "blixard.db"))
    plane = build_control_plane(database, store.blobs, LocalLogStore(store.data / "logs"), ControlPlaneConfig())
    await plane.open()
    job = NewJob(id="report", arguments_blob=await store.blobs.put(b"large"))
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[job]))
    await plane.close()
    return store


async def test_the_order_ignores_the_clock(store):
    made = [await store.rotate(keep=2, now=year * YEAR) for year in (90, 50, 0, 0)]
    assert store.entries() == set(made[2:])


@pytest.mark.parametrize("ids", [("a", "b"), (None, None)])
async def test_another_or_unknown_store_deletes_nothing(store, ids):
    assert {await store.rotate(store=each) for each in ids} == store.entries()


async def test_a_snapshot_leaves_a_continued_series_alone(store):
    first = await store.rotate()
    snapshot = (store.data / SERIES).read_bytes()
    second = await store.rotate(keep=2)
    (store.data / SERIES).write_bytes(snapshot)
    await store.rotate()
    assert {first, second, await store.rotate()} == store.entries()


async def test_directories_rotate_separately(store, tmp_path):
    await store.rotate()
    weekly = await store.rotate(directory=tmp_path / "weekly")
    assert {await store.rotate()} == store.entries()
    assert weekly.exists()


async def test_foreign_and_changed_backups_stay(store):
    renamed, extended, linked = [await store.rotate(keep=3) for _ in range(3)]
    renamed.rename(renamed.with_suffix(".keep"))
    (extended / "secret.key").touch()
    linked.symlink_to(linked.rename(store.backups / "moved"))
    await store.make(store.backups / "monday")
    (store.backups / "notes").touch()
    before = store.entries()
    assert {*before, await store.rotate()} == store.entries()


async def test_a_backup_opened_in_the_finder_is_rotated(store):
    (await store.rotate() / ".DS_Store").touch()
    assert {await store.rotate()} == store.entries()


async def test_a_corrupt_backup_replaces_none(store):
    async def corrupt(path, _earlier):
        manifest = await store.make(path)
        (path / "blixard.db").write_bytes(b"")
        return manifest

    good = await store.rotate()
    with pytest.raises(StoreDamaged):
        await store.rotate(corrupt)
    assert store.entries() == {good}


async def test_an_incomplete_backup_replaces_only_its_kind(store):
    good = {await store.rotate(keep=2) for _ in range(2)}
    await store.blobs.delete(await store.blobs.put(b"large"))
    await store.rotate()
    assert {*good, await store.rotate()} == store.entries()
    await store.blobs.put(b"large")
    assert {await store.rotate()} == store.entries()


async def test_an_interrupted_run_is_cleaned_up(store, monkeypatch):
    async def interrupt(path, _earlier):
        await store.make(path)
        path.with_name(f"{path.name}.partial").mkdir()
        raise EOFError

    await store.rotate()
    with monkeypatch.context() as patched:
        patched.setattr(shutil, "rmtree", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await store.rotate()
    with pytest.raises(EOFError):
        await store.rotate(interrupt)
    assert {await store.rotate()} == store.entries()


async def test_a_second_run_is_refused(store):
    async def overlap(path, _earlier):
        manifest = await store.make(path)
        with pytest.raises(Conflict, match="is running"):
            await store.rotate()
        return manifest

    assert {await store.rotate(overlap)} == store.entries()


def count_links(backup):
    """Return the link counts of the blob and of each attempt's log."""
    return [path.stat().st_nlink for pattern in ("blobs/??/*", "logs/*/*/*") for path in sorted(backup.glob(pattern))]


async def test_unchanged_files_are_shared(store):
    await store.write_output(1, b"finished")
    await store.write_output(2, b"running")
    first = await store.rotate(keep=2)
    await store.write_output(2, b" still")
    second = await store.rotate(keep=2)
    assert count_links(second) == [2, 2, 1]
    assert await verify_backup(first) == []
    assert count_links(await store.rotate()) == [1, 1, 1], "nothing is shared with the store itself"


async def test_corrupt_files_are_not_shared(store):
    await store.write_output(1, b"output")
    first = await store.rotate()
    for path in (*first.glob("blobs/??/*"), *first.glob("logs/*/*/*")):
        path.chmod(0o600)
        path.write_bytes(bytes(path.stat().st_size))
    assert len(await verify_backup(first)) == 2
    assert count_links(await store.rotate(keep=2)) == [1, 1]


async def test_a_file_system_without_hard_links_gets_copies(store, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    await store.write_output(1, b"output")
    await store.rotate()
    monkeypatch.setattr(os, "link", refuse)
    assert count_links(await store.rotate(keep=2)) == [1, 1]
