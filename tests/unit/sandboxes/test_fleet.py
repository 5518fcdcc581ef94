"""Recovery and guards of sandboxes on workers."""

import asyncio
import datetime as dt
import os
import shutil
import socket
import time
from unittest import mock

import pytest

from blixard import errors
from blixard.core.storage.recovery.origin import put_fact
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.quota import Quota
from blixard.domain.rules.limits import MIB
from blixard.protocol import boxes
from blixard.sandboxes.copies import describe_compatibility
from blixard.sandboxes.fleet import node_links
from blixard.sandboxes.fleet import worker as fleet_worker
from blixard.sandboxes.fleet.rows import MAX_RETIRED
from blixard.sandboxes.fleet.service import RECONNECT_SECONDS
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from tests.seeds import seeded
from tests.support.memory_fleet import NAMESPACE, list_intact, open_fleet
from tests.waiting import until_async

DAY = 24 * 3600


@pytest.fixture
async def fleet(tmp_path):
    async with open_fleet(tmp_path) as fleet:
        yield fleet


@pytest.fixture
async def box(fleet):
    """A paused sandbox with the files "old" and "new". The backups have only the first."""
    box = await fleet.create(name="report")
    await fleet.write(box, "old")
    await fleet.pause(box)
    fleet.back_up()
    (await fleet.holder(box)).back_up()
    await fleet.write(box, "new")
    await fleet.pause(box)
    return box


@pytest.fixture
async def holder(fleet, box):
    return await fleet.holder(box)


@pytest.fixture
def other(fleet, holder):
    return next(worker for worker in fleet.workers.values() if worker is not holder)


async def test_a_worker_that_requires_vms_starts_no_standard_sandbox(fleet, box, holder):
    holder.host.requires_vms = True
    with pytest.raises(errors.Forbidden, match="requires maximum"):
        await fleet.resume(box)


async def test_a_pause_survives_a_power_failure_in_the_next_run(fleet, box, holder):
    await fleet.resume(box)
    await holder.lose_power()
    await holder.connect()
    assert list_intact(await fleet.resume(box)) == {"old", "new"}


@pytest.mark.parametrize("damage", [None, "", "\0\0\0"], ids=["intact", "truncated", "zeroed"])
async def test_a_restarted_worker_replaces_only_a_damaged_copy(fleet, box, holder, damage):
    await holder.kill()
    is_damaged = damage is not None
    if is_damaged:
        path = holder.directory / box / "work/new"
        status = path.stat()
        path.write_text(damage)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    await holder.connect()
    with mock.patch.object(holder.host, "_restore", wraps=holder.host._restore) as restore:
        assert list_intact(await fleet.resume(box)) == {"old", "new"}
    assert restore.called == is_damaged


@pytest.mark.parametrize("was_running", [False, True])
async def test_a_restored_worker_does_not_bring_older_files(fleet, box, holder, was_running):
    if was_running:
        await fleet.resume(box)
    await holder.restore()
    await holder.connect()
    if was_running:
        with pytest.raises(errors.Unavailable, match="missing from worker"):
            await fleet.resume(box)
    assert list_intact(await fleet.resume(box, rollback=was_running)) == {"old", "new"}


async def test_the_right_disk_is_uploaded_when_it_returns(fleet, box, holder, other, tmp_path):
    await fleet.write(box, "unsaved")
    await holder.kill()
    right = shutil.copytree(holder.directory, tmp_path / "right", symlinks=True)
    await holder.restore()
    await holder.connect()
    stranded = await fleet.rows.get(box)
    assert stranded.is_missing
    fleet.clock.advance(DAY)
    await holder.kill()
    await holder.connect()
    assert (await fleet.rows.get(box)).expires_at == stranded.expires_at

    await holder.kill()
    shutil.rmtree(holder.directory)
    right.rename(holder.directory)
    await holder.connect()
    assert not (await fleet.call(boxes.SANDBOX, box)).is_stranded
    await holder.kill()
    await other.connect()
    assert list_intact(await fleet.resume(box)) == {"old", "new", "unsaved"}


