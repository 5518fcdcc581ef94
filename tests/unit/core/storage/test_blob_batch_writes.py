"""The order and number of the syncs of a batch, its failures, and its requests to other nodes."""

import errno
import hashlib
import os
import stat
from pathlib import Path

import pytest

from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.temp_blob import MAX_OPEN_FILES, BlobBatch
from blixard.errors import StoreUnavailable
from tests.unit.core.storage.three_nodes import Settled, make_nodes


def make_batch(count):
    return {hashlib.sha256(b"%d" % number).hexdigest(): b"%d" % number for number in range(count)}


@pytest.fixture
def events(monkeypatch):
    """Records each sync and rename with its inode, in place of the sync."""
    recorded = []
    replace = os.replace

    def sync(descriptor):
        status = os.fstat(descriptor)
        recorded.append(("directory" if stat.S_ISDIR(status.st_mode) else "file", status.st_ino))

    def rename(source, target):
        recorded.append(("rename", Path(source).stat().st_ino))
        replace(source, target)

    monkeypatch.setattr("blixard.core.storage.files.temp_blob.sync_file", sync)
    monkeypatch.setattr("blixard.system.filesystem.sync_file", sync)
    monkeypatch.setattr(os, "replace", rename)
    return recorded


async def test_files_are_synced_together_before_any_is_visible(tmp_path, events, monkeypatch):
    rounds = []
    sync_together = BlobBatch._sync_together
    monkeypatch.setattr(BlobBatch, "_sync_together", lambda *args: rounds.append(sync_together(*args)))
    batch = make_batch(1_000)

    await LocalBlobStore(tmp_path).put_many(batch)

    files = sorted(path.stat().st_ino for path in tmp_path.glob("??/*"))
    shards = sorted(path.stat().st_ino for path in tmp_path.glob("??"))
    assert sorted(events[:1_000]) == [("file", inode) for inode in files]
    assert events[1_000] == ("directory", tmp_path.stat().st_ino)
    assert sorted(events[1_001:2_001]) == [("rename", inode) for inode in files]
    assert sorted(events[2_001:]) == [("directory", inode) for inode in shards]
    assert len(rounds) <= (1_000 + 256) // MAX_OPEN_FILES + 2


async def test_stored_blobs_are_renewed_and_only_their_directories_are_synced(tmp_path, events):
    store, batch = LocalBlobStore(tmp_path), make_batch(3)
    await store.put_many(batch)
    for renew in (store.put_many, store.ensure_many):
        events.clear()
        for path in tmp_path.glob("??/*"):
            os.utime(path, (0, 0))
        await renew(batch)
        assert all(path.stat().st_mtime for path in tmp_path.glob("??/*"))
        assert [kind for kind, _ in events] == ["directory"] * (3 if renew == store.put_many else 0)


@pytest.mark.parametrize("failing", [1, MAX_OPEN_FILES, MAX_OPEN_FILES + 3])
async def test_a_failed_sync_leaves_no_file(tmp_path, monkeypatch, failing):
    numbers = iter(range(1, 100))

    def sync(_):
        if next(numbers) == failing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr("blixard.core.storage.files.temp_blob.sync_file", sync)
    store = LocalBlobStore(tmp_path)
    with pytest.raises(StoreUnavailable):
        await store.put_many(make_batch(MAX_OPEN_FILES + 3))
    assert not list(tmp_path.glob("*/*"))
    assert store.write_monitor.has_failed


async def test_a_batch_costs_one_request_to_each_node(tmp_path, events):
    first, *others = nodes = make_nodes(tmp_path, replicas=Settled)
    batch = make_batch(50)
    assert await first.blobs.ensure_many(list(batch)) == set()
    await first.blobs.put_many(batch)
    assert await first.blobs.ensure_many(list(batch)) == set(batch)
    assert [node.wire.requests for node in others] == [3, 3]
    for node in nodes:
        assert await node.blobs.local.get_small(list(batch)) == list(batch.values())


async def test_a_batch_is_acknowledged_only_by_a_majority(tmp_path, events):
    first, second, third = make_nodes(tmp_path, replicas=Settled)
    batch = make_batch(3)
    second.is_cut = third.is_cut = True
    with pytest.raises(StoreUnavailable, match="not a majority"):
        await first.blobs.put_many(batch)
    with pytest.raises(StoreUnavailable, match="not a majority"):
        await first.blobs.ensure_many(list(batch))

    second.is_cut = False
    assert await second.blobs.ensure_many(list(batch)) == set(batch)
    assert await second.blobs.local.get_small(list(batch)) == list(batch.values())
