"""What the store lets a worker do with a sandbox's row, and how rows and chunks expire."""

import asyncio
import datetime as dt
import hashlib
from unittest import mock

import pytest

from blixard import errors
from blixard.core.storage.database import Statement
from blixard.core.storage.sealing import KeyRing
from blixard.domain.event import EventType
from blixard.domain.quota import Quota
from blixard.domain.rules.limits import MIB
from blixard.domain.rules.namespaces import ALL_NAMESPACES
from blixard.domain.values.vm_snapshot import VmSnapshot
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.protocol.events import EventFilter
from blixard.protocol.images import PutImageRequest
from blixard.sandboxes.agent.messages import encode
from blixard.sandboxes.fleet.placement import SandboxOffer
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow, SandboxRows
from blixard.sandboxes.fleet.worker_calls import READ_BLOB, WorkerCalls
from blixard.sandboxes.records import SandboxRecord
from blixard.testing import infrastructure

BOX = "box_1"


@pytest.fixture
async def plane(tmp_path):
    plane = infrastructure.TestInfrastructureFactory(tmp_path).create_control_plane()
    await plane.open()
    yield plane
    await plane.close()


async def register(plane, name, namespace="default"):
    worker = WorkerCalls(plane, namespace, name)
    await worker.register(name.encode(), SandboxOffer(1, ()))
    return worker


@pytest.fixture
def rows(plane):
    return SandboxRows(plane)


@pytest.fixture
async def holder(plane, rows):
    """A worker in the first run of ``BOX``."""
    worker, now = await register(plane, "one"), dt.datetime.now(dt.UTC)
    asked = CreateSandboxRequest(id=BOX, secrets=("KEY",))
    record = SandboxRecord(namespace="default", asked=asked, created_at=now, used_at=now)
    await rows.add(SandboxRow(record=record, holder=worker._holder))
    await worker.begin_run(BOX, 0)
    return worker


def commit(worker, run, *chunks):
    return worker.commit(BOX, run, Checkpoint(list(chunks), dt.datetime.now(dt.UTC), False), list(chunks))


@pytest.mark.parametrize(("namespace", "error"), [("default", errors.LeaseLost), ("team", errors.SandboxNotFound)])
async def test_only_the_holder_reaches_a_sandbox(plane, holder, namespace, error):
    other, chunk = await register(plane, "two", namespace), await holder.put_chunk(BOX, b"private")
    calls = other.begin_run(BOX, 0), other.end_run(BOX, 1, None), other.get_key(BOX), other.get_chunk(BOX, chunk)
    results = await asyncio.gather(*calls, commit(other, 1), other.put_chunk(BOX, b"x"), return_exceptions=True)
    assert set(map(type, results)) == {error}
    with pytest.raises(errors.Forbidden):
        await other.open_secrets("default", ["KEY"], [])
    with pytest.raises(errors.BlobNotFound):
        await plane.blob_access.check("team", [chunk])


async def test_a_holder_reaches_no_other_blob_or_secret(plane, holder):
    foreign = await plane.blobs.put(b"foreign")
    with pytest.raises(errors.BlobNotFound):
        await holder.get_chunk(BOX, foreign)
    with pytest.raises(errors.InvalidRequest, match="not uploaded"):
        await commit(holder, 1, foreign)
    with pytest.raises(errors.Forbidden):
        await holder.open_secrets("default", ["OTHER"], [])


async def test_a_late_commit_is_rejected(rows, holder):
    epoch = (await holder.begin_run(BOX, 0)).record.epoch
    with pytest.raises(errors.LeaseLost):
        await commit(holder, 1)
    moved = await rows.update(BOX, lambda row: row.move("", rows.now()))
    with pytest.raises(errors.LeaseLost):
        await commit(holder, 2)
    assert (await holder.compare_copies({BOX: epoch})).obsolete == [BOX]
    assert (await holder.compare_copies({BOX: moved.record.epoch + 1})).obsolete == []


async def test_chunks_are_referenced_from_their_upload_until_they_are_replaced(plane, rows, holder):
    chunks = [await holder.put_chunk(BOX, content) for content in (b"old", b"new")]
    referenced = plane._core.repositories.maintenance.referenced_blobs
    assert await referenced(chunks) == set(chunks)
    stale = await rows.get(BOX)
    await commit(holder, 1, chunks[1])
    assert not await rows.end(stale, "expired")
    assert await referenced(chunks) == {chunks[1]}
    assert await rows.end(await rows.get(BOX), "on request")
    assert await referenced(chunks) == set()


