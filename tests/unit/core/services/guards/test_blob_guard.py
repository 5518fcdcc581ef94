"""Several stores that share a prefix under a file:// URL."""

import asyncio
import contextlib
import json
import os
import secrets
import shutil
import time
from unittest.mock import AsyncMock, patch

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.guards.blobs import guard, ownership
from blixard.core.services.maintenance.config import DAY
from blixard.core.storage.database import Statement
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.files.object_blobs import open_object_store
from blixard.core.storage.repositories.all import Repositories
from blixard.core.storage.repositories.maintenance.store_facts import HOLD, ORIGIN, Origin
from blixard.errors import StoreUnavailable
from blixard.protocol.troubles import BLOB_GUARD_CODES
from blixard.testing.clock import FakeClock
from blixard.testing.storage import memory_database
from tests.waiting import PATIENCE, until_async


class Site:
    """Opens stores. The name of a store's directory is its ID, so a copy with the same name is a disk snapshot."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.marker = directory / "bucket/owner"
        self.clock = FakeClock(now=time.time_ns() // 1000)
        self._stack = stack

    async def open(self, name="production", *, prefix="bucket", copy_of=None, process_of=None):
        for path in (name, prefix):
            (self.directory / path).mkdir(exist_ok=True, parents=True)
        database = process_of.database if process_of else memory_database()
        blobs = open_object_store(f"file://{self.directory}/{prefix}")
        config = ControlPlaneConfig(data_dir=self.directory / name)
        plane = build_control_plane(database, blobs, LocalLogStore(self.directory / "logs"), config, self.clock)
        self._stack.push_async_callback(plane.blob_guard.close if process_of else plane.close)
        if process_of is None:
            await plane.open()
        for table in ("store_facts", "blob_refs") if copy_of else ():
            for row in await copy_of.database.read(Statement(name="rows", sql=f"SELECT * FROM {table}"), {}):
                await insert(plane, table, *row)
        return plane

    def add_old_blob(self, prefix="bucket", shard=None):
        digest = secrets.token_hex(32)
        path = self.directory / prefix / (shard or digest[:2]) / digest
        path.parent.mkdir(exist_ok=True, parents=True)
        path.touch()
        os.utime(path, (1, 1))
        return path


async def insert(plane, table, *row):
    params = {f"p{index}": value for index, value in enumerate(row)}
    sql = f"INSERT OR REPLACE INTO {table} VALUES ({', '.join(f':{name}' for name in params)})"
    await plane.database.write(Statement(name=f"insert_{table}", sql=sql), params)


async def reference(plane, digest):
    await insert(plane, "blob_refs", digest, "default", "test")


async def list_codes(plane):
    return [alert.code for alert in await plane.alerts.find("default") if alert.code in BLOB_GUARD_CODES]


async def prune(plane):
    return (await plane.maintenance.prune_now(unused=True))["blobs"]


async def assert_deletes(site, plane, prefix="bucket"):
    blob = site.add_old_blob(prefix)
    await prune(plane)
    assert not blob.exists()
    assert await list_codes(plane) == []


async def assert_keeps(site, plane, code, prefix="bucket"):
    blobs = [site.add_old_blob(prefix), site.add_old_blob(prefix, "quarantine")]
    assert await prune(plane) == 0
    assert all(blob.exists() for blob in blobs)
    assert await list_codes(plane) == [code]


def failing(plane, method):
    return patch.object(plane.blobs, method, AsyncMock(side_effect=StoreUnavailable("denied")))


def during_wait(action):
    wait = guard.DeletionPermit._wait

    async def act_and_wait(permit):
        await action()
        await wait(permit)

    return patch.object(guard.DeletionPermit, "_wait", act_and_wait)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.core.services.cluster.find_standalone_id", lambda directory: directory.name)
    monkeypatch.setattr(guard, "WAIT_SECONDS", 0)
    monkeypatch.setattr(guard, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(guard, "TIMEOUT_SECONDS", PATIENCE)
    async with contextlib.AsyncExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.fixture
async def owner(site):
    plane = await site.open()
    await prune(plane)
    return plane


@pytest.fixture
async def upgraded(site):
    """A store of a release that wrote no marker."""
    plane = await site.open()
    await reference(plane, site.add_old_blob().name)
    return plane


async def test_first_upload_claims_an_empty_prefix(site):
    plane = await site.open()
    await plane.blobs.put(b"first")
    await assert_deletes(site, plane)


@pytest.mark.parametrize("is_copy", [False, True])
async def test_another_store_deletes_nothing(site, owner, is_copy):
    await reference(owner, site.add_old_blob().name)
    await assert_keeps(site, await site.open("staging", copy_of=owner if is_copy else None), "blobs_not_owned")
    await assert_deletes(site, owner)


@pytest.mark.parametrize("method", ["put", "ensure"])
async def test_upload_contests_the_prefix(site, owner, method):
    digest = await owner.blobs.put(b"input")
    staging = await site.open("staging")
    await (staging.blobs.put(b"other") if method == "put" else staging.blobs.ensure(digest))
    await staging.close()
    await assert_keeps(site, owner, "blobs_contested")


async def test_server_contests_each_takeover_until_it_stops(site, owner):
    restored = await site.open("restored", copy_of=owner)
    owner.blob_guard.start()
    for _ in range(2):
        await restored.blob_guard.take_over()
        with during_wait(lambda: until_async(lambda: list_codes(restored))):
            await assert_keeps(site, restored, "blobs_contested")
        await assert_keeps(site, owner, "blobs_not_owned")
    await owner.close()
    await restored.blob_guard.take_over()
    await assert_deletes(site, restored)


async def test_paused_store_contests_once_it_resumes(site, owner):
    drill = await site.open("drill", copy_of=owner)
    await Repositories(drill.database).store_facts.put(HOLD, True)
    drill.blob_guard.start()
    await drill.blobs.put(b"input")
    await assert_keeps(site, drill, "blobs_not_owned")
    await assert_deletes(site, owner)
    await drill.hold.resume()
    await until_async(lambda: list_codes(owner))
    await assert_keeps(site, owner, "blobs_contested")


async def test_nodes_do_not_contest_their_own_takeover(site, owner):
    node = await site.open(process_of=owner)
    await node.blobs.put(b"input")
    await node.blob_guard.close()
    for _ in range(10):
        await asyncio.gather(owner.blob_guard.take_over(), *(node.blob_guard.recheck() for _ in range(5)))
        await assert_deletes(site, owner)


async def test_copy_claims_a_prefix_of_its_own(site, owner):
    staging = await site.open("staging", copy_of=owner, prefix="other")
    await prune(staging)
    await assert_deletes(site, staging, "other")


async def test_restore_never_claims(site, upgraded):
    await Repositories(upgraded.database).store_facts.put(ORIGIN, Origin(kind="restore", at=0))
    await assert_keeps(site, upgraded, "blobs_not_owned")
    assert not site.marker.exists()
    await upgraded.blob_guard.take_over()
    await assert_deletes(site, upgraded)


async def test_nonempty_prefix_waits_a_day_across_restarts(site, upgraded):
    await assert_keeps(site, upgraded, "blobs_claim_pending")
    site.clock.advance(DAY - 1)
    restarted = await site.open(process_of=upgraded)
    await assert_keeps(site, restarted, "blobs_claim_pending")
    site.clock.advance(1)
    await assert_deletes(site, restarted)


async def test_embedded_upload_is_quiet_after_an_upgrade(upgraded, caplog):
    await upgraded.blobs.put(b"code")
    await upgraded.blob_guard.close()
    assert "No blobs" not in caplog.text
    assert await list_codes(upgraded) == ["blobs_claim_pending"]


@pytest.mark.parametrize("name", ["production", "staging"])
async def test_second_claimant_contests(site, upgraded, name):
    copy = await site.open(name, copy_of=upgraded)
    await prune(copy)
    site.clock.advance(2 * DAY)
    await assert_keeps(site, upgraded, "blobs_contested")
    await assert_keeps(site, copy, "blobs_contested")


@pytest.mark.parametrize("method", ["write_marker", "read_marker", "is_empty"])
async def test_own_upload_is_no_reason_to_claim(site, method):
    site.add_old_blob()
    plane = await site.open()
    with failing(plane, method):
        await reference(plane, await plane.blobs.put(b"own"))
    await assert_keeps(site, plane, "blobs_not_owned")
    await assert_keeps(site, await site.open(process_of=plane), "blobs_not_owned")


async def test_upload_exposes_a_clone_after_the_original_exits(site, owner):
    await owner.blobs.put(b"before")
    clone = await site.open(copy_of=owner)
    await owner.blobs.put(b"after")
    await owner.close()
    await assert_keeps(site, clone, "blobs_contested")


async def test_idle_server_stops_a_clone_that_advances_first(site):
    owner = await site.open()
    owner.blob_guard.start()
    await until_async(site.marker.exists)
    clone = await site.open(copy_of=owner)
    with during_wait(lambda: until_async(lambda: list_codes(owner))):
        await assert_keeps(site, clone, "blobs_contested")
    await assert_keeps(site, owner, "blobs_contested")


async def test_clones_advance_at_the_same_moment(site, owner):
    clone = await site.open(copy_of=owner)
    before = site.marker.read_bytes()
    first = await owner.blob_guard.start_pass(dry_run=False)
    site.marker.write_bytes(before)  # what the clone has already read
    second = await clone.blob_guard.start_pass(dry_run=False)
    for permit in (first, second):
        assert permit.is_valid
        await permit.renew()
        assert not permit.is_valid


async def test_takeover_ends_a_contest_while_the_clone_runs(site, owner):
    clone = await site.open(copy_of=owner)
    await prune(clone)
    await assert_keeps(site, owner, "blobs_contested")
    assert await owner.blob_guard.take_over() == "production"
    await assert_keeps(site, clone, "blobs_not_owned")
    await assert_deletes(site, owner)


async def test_late_write_does_not_restore_the_previous_owner(site, owner):
    late = site.marker.read_bytes()
    await (await site.open("moved", copy_of=owner)).blob_guard.take_over()
    site.marker.write_bytes(late)
    await assert_keeps(site, owner, "blobs_contested")


async def test_crashes_between_the_two_writes(site, owner, monkeypatch):
    monkeypatch.setattr(ownership, "MAX_STAMPS", 2)
    with patch.object(owner.blobs, "write_marker", AsyncMock(side_effect=asyncio.CancelledError)):
        for _ in range(8):
            with pytest.raises(asyncio.CancelledError):
                await prune(owner)
    assert len((await Repositories(owner.database).store_facts.find("blob_claim", dict))["stamps"]) == 4
    await assert_deletes(site, await site.open(process_of=owner))


@pytest.mark.parametrize("first", [0, 1])
async def test_snapshot_between_the_two_writes(site, owner, first):
    with patch.object(owner.blobs, "write_marker", AsyncMock()) as write:
        await prune(owner)
    stores = [owner, await site.open(copy_of=owner)]
    await owner.blobs.write_marker(*write.call_args.args)
    await prune(stores[first])
    await assert_keeps(site, stores[1 - first], "blobs_contested")
    await assert_keeps(site, stores[first], "blobs_contested")


async def test_snapshot_during_a_pass_stops_it(site, owner):
    async def delete_slowly(_digest):
        await (await site.open(copy_of=owner)).blob_guard.start_pass(dry_run=False)
        site.clock.advance(guard.RECHECK_SECONDS)

    for _ in range(3):
        site.add_old_blob()
    with patch.object(owner.blobs, "delete", delete_slowly):
        counts = await owner.maintenance.prune_now()
    assert (counts["blobs"], counts["kept_blobs"]) == (1, 2)


async def test_blob_that_is_needed_during_the_wait_stays(site, owner):
    blob = site.add_old_blob()
    with during_wait(lambda: owner.blobs.ensure(blob.name)):
        assert await prune(owner) == 0


async def test_no_wait_without_anything_to_delete(owner):
    await owner.blobs.put(b"young")
    with during_wait(AsyncMock(side_effect=AssertionError)):
        assert (await owner.maintenance.prune_now())["young_blobs"] == 1


async def test_processes_of_one_store_do_not_contest(site):
    async def advance(plane):
        return [(await plane.blob_guard.start_pass(dry_run=False)).is_valid for _ in range(10)]

    first = await site.open()
    planes = [await site.open(process_of=first) for _ in range(6)]
    assert await asyncio.gather(*map(advance, planes)) == [[True] * 10] * 6
    await assert_deletes(site, first)


async def test_deleted_marker_is_claimed_again_with_a_delay(site, owner):
    staging = await site.open("staging", copy_of=owner)
    site.marker.unlink()
    await assert_keeps(site, staging, "blobs_not_owned")
    await assert_keeps(site, owner, "blobs_claim_pending")


@pytest.mark.parametrize("content", [b"", b'{"store": "\xff"}', json.dumps({"store": "a", "claim": "../b"}).encode()])
async def test_corrupt_marker_needs_a_takeover(site, owner, content):
    site.marker.write_bytes(content)
    assert await owner.blobs.get(await owner.blobs.put(b"works")) == b"works"
    await assert_keeps(site, owner, "blob_marker_fails")
    await owner.blob_guard.take_over()
    await assert_deletes(site, owner)


@pytest.mark.parametrize("is_server", [False, True])
@pytest.mark.parametrize("method", ["read_marker", "write_marker"])
async def test_marker_errors_stop_only_deletion(site, owner, method, is_server, caplog):
    with failing(owner, method):
        if is_server:
            owner.blob_guard.start()
        assert await owner.blobs.get(await owner.blobs.put(b"works")) == b"works"
        for _ in range(2):
            await assert_keeps(site, owner, "blob_marker_fails")
    assert caplog.text.count("No blobs are deleted") == 1
    await assert_deletes(site, owner)


async def test_a_waiting_poll_keeps_the_alert_of_a_denied_write(owner):
    async def deny(*_):
        owner.blob_guard.start()
        await asyncio.sleep(0)  # The first poll now waits for this check.
        raise StoreUnavailable("denied")

    with patch.object(owner.blobs, "write_marker", deny):
        await owner.blob_guard.start_pass(dry_run=False)
        async with owner.blob_guard._lock:  # The lock is fair, so that poll has finished.
            assert await list_codes(owner) == ["blob_marker_fails"]


@pytest.mark.parametrize("name", ["staging", "ab", "quarantine"])
async def test_nested_prefixes_are_independent(site, name):
    inner = await site.open("staging", prefix=f"bucket/{name}")
    await prune(inner)
    blob = site.add_old_blob(f"bucket/{name}")
    outer = await site.open()
    await prune(outer)
    quarantined = site.add_old_blob(shard="quarantine")
    await assert_deletes(site, outer)
    assert blob.exists()
    assert not quarantined.exists()
    await assert_deletes(site, inner, f"bucket/{name}")


async def test_ownership_does_not_follow_a_changed_url(site, owner):
    await assert_keeps(site, await site.open(process_of=owner, prefix="other"), "blobs_not_owned", "other")
    await assert_deletes(site, owner)


async def test_ownership_follows_a_copied_bucket(site, owner):
    site.add_old_blob()
    shutil.copytree(site.directory / "bucket", site.directory / "other")
    await assert_deletes(site, await site.open(process_of=owner, prefix="other"), "other")


async def test_dry_run_and_alerts_write_nothing(site, upgraded):
    site.add_old_blob()
    counts = await upgraded.maintenance.plan_pruning()
    assert (counts["blobs"], counts["kept_blobs"]) == (0, 1)
    assert await list_codes(upgraded) == ["blobs_claim_pending"]
    assert not site.marker.exists()
    assert await Repositories(upgraded.database).store_facts.find("blob_claim", dict) is None


async def test_a_dry_run_does_not_count_as_the_advance_for_an_upload(site, owner):
    with patch.object(guard.BlobGuard, "_poll", lambda _: asyncio.Event().wait()):
        plane = await site.open(process_of=owner)
        await plane.blobs.put(b"input")
    before = site.marker.read_bytes()
    await plane.blob_guard.refresh_alert()
    assert site.marker.read_bytes() == before
    await plane.blob_guard.close()
    assert site.marker.read_bytes() != before


async def test_polls_pause_between_checks(site):
    plane = await site.open()
    with (
        patch.object(plane.blob_guard, "_check", side_effect=[True, True, asyncio.CancelledError]),
        patch.object(guard, "asyncio", sleep=AsyncMock()) as patched,
        pytest.raises(asyncio.CancelledError),
    ):
        await plane.blob_guard._poll()
    assert [call.args for call in patched.sleep.await_args_list] == [(guard.POLL_SECONDS,)] * 2
