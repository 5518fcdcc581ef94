"""The alert for failing writes. ``cluster/test_bad_disks.py`` fails and stalls the calls of real servers."""

import asyncio
import contextlib
import errno
import os
import shutil
import threading
from types import SimpleNamespace

import apsw
import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage import write_monitor
from blixard.core.storage.database import Statement
from blixard.core.storage.files import logs, temp_blob
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogAppend
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job_io.log import LogRecord
from blixard.errors import BlobNotFound, InvalidRequest, StoreFull, StoreUnavailable
from blixard.protocol.troubles import Trouble
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, submit
from tests.migrated_store import copy_migrated_store
from tests.waiting import PATIENCE, until_async


@pytest.fixture(params=[False, True], ids=["thread", "inline"])
def is_inline(request):
    return request.param


@contextlib.asynccontextmanager
async def open_plane(directory, *, is_inline=False):
    database = SqliteDatabase(
        copy_migrated_store(directory / "blixard.db"), checkpoint_pages=100, is_long_lived=is_inline
    )
    stores = (database, LocalBlobStore(directory / "blobs"), LocalLogStore(directory / "logs"))
    plane = build_control_plane(*stores, ControlPlaneConfig(data_dir=directory), FakeClock())
    await plane.open()
    try:
        yield plane
    finally:
        await plane.close()


@pytest.fixture
async def plane(tmp_path):
    async with open_plane(tmp_path) as plane:
        yield plane


@contextlib.contextmanager
def unwritable(path):
    """Replace this process's descriptors of a file with read-only ones."""
    saved = {}
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 -- the names are all that is needed
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                saved[descriptor] = None
    with path.open("rb") as read_only:
        for descriptor in saved:
            saved[descriptor] = os.dup(descriptor)
            os.dup2(read_only.fileno(), descriptor, inheritable=False)
    try:
        yield
    finally:
        for descriptor, copy in saved.items():
            os.dup2(copy, descriptor, inheritable=False)
            os.close(copy)


def fail_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number), "other-namespace/job")

    return fail


async def find_alert(plane):
    texts = [alert.text for alert in await plane.alerts.find(NAMESPACE) if alert.code == "store_fails"]
    assert len(texts) <= 1
    return "".join(texts)


def append(plane, *, text=b"line\n"):
    records = [LogRecord(0, "stdout", text)] if text else []
    return plane.log_store.append([LogAppend(namespace=NAMESPACE, job_id="job", attempt=1, records=records)])


async def test_database_failure_lasts_until_a_write(tmp_path, is_inline):
    async with open_plane(tmp_path, is_inline=is_inline) as plane:
        await submit(plane)
        assert not await find_alert(plane)
        with unwritable(tmp_path / "blixard.db-wal"):
            with pytest.raises(StoreUnavailable, match=os.strerror(errno.EBADF)):
                await submit(plane)
            await plane.database.write(Statement("nothing", "DELETE FROM jobs WHERE 0"))
            alert = await find_alert(plane)
        assert f"{tmp_path / 'blixard.db'} cannot be written" in alert
        assert os.strerror(errno.EBADF) in alert
        await append(plane)
        await plane.blobs.put(b"content")
        assert await find_alert(plane) == alert
        await submit(plane)
        assert not await find_alert(plane)


async def test_failed_checkpoint_lasts_until_the_next_one(plane, tmp_path):
    await submit(plane)
    with unwritable(tmp_path / "blixard.db"):
        await plane.database.checkpoint()
        await submit(plane)
        assert os.strerror(errno.EBADF) in await find_alert(plane)
    await plane.database.checkpoint()
    assert not await find_alert(plane)


async def test_waiting_database_write(plane, tmp_path, monkeypatch):
    with contextlib.closing(apsw.Connection(str(tmp_path / "blixard.db"))) as other:
        other.execute("BEGIN IMMEDIATE")
        submission = asyncio.create_task(submit(plane))
        await until_async(plane.database.write_monitor.measure_wait)
        monkeypatch.setattr(write_monitor, "STALL_SECONDS", PATIENCE)
        assert not await find_alert(plane)
        monkeypatch.setattr(write_monitor, "STALL_SECONDS", 1e-6)
        assert f"a write to {tmp_path / 'blixard.db'} has been waiting" in await find_alert(plane)
    await submission
    assert not await find_alert(plane)


async def test_log_failure_is_named_by_why(plane, tmp_path):
    worker = ScriptedWorker(plane)
    await worker.register()
    await submit(plane)
    ref = await worker.claim_one()
    await worker.start(ref)
    await append(plane)
    with unwritable(plane.log_store.get_path((NAMESPACE, "job", 1))), pytest.raises(StoreUnavailable):
        await append(plane)
    await append(plane, text=b"")
    await submit(plane)
    assert f"{tmp_path / 'logs'} cannot be written" in await find_alert(plane)
    why = await plane.queries.why(NAMESPACE, ref.job_id)
    assert [reason.code for reason in why.reasons] == ["store_fails"]
    assert os.strerror(errno.EBADF) in why.summary

    await append(plane)
    assert not await find_alert(plane)
    assert not (await plane.queries.why(NAMESPACE, ref.job_id)).reasons


