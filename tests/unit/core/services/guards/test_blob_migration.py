"""Moving blobs to a new URL."""

import errno
import hashlib
from pathlib import Path
from unittest.mock import patch

import pytest

from blixard.config.recorded import RECORD_NAME
from blixard.core.services.guards import blob_location
from blixard.core.services.object_store import migrate_blobs
from blixard.errors import ConfigError
from blixard.infrastructure.stores import open_store_blobs


@pytest.mark.parametrize("url", ["memory://", "file://{}/blobs"])
async def test_the_only_copies_stay(tmp_path, url):
    local = open_store_blobs(tmp_path, "")
    digest = await local.put(b"code")
    blobs = open_store_blobs(tmp_path, url.format(tmp_path))
    await migrate_blobs(blobs, tmp_path / "blobs")
    assert await blobs.get(digest) == await local.get(digest) == b"code"


@pytest.fixture
def bucket(tmp_path):
    (tmp_path / "bucket").mkdir()
    return open_store_blobs(tmp_path, f"file://{tmp_path}/bucket")


async def test_mount_point_is_copied(tmp_path, bucket, caplog):
    digest = await open_store_blobs(tmp_path, "").put(b"code")
    with patch.object(Path, "rename", side_effect=OSError(errno.EBUSY, "Device or resource busy")):
        await migrate_blobs(bucket, tmp_path / "blobs")
    assert (await bucket.stat_object(digest)).size == 4
    assert "unmount or empty it" in caplog.text


async def test_incomplete_copy_is_refused(tmp_path, bucket, monkeypatch):
    digests = sorted([await bucket.put(bytes([number])) for number in range(2 * blob_location.SAMPLE_SIZE)])
    (tmp_path / RECORD_NAME).write_text('{"blob_url": "file:///old"}')
    monkeypatch.setattr(blob_location, "_list_remote_blobs", lambda _: digests)
    await blob_location.check_new_url(tmp_path, bucket.shared_url, bucket)
    await bucket.delete(digests[-1])
    with pytest.raises(ConfigError, match=digests[-1]):
        await blob_location.check_new_url(tmp_path, bucket.shared_url, bucket)
    monkeypatch.setattr(blob_location, "LISTING_SECONDS", 0)
    await blob_location.check_new_url(tmp_path, bucket.shared_url, bucket)


async def test_the_old_url_is_needed_until_the_blobs_are_local(tmp_path, bucket, monkeypatch):
    digest = hashlib.sha256(b"code").hexdigest()
    monkeypatch.setattr("blixard.core.services.guards.blob_location.list_blob_references", lambda _: [digest])
    local = open_store_blobs(tmp_path, "")
    (tmp_path / "blixard.db").touch()

    async def check(url):
        blob_location.check_url_not_missing(tmp_path, url)
        await blob_location.check_new_url(tmp_path, url, bucket)

    others = ("", bucket.shared_url)
    for url in others:
        await check(url)
    (tmp_path / RECORD_NAME).write_text('{"blob_url": "file:///old"}')
    await check("file:///old")
    for url in others:
        with pytest.raises(ConfigError, match="are in file:///old"):
            await check(url)
    await local.put(b"code")
    for url in others:
        await check(url)
