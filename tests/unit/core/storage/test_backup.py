"""Backups that meet a full disk, or a file that goes away."""

from __future__ import annotations

import errno
import json
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.recovery import backup
from blixard.core.storage.recovery.backup import BackupManifest, make_backup, restore_backup
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.errors import ConfigError, Conflict, StoreFull, StoreUnavailable
from blixard.infrastructure.stores import open_blob_store
from blixard.protocol.jobs import SubmitRequest
from tests.conformance.services.worker import NAMESPACE, make_spec
from tests.migrated_store import copy_migrated_store


@pytest.fixture
async def plane(tmp_path: Path) -> ControlPlane:
    """One with a job that has a blob."""
    database = SqliteDatabase(copy_migrated_store(tmp_path / "blixard.db"))
    blobs = LocalBlobStore(tmp_path / "blobs")
    made = build_control_plane(database, blobs, LocalLogStore(tmp_path / "logs"), ControlPlaneConfig())
    await made.open()
    job = NewJob(arguments_blob=await blobs.put(b"large"))
    await made.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[job]))
    await made.close()
    return made


async def back_up(plane: ControlPlane, directory: Path) -> BackupManifest:
    database, logs = directory / "blixard.db", directory / "logs"
    return await make_backup(database, plane.blobs, directory / "backup", now=1, version="1", logs=logs)


def names(directory: Path, pattern: str) -> list[str]:
    return [path.name for path in directory.glob(pattern)]


