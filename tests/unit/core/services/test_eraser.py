"""What ``prune --unused`` removes from the workers' caches in the data directory."""

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.errors import Conflict
from blixard.system.locks import FileLock
from tests.migrated_store import prepare_data_dir

USED, UNUSED = "a" * 64, "b" * 64
CACHED = (
    "worker-cache/0/{}",
    "scratch/home_1/files/bundles/{}/module.py",
    "scratch/home_1/files/directories/{}.1f3a/input.txt",
    "wasm-cache/{}.build.cwasm",
)


@pytest.fixture
async def plane(tmp_path):
    prepare_data_dir(tmp_path)
    stores = (
        SqliteDatabase(tmp_path / "blixard.db"),
        LocalBlobStore(tmp_path / "blobs"),
        LocalLogStore(tmp_path / "logs"),
    )
    plane = build_control_plane(*stores, ControlPlaneConfig(data_dir=tmp_path))
    await plane.open()
    refer = "INSERT INTO blob_refs (digest, namespace, owner) VALUES (:digest, 'default', 'job:1')"
    await plane.database.write(Statement("refer", refer), {"digest": USED})
    for path in (tmp_path / name.format(digest) for name in CACHED for digest in (USED, UNUSED)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    yield plane
    await plane.close()


def list_cached(data_dir, digest):
    return [name for name in CACHED if (data_dir / name.format(digest)).exists()]


async def test_only_unreferenced_blobs_are_removed(plane, tmp_path):
    assert (await plane.erase_copies())["cached_blobs"] == 1
    assert (list_cached(tmp_path, USED), list_cached(tmp_path, UNUSED)) == (list(CACHED), [])


async def test_a_running_worker_of_another_store_keeps_its_files(plane, tmp_path):
    locks = [
        FileLock.acquire(tmp_path / name, "session_other") for name in ("worker-cache/0.lock", "scratch/home_1.lock")
    ]
    await plane.erase_copies()
    assert list_cached(tmp_path, UNUSED) == list(CACHED[:3])
    for lock in locks:
        lock.release()
    await plane.erase_copies()
    assert list_cached(tmp_path, UNUSED) == []


@pytest.mark.parametrize("reader", ["a backup", "Litestream"])
async def test_a_wal_that_stays_is_an_error(plane, tmp_path, monkeypatch, reader):
    async def fail():
        return False

    monkeypatch.setattr(plane.database, "erase_wal", fail)
    if reader == "Litestream":
        (tmp_path / ".blixard.db-litestream").mkdir()
    with pytest.raises(Conflict, match=f"because {reader} "):
        await plane.erase_copies()


async def test_earlier_copies_of_the_store_are_counted_and_kept(plane, tmp_path):
    (tmp_path / "blobs.moved-empty/ab").mkdir(parents=True)
    assert "kept_copies" not in await plane.erase_copies()
    names = ("blixard.db.before-cluster", "blobs.moved-1f3a/ab/blob", "store/former-node-2/logs/wal")
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert (await plane.erase_copies())["kept_copies"] == 3
    assert all((tmp_path / name).exists() for name in names)