async def test_a_restored_server_gets_the_newer_files(fleet, box, holder, other):
    await fleet.restore()
    await holder.connect()
    await holder.kill()
    await other.connect()
    assert list_intact(await fleet.resume(box)) == {"old", "new"}


@pytest.mark.parametrize("returns", [False, True])
async def test_a_starting_server_waits_for_the_holder(fleet, box, holder, other, returns):
    await fleet.restore()
    fleet.clock.advance(600)
    fleet.router.fleet.started_at = fleet.clock.now()
    await other.connect()

    async def wait():
        if returns:
            await holder.connect()
        fleet.clock.advance(RECONNECT_SECONDS)

    with mock.patch("blixard.sandboxes.fleet.service.Backoff", return_value=mock.Mock(pause=wait)):
        files = list_intact(await fleet.resume(box))
    assert files == ({"old", "new"} if returns else {"old"})


@pytest.mark.parametrize("returns", [False, True])
async def test_a_pinned_sandbox_needs_its_worker_or_a_rollback(fleet, box, holder, other, returns):
    await fleet.restore(pins=True)
    await other.connect()
    with pytest.raises(errors.Unavailable, match="which is offline"):
        await fleet.resume(box)
    if returns:
        await holder.connect()
    files = list_intact(await fleet.resume(box, rollback=not returns))
    assert files == ({"old", "new"} if returns else {"old"})


async def test_a_release_frees_only_stranded_sandboxes_and_deletes_no_files(fleet, box, holder, other):
    await fleet.resume(box)
    assert await fleet.plane.sandbox_rows.release_stranded(fleet.rows.now()) == 0
    await fleet.pause(box)
    await fleet.restore(pins=True)
    await other.connect()
    assert await fleet.plane.sandbox_rows.release_stranded(fleet.rows.now()) == 1
    assert list_intact(await fleet.resume(box)) == {"old"}
    await holder.connect()
    (kept,) = holder.directory.glob(f"*{box}*")
    assert list_intact(kept / "work") == {"old", "new"}


@pytest.mark.parametrize("ending", ["rollback", "expiry"])
async def test_a_late_workers_newer_files_are_reported(fleet, box, holder, other, ending):
    await fleet.restore()
    await other.connect()
    await fleet.resume(box)
    await holder.connect()
    await fleet.router.clean_up()
    (alert,) = await fleet.plane.alerts.find(NAMESPACE)
    assert f"worker {holder.name} has files of sandbox report" in alert.text
    assert "may be newer" in (await fleet.call(boxes.SANDBOX, box)).reason
    if ending == "rollback":
        await fleet.resume(box, rollback=True)
    else:
        fleet.clock.advance(8 * DAY)
        await fleet.router.clean_up()
    assert await fleet.plane.alerts.find(NAMESPACE) == []


async def test_files_that_moved_after_the_backup_outlast_a_short_keep(fleet, box, holder, other):
    await holder.kill()
    await fleet.resume(box)
    await fleet.restore()
    other.host.records.find_by_id(box).used_at -= dt.timedelta(days=6)
    await other.connect()
    assert list_intact(other.directory / box / "work") == {"old", "new"}
    (alert,) = await fleet.plane.alerts.find(NAMESPACE)
    assert alert.code == "sandbox_outdated"


async def test_a_worker_reports_files_only_in_its_namespace(fleet, box):
    with pytest.raises(errors.SandboxNotFound):
        await WorkerCalls(fleet.plane, "team", "session").report_kept(box, 0)


async def test_a_late_worker_keeps_its_newer_files_for_a_week(fleet, box, holder, other, caplog):
    await fleet.restore()
    await other.connect()
    await fleet.resume(box)
    await holder.connect()
    (kept,) = holder.directory.glob(f"*{box}*")
    assert str(kept) in caplog.text
    for days, files in ((6, {"old", "new"}), (8, set())):
        with mock.patch("time.time", return_value=time.time() + days * DAY):
            holder.host.records.delete_expired()
        assert list_intact(kept / "work") == files


