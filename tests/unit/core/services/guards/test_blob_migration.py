"""A blob URL that is no new home for the local blobs."""

import pytest

from blixard.core.services.object_store import migrate_blobs
from blixard.infrastructure import open_store_blobs


@pytest.mark.parametrize("url", ["memory://", "file://{}/blobs"])
async def test_the_only_copies_stay(tmp_path, url):
    local = open_store_blobs(tmp_path, "")
    digest = await local.put(b"code")
    blobs = open_store_blobs(tmp_path, url.format(tmp_path))
    await migrate_blobs(blobs, tmp_path / "blobs")
    assert await blobs.get(digest) == await local.get(digest) == b"code"