@pytest.mark.parametrize("error", [apsw.FullError("full"), OSError(errno.ENOSPC, "No space left on device")])
async def test_a_backup_that_finds_no_room_says_so_and_leaves_none_taken(
    plane: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def refuse(*_: object) -> None:
        raise error

    with monkeypatch.context() as patched:
        patched.setattr(backup, "_finalize_backup", refuse)
        with pytest.raises(StoreFull):
            await back_up(plane, tmp_path)
    assert names(tmp_path, "backup*") == []
    await back_up(plane, tmp_path)
    monkeypatch.setattr(backup, "_publish", refuse)
    with pytest.raises(StoreFull):
        await restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert names(tmp_path, "restored*") == []


async def test_what_a_killed_command_left_is_replaced_and_other_files_are_not(
    plane: ControlPlane, tmp_path: Path
) -> None:
    (tmp_path / "backup.partial" / "blobs").mkdir(parents=True)
    (tmp_path / "backup.partial" / "blixard.db").write_text("half")
    await back_up(plane, tmp_path)
    for name in ("other", "restored"):
        (tmp_path / f"{name}.partial").mkdir()
        (tmp_path / f"{name}.partial" / "notes").write_text("mine")
    with pytest.raises(Conflict, match="contains an unrelated file: notes"):
        await make_backup(tmp_path / "blixard.db", plane.blobs, tmp_path / "other", now=1, version="1")
    with pytest.raises(Conflict, match="contains an unrelated file: notes"):
        await restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert len(names(tmp_path, "*.partial/notes")) == 2


@pytest.mark.parametrize("name", ["manifest.json", "manifest.sha256", "blixard.db"])
async def test_a_damaged_backup_names_the_next_step(plane: ControlPlane, tmp_path: Path, name: str) -> None:
    await back_up(plane, tmp_path)
    (tmp_path / "backup" / name).write_text("x")
    with pytest.raises(ConfigError) as told:
        await restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert "verify --rescue NEW" in str(told.value.hint)
    (tmp_path / "backup" / name).unlink()
    with pytest.raises(ConfigError) as told:
        await restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert ("--rescue" in str(told.value.hint)) == (name != "blixard.db")


async def test_a_second_command_leaves_the_first_one_its_files(plane: ControlPlane, tmp_path: Path) -> None:
    partial = tmp_path / "backup.partial"
    partial.mkdir()
    with backup.staging_directory(partial):
        with pytest.raises(Conflict, match="another command is writing"):
            await back_up(plane, tmp_path)
        assert partial.exists()
    await back_up(plane, tmp_path)


async def test_a_database_on_a_full_disk_is_told_as_such(
    plane: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise apsw.IOError("disk I/O error")

    monkeypatch.setattr("blixard.core.storage.sqlite.sqlite_errors.is_full", lambda _: True)
    monkeypatch.setattr(backup, "drain_intake", refuse)
    with pytest.raises(StoreFull, match="the disk is full"):
        await back_up(plane, tmp_path)


async def test_a_blob_that_is_pruned_meanwhile_does_not_fail_the_backup(plane, tmp_path, monkeypatch):
    find = plane.blobs.open_path
    later = []

    async def replace_blob(digest):
        path = await find(digest)
        if not later:
            later.append(await plane.blobs.put(b"later"))
            with closing(apsw.Connection(str(tmp_path / "blixard.db"))) as server:
                server.execute("UPDATE blob_refs SET digest = ?", later)
            await plane.blobs.delete(digest)
        return path

    monkeypatch.setattr(plane.blobs, "open_path", replace_blob)
    made = await back_up(plane, tmp_path)
    assert made.is_complete
    assert (
        [record.digest for record in made.blobs] == later == backup.list_blob_references(tmp_path / "backup/blixard.db")
    )


async def test_only_the_logs_of_the_snapshot_are_copied(plane, tmp_path):
    """A restored store would find the log of its next attempt already ended."""
    with closing(apsw.Connection(str(tmp_path / "blixard.db"))) as server:
        job = server.execute("UPDATE jobs SET attempt = 2 RETURNING id").get
    for name, attempt in ((job, 2), (job, 3), ("later", 1)):
        path = LocalLogStore(tmp_path / "logs").get_path((NAMESPACE, name, attempt))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("output")
    await back_up(plane, tmp_path)
    await restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert names(tmp_path, "restored/logs/*/*/*") == [f"{job}.2.log"]


async def test_missing_and_corrupt_blobs_are_found(plane, tmp_path):
    good, lost, corrupt = [await plane.blobs.put(content) for content in (b"good", b"lost", b"corrupt")]
    await plane.blobs.delete(lost)
    (path := await plane.blobs.open_path(corrupt)).chmod(0o600)
    path.write_bytes(b"")
    assert await backup.find_missing_blobs(plane.blobs, [good, lost, corrupt]) == [lost, corrupt]
    bucket = open_blob_store("memory:///", data_dir=tmp_path / "other")
    await bucket.put(b"good")
    assert await backup.find_missing_blobs(bucket, [good, lost]) == [lost]


async def test_a_backup_is_restored_into_the_directory_that_exists_since_it_may_be_a_mount(
    plane: ControlPlane, tmp_path: Path
) -> None:
    await back_up(plane, tmp_path)
    (tmp_path / "mounted" / "lost+found").mkdir(parents=True)
    (tmp_path / "mounted" / ".partial").mkdir()  # of a restore that was killed
    (tmp_path / "mounted" / ".partial" / "blixard.db").write_text("whole")
    (tmp_path / "mounted" / "blobs").mkdir()
    (tmp_path / "mounted" / ".DS_Store").touch()
    before = (tmp_path / "mounted").stat().st_ino
    await restore_backup(tmp_path / "backup", tmp_path / "mounted")
    assert (tmp_path / "mounted").stat().st_ino == before
    assert sorted(names(tmp_path / "mounted", "*")) == [".DS_Store", "blixard.db", "blobs", "lost+found"]
    with pytest.raises(Conflict, match="not empty"):
        await restore_backup(tmp_path / "backup", tmp_path / "mounted")


async def test_a_place_that_cannot_be_written_is_named(plane: ControlPlane, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreUnavailable, match=r"monday.partial cannot be created") as caught:
        await make_backup(tmp_path / "blixard.db", plane.blobs, tmp_path / "file" / "monday", now=1, version="1")
    assert "DATA_DIR" not in str(caught.value.hint)


async def test_checkpoints_are_copied_first(plane, tmp_path):
    checkpoint = max([await plane.blobs.put(bytes([number])) for number in range(8)])
    pruned = "f" * 64
    files = json.dumps([{"digest": checkpoint}, {"digest": pruned}])
    with closing(apsw.Connection(str(tmp_path / "blixard.db"))) as connection:
        connection.execute("INSERT INTO job_checkpoints (job, namespace, files) VALUES (1, 'default', ?)", (files,))
    manifest = await back_up(plane, tmp_path)
    first, second = manifest.blobs
    assert checkpoint == first.digest > second.digest
    assert manifest.missing == [pruned]


async def test_copies_are_synced_in_parts_of_one_snapshot(plane, tmp_path, monkeypatch):
    size = (tmp_path / "blixard.db").stat().st_size
    monkeypatch.setattr(backup, "SYNC_BYTES", 65_536)
    parts = []

    def delete_jobs(_path):
        parts.append("backup")
        with closing(apsw.Connection(str(tmp_path / "blixard.db"))) as server:
            server.execute("DELETE FROM jobs")

    monkeypatch.setattr(backup, "sync_path", delete_jobs)
    monkeypatch.setattr(backup, "sync_file", lambda _: parts.append("restore"))
    assert (await back_up(plane, tmp_path)).jobs == 1
    assert (await restore_backup(tmp_path / "backup", tmp_path / "restored")).jobs == 1
    assert min(parts.count("backup"), parts.count("restore")) >= size // 65_536 > 6