async def test_kept_files_expire_only_by_both_clocks(fleet, holder):
    kept = holder.directory / f"kept_box_old_1_{int(time.time()) + DAY}"
    kept.mkdir()
    with mock.patch("time.time", return_value=time.time() + 2 * DAY):
        await holder.host.reconcile()
        assert kept.exists()
        fleet.clock.jump(2 * DAY)
        await holder.host.reconcile()
    assert not kept.exists()


async def test_no_sandbox_expires_while_pruning_waits(fleet, box):
    fleet.clock.jump(366 * DAY)
    for is_open in (False, True):
        with mock.patch.object(fleet.plane.pruning_gate, "is_open", return_value=is_open):
            await fleet.router.clean_up()
        (row,) = await fleet.router.fleet.rows.list_all(NAMESPACE)
        assert (row.record.ended_at is not None) == is_open


async def test_overlapping_cleanups(holder):
    kept = holder.directory / "kept_box_expired_1_1"
    for number in range(200):
        (kept / str(number)).mkdir(parents=True)
    await asyncio.gather(*(asyncio.to_thread(holder.host.records.delete_expired) for _ in range(4)))
    assert not kept.exists()


@pytest.mark.parametrize("how", ["move", "rollback", "delete"])
async def test_a_replaced_copy_is_deleted(fleet, box, holder, how):
    if how != "move":
        await fleet.write(box, "unsaved")
    await holder.kill()
    if how == "delete":
        await fleet.call(boxes.DELETE_SANDBOX, box)
    else:
        await fleet.resume(box, rollback=how == "rollback")
    await holder.connect()
    assert not list(holder.directory.glob(f"*{box}*"))
    assert await fleet.plane.alerts.find(NAMESPACE) == []


async def test_former_holders_are_limited(fleet, box):
    row = await fleet.rows.get(box)
    for number in range(2 * MAX_RETIRED):
        row.move(str(number), fleet.rows.now())
    assert len(row.retired) == MAX_RETIRED


async def test_a_stranded_sandbox_is_kept_for_a_week_after_each_call(fleet, box, holder):
    await fleet.write(box, "unsaved")
    await holder.kill()
    for _ in range(3):
        fleet.clock.advance(6 * DAY)
        await fleet.router.clean_up()
        with pytest.raises(errors.Unavailable, match="which is offline"):
            await fleet.resume(box)
    fleet.clock.advance(6 * DAY)
    await holder.connect()
    await fleet.router.clean_up()
    assert "unsaved" in list_intact(await fleet.resume(box))


async def test_a_stopping_worker_names_what_it_could_not_upload(fleet, box, holder, other, caplog):
    await other.kill()
    await fleet.resume(box)
    await fleet.create(name="second")
    uploads = []
    is_stalled = asyncio.Event()
    commit = holder.host._commit

    async def commit_first(row):
        uploads.append(row.record.asked.name)
        if len(uploads) > 1:
            is_stalled.set()
            await asyncio.Future()
        await commit(row)

    holder.host._commit = commit_first
    holder.draining.set()
    await is_stalled.wait()
    await holder.kill()
    saved, stranded = uploads
    (alert,) = await fleet.plane.alerts.find(NAMESPACE)
    for text in (alert.text, caplog.text):
        assert f"sandbox {stranded} " in text
        assert f"sandbox {saved} " not in text
    await holder.connect()
    assert await fleet.plane.alerts.find(NAMESPACE) == []


async def test_a_link_outlasts_a_store_that_cannot_answer(fleet, monkeypatch):
    monkeypatch.setattr(node_links, "HEARTBEAT_SECONDS", 0)
    check = mock.AsyncMock(side_effect=[errors.StoreUnavailable("busy"), "one", errors.SessionExpired("closed")])
    near, far = socket.socketpair()
    with near:
        await fleet.router.accept_worker(NAMESPACE, "session", check)(*await asyncio.open_unix_connection(sock=far))
    assert check.await_count == 3