async def test_chunks_count_toward_the_storage_quota(plane, holder):
    await holder.put_chunk(BOX, bytes(3 * MIB))
    await plane.quotas.set("default", "default", Quota(storage_mb=1))
    with pytest.raises(errors.QuotaExceeded, match="of storage"):
        await plane.quotas.check_storage("default")


async def test_the_key_survives_a_rotation(plane, holder):
    old, new = bytes(32), b"n" * 32
    plane.keys._path, plane.keys._ring = None, KeyRing([old])
    key = await holder.get_key(BOX)
    plane.keys._ring = KeyRing([new, old])
    await plane.secrets.rekey("default")
    plane.keys._ring = KeyRing([new])
    assert await holder.get_key(BOX) == key


async def test_a_missing_key_file_is_not_replaced_and_works_once_it_is_back(plane, holder, tmp_path):
    path = plane.keys._path = tmp_path / "original.key"
    plane.keys._ring = None
    key = await holder.get_key(BOX)
    saved, plane.keys._ring = path.rename(tmp_path / "saved.key"), None
    with pytest.raises(errors.ConfigError) as refused:
        await holder.get_key(BOX)
    assert "copy the original secret.key" in refused.value.hint
    assert not path.exists()
    plane.keys.ring()  # Something else creates a wrong key, which the original then replaces.
    saved.replace(path)
    assert await holder.get_key(BOX) == key


@pytest.mark.usefixtures("holder")
async def test_a_lost_sandbox_is_kept_from_then_on_and_expires_after_a_warning(plane, rows, monkeypatch):
    expected = ["paused", "expiring", "ended"]
    for days, count in ((30, 1), (5.9, 1), (0.2, 2), (0.2, 2), (0.8, 3)):
        row = await rows.get(BOX)
        row.record.used_at -= dt.timedelta(days=days)
        await rows.save(row)
        await rows.clean_up(lambda _: True)
        page = await plane.events.get_page("default", EventFilter(job=BOX), 0)
        assert [event.type for event in page.events] == expected[:count]
    monkeypatch.setattr("blixard.sandboxes.fleet.rows.MAX_ENDED", 0)
    await rows.clean_up(lambda _: True)
    assert await rows.list_all("default") == []


async def test_a_shared_worker_trusts_only_checkpoints_of_shared_workers(plane, rows, holder):
    shared = await register(plane, "shared", ALL_NAMESPACES)
    await holder.commit(BOX, 1, Checkpoint([], dt.datetime.now(dt.UTC), False, is_trusted=True), [])
    assert (await holder.get_row(BOX)).checkpoint.is_trusted
    row = await rows.update(BOX, lambda row: row.move(shared._holder, rows.now()))
    assert not (await shared.get_row(BOX)).checkpoint.is_trusted
    await shared.begin_run(BOX, row.record.epoch)
    await commit(shared, 2)
    assert (await shared.get_row(BOX)).checkpoint.is_trusted


async def test_a_shared_worker_trusts_only_snapshots_of_shared_workers(plane):
    own, shared = workers = await register(plane, "own", "team"), await register(plane, "shared", ALL_NAMESPACES)
    for signer, expected in ((own, [True, False]), (shared, [True, True])):
        signature = await signer.sign("team", ["a"])
        assert [await worker.verify("team", ["a"], signature) for worker in workers] == expected
        assert not await signer.verify("team", ["b"], signature)
        assert not await shared.verify("default", ["a"], signature)


async def test_a_snapshot_keeps_its_chunks_and_reaches_no_others(plane):
    shared = await register(plane, "shared", ALL_NAMESPACES)
    own, foreign = [await shared.put_snapshot_chunk(name, name.encode()) for name in ("team", "other")]

    async def put(name, chunk):
        files = await plane.blob_access.put("team", VmSnapshot([chunk], [chunk], "").encode())
        await plane.images.put("team", name, PutImageRequest(files=files))

    for call in (put("stolen", foreign), shared.get_snapshot_chunk("team", foreign)):
        with pytest.raises(errors.BlobNotFound):
            await call
    await put("first", own)
    await put("second", own)
    for name, left in (("first", {own}), ("second", set())):
        await plane.images.remove("team", name)
        assert await plane._core.repositories.maintenance.referenced_blobs([own]) == left


async def test_the_size_of_a_snapshots_blob_is_limited(plane, monkeypatch):
    monkeypatch.setattr("blixard.domain.values.vm_snapshot.MAX_BYTES", 100)
    files = await plane.blobs.put(VmSnapshot([], [], "x" * 100).encode())
    with pytest.raises(errors.InvalidRequest, match="snapshot is invalid"):
        await plane.images.put("default", "large", PutImageRequest(files=files))