@pytest.mark.parametrize("number", [errno.EROFS, errno.EDQUOT, errno.ENOSPC])
async def test_one_alert_names_every_store(plane, tmp_path, monkeypatch, number):
    with monkeypatch.context() as patch:
        patch.setattr(logs, "make_private_directory", fail_with(number))
        patch.setattr(temp_blob, "write_all", fail_with(number))
        for write in (append(plane), plane.blobs.put(b"content")):
            with pytest.raises(StoreUnavailable):
                await write
    alert = await find_alert(plane)
    for name in ("blobs", "logs"):
        assert f"{tmp_path / name} cannot be written: {os.strerror(number)}" in alert
    assert "other-namespace" not in alert
    await append(plane)
    await plane.blobs.put(b"content")
    assert not await find_alert(plane)


async def test_failed_sync_outlasts_other_writes(plane, monkeypatch):
    digest = await plane.blobs.put(b"first")
    with monkeypatch.context() as patch:
        patch.setattr(temp_blob, "sync_file", fail_with(errno.EIO))
        with pytest.raises(StoreUnavailable):
            await plane.blobs.put(b"second")
    await plane.blobs.ensure(digest)
    with pytest.raises(InvalidRequest):
        await plane.blobs.put(b"written but never synced", digest)
    assert os.strerror(errno.EIO) in await find_alert(plane)


@pytest.mark.parametrize("write", ["renewal", "upload"])
async def test_failed_renewal_of_a_blob(plane, monkeypatch, write):
    digest = await plane.blobs.put(b"content")
    with monkeypatch.context() as patch:
        patch.setattr(os, "utime", fail_with(errno.EROFS))
        with pytest.raises(StoreUnavailable):
            await plane.blobs.ensure(digest)
    assert os.strerror(errno.EROFS) in await find_alert(plane)
    await (plane.blobs.ensure(digest) if write == "renewal" else plane.blobs.put(b"other"))
    assert not await find_alert(plane)


async def test_renewal_leaves_the_event_loop_free(plane, monkeypatch):
    digest = await plane.blobs.put(b"content")
    threads = []
    monkeypatch.setattr(os, "utime", lambda path: threads.append(threading.current_thread()) or path.unlink())
    with pytest.raises(BlobNotFound):  # The pruner has deleted it meanwhile.
        await plane.blobs.renew(digest)
    assert threads != [threading.current_thread()]


@pytest.mark.parametrize("store", ["blobs", "logs"])
async def test_waiting_file_write_outlasts_its_caller(plane, tmp_path, monkeypatch, store):
    disk = threading.Event()
    monkeypatch.setattr(write_monitor, "STALL_SECONDS", 1e-6)
    monkeypatch.setattr(temp_blob, "sync_file", lambda _: disk.wait(PATIENCE))
    monkeypatch.setattr(logs._OpenLog, "write", lambda *_: disk.wait(PATIENCE))
    write = asyncio.create_task(append(plane) if store == "logs" else plane.blobs.put(b"content"))
    await until_async(lambda: find_alert(plane))
    write.cancel()
    assert f"a write to {tmp_path / store} has been waiting" in await until_async(lambda: find_alert(plane))
    disk.set()
    await asyncio.wait([write])

    async def has_ended():
        return not await find_alert(plane)

    await until_async(has_ended)


async def test_full_disk_has_only_its_own_alert(plane, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=1 << 20))
        patch.setattr(logs, "make_private_directory", fail_with(errno.ENOSPC))
        with pytest.raises(StoreFull):
            await append(plane)
        assert [alert.code for alert in await plane.alerts.find(NAMESPACE)] == ["disk_full"]
    assert await plane.alerts.find(NAMESPACE) == []


@pytest.mark.parametrize("can_read", [True, False])
async def test_lost_majority_has_only_its_own_alert(plane, monkeypatch, can_read):
    async def find_alerts():
        return [Trouble(code="no_majority", text="no leader", unblock="")]

    async def refuse(*_):
        raise StoreUnavailable("no leader")

    plane.log_store.write_monitor.record_failure("the disk hangs")
    monkeypatch.setattr(plane.cluster, "find_alerts", find_alerts)
    if not can_read:
        monkeypatch.setattr(plane.database, "read", refuse)
    assert [alert.code for alert in await plane.alerts.find(NAMESPACE)] == ["no_majority"]