async def test_a_revoked_worker_gets_no_call_and_no_sandbox(fleet, box, holder, other):
    await fleet.resume(box)
    await fleet.plane.tokens.revoke(NAMESPACE, holder.token)
    with pytest.raises(errors.Unavailable, match="offline"):
        await fleet.resume(box)
    for _ in range(3):
        assert await fleet.holder(await fleet.create()) is other
    with pytest.raises((errors.SessionExpired, errors.StoreUnavailable)):  # The link may have been closed already.
        await holder.host.job_store.call(WorkerCalls.get_row, box)


async def test_only_a_new_sandbox_must_fit_the_memory_quota(fleet):
    existing = await fleet.create(memory_mb=2048)
    await fleet.pause(existing)
    await fleet.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(memory_mb=256))
    with pytest.raises(errors.LimitExceeded, match="limited to 256 MiB"):
        await fleet.create(memory_mb=257)
    await fleet.create(memory_mb=256)
    await fleet.create()
    await fleet.resume(existing)


async def test_a_fork_shares_its_parents_chunks(fleet, box):
    work = await fleet.resume(box)
    random = seeded()
    for number, size in enumerate([2 * MIB, *[20_000] * 100]):
        (work / str(number)).write_bytes(random.randbytes(size))
    await fleet.pause(box)
    fork = await fleet.fork(box)
    await fleet.pause(fork)
    parent, child = [(await fleet.rows.get(each)).checkpoint for each in (box, fork)]
    assert parent.manifest == child.manifest


async def test_only_unlimited_sandboxes_outlive_the_lease(fleet):
    await fleet.workers["two"].kill()
    worker = fleet.workers["one"]
    worker.host.has_offline_grace = True
    await fleet.plane.limits.set(NAMESPACE, "few", LimitRule(concurrency=5))
    plain = await fleet.create()
    queued = await fleet.create(queue="other")
    await fleet.create(limits=(Limit("few"),))

    async def go_offline():
        await worker.settle()
        worker.host.go_offline("offline")
        await worker.settle()
        return {run.record.id for run in worker.host._active_runs()}

    assert await go_offline() == {plain, queued}
    await fleet.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(sandboxes=10))
    await fleet.create()
    assert await go_offline() == {plain, queued}
    await worker.host._classify(worker.host._active_runs())
    assert await go_offline() == set()


async def test_a_worker_advertises_a_changed_hypervisor(fleet):
    worker = fleet.workers["one"]
    hosts = ["QEMU pc-q35-10.0", "QEMU pc-q35-7.2"]
    factory = mock.Mock(list_compatible_vm_hosts=lambda: hosts)

    async def find_offer():
        offers = [each.sandboxes for each in await fleet.rows.list_workers(NAMESPACE)]
        return next((offer for offer in offers if offer.compatibility), None)

    await worker.disconnect()
    with mock.patch.multiple(fleet_worker, RECONCILE_SECONDS=0.01, HYPERVISOR_CHECK_SECONDS=0.01):
        await worker.connect()
        assert await find_offer() is None
        worker.host.tasks.start(fleet_worker._watch_hypervisor(worker.host, factory))
        offer = await until_async(find_offer)
    assert [offer.compatibility, *offer.resumable] == list(map(describe_compatibility, hosts))


async def test_a_paused_store_starts_and_expires_no_sandbox(fleet, box):
    put_fact(fleet.plane.database._connections[0], "hold", True)
    fleet.plane.hold._is_released = False  # as after a restart
    with pytest.raises(errors.StorePaused):
        await fleet.resume(box)
    with pytest.raises(errors.StorePaused):
        await fleet.create()
    fleet.clock.advance(400 * DAY)
    await fleet.rows.clean_up(lambda _: True)
    await fleet.plane.hold.resume()
    assert list_intact(await fleet.resume(box)) == {"old", "new"}