@pytest.mark.usefixtures("holder")
async def test_a_restored_row_repeats_no_epoch(plane, rows):
    await rows.update(BOX, lambda row: setattr(row.record, "epoch", 1))
    restored, moved = await rows.get(BOX), await rows.update(BOX, lambda row: row.move("two", rows.now()))
    plane.clock.advance(1)
    restored.move("two", rows.now())
    assert restored.record.epoch != moved.record.epoch


async def test_a_worker_reads_only_the_blobs_of_its_namespace(plane):
    worker = await register(plane, "one", "team")
    stream = mock.AsyncMock()
    stream.receive.return_value = encode((READ_BLOB, await plane.blob_access.put("other", b"foreign")))
    with pytest.raises(errors.BlobNotFound):
        await worker.serve(mock.AsyncMock(), stream)
    stream.receive.return_value = encode((READ_BLOB, await plane.blob_access.put("team", b"own")))
    await worker.serve(mock.AsyncMock(), stream)
    assert b"".join(call.args[0].reply for call in stream.send.call_args_list) == b"own"


@pytest.mark.parametrize("call", [WorkerCalls.begin_run, WorkerCalls.mark_dirty])
async def test_an_obsolete_copy_is_refused(rows, holder, call):
    await commit(holder, 1)
    before = await rows.get(BOX)
    await rows.update(BOX, lambda row: row.move(row.holder, rows.now()))
    for epoch in (before.record.epoch, 0):
        with pytest.raises(errors.LeaseLost, match="obsolete"):
            await call(holder, BOX, epoch)


async def test_a_failed_upload_leaves_no_reference(plane, holder):
    failure = errors.StoreUnavailable("no quorum")
    with mock.patch.object(plane.blobs, "put", side_effect=failure), pytest.raises(errors.StoreUnavailable):
        await holder.put_chunk(BOX, b"lost")
    assert not await plane.sandbox_rows.has_chunks("default", BOX, [hashlib.sha256(b"lost").hexdigest()])


async def test_each_sandbox_has_its_own_key(rows, holder):
    asked = CreateSandboxRequest(id="box_2", secrets=("KEY",))
    record = SandboxRecord(namespace="default", asked=asked, created_at=rows.now(), used_at=rows.now())
    await rows.add(SandboxRow(record=record, holder=holder._holder))
    assert await holder.get_key(BOX) != await holder.get_key("box_2")


@pytest.mark.usefixtures("holder")
async def test_an_ended_sandbox_gets_no_key(rows):
    stale = await rows.get(BOX)
    assert await rows.end(await rows.get(BOX), "on request")
    with pytest.raises(errors.SandboxNotFound):
        await rows.get_key(stale)


async def test_a_late_rotation_does_not_overwrite_the_key(plane, holder):
    await holder.get_key(BOX)
    secrets = plane._core.repositories.secrets
    ((purpose, before),) = await secrets.signing_keys()
    assert await secrets.reseal_signing_key(purpose, before, "first")
    assert not await secrets.reseal_signing_key(purpose, before, "late")
    assert await secrets.signing_keys() == [(purpose, "first")]


async def test_a_commit_does_not_cover_later_changes(rows, holder, monkeypatch):
    async def save_then_change(row, **options):
        monkeypatch.undo()
        is_saved = await rows.save(row, **options)
        await holder.mark_dirty(BOX, row.record.epoch)
        return is_saved

    monkeypatch.setattr(holder.rows, "save", save_then_change)
    await commit(holder, 1)
    assert (await rows.get(BOX)).is_dirty


async def test_erasure_of_an_ended_sandbox(plane, rows, holder):
    for name in ("acme", "bolt"):
        asked = CreateSandboxRequest(id=f"box_{name}", name=name, environment={"CUSTOMER": name}, tags=(name,))
        await rows.add(row := SandboxRow.new("default", asked, holder._holder))
        await rows.add_event(row, EventType.PAUSED, None)
    await rows.end(await rows.get("box_acme"), "on request")
    assert [(await plane.erase_copies())["sandboxes"] for _ in range(2)] == [1, 0]
    assert (await rows.get("box_acme")).record.asked == CreateSandboxRequest(id="box_acme")
    assert (await rows.get("box_bolt")).record.asked.environment == {"CUSTOMER": "bolt"}
    names = Statement("names", "SELECT name FROM events UNION SELECT name FROM sandboxes")
    assert await plane.database.read(names) == [(None,), ("bolt",)]
    assert (await holder.compare_copies({"box_acme": 1})).obsolete == ["box_acme"]
    assert await rows.save(await rows.get("box_acme"))
