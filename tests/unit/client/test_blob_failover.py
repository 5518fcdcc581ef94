"""A download that continues from the data directory after its server has stopped."""

from types import SimpleNamespace

import pytest

from blixard.embedded.client import DirectoryLink
from blixard.errors import ServerUnreachable, StoreUnavailable


async def download(first_part):
    async def read_from_server(_):
        yield first_part
        raise ServerUnreachable("stopped")

    async def read_from_directory(_):
        for chunk in (b"ab", b"cd", b"ef"):
            yield chunk

    async def fail_over(_):
        link._current = SimpleNamespace(read_blob=read_from_directory)
        return True

    link = SimpleNamespace(_current=SimpleNamespace(read_blob=read_from_server), _fail_over=fail_over)
    return b"".join([chunk async for chunk in DirectoryLink.read_blob(link, "digest")])


async def test_the_parts_are_joined():
    assert await download(b"abc") == b"abcdef"


@pytest.mark.parametrize("first_part", [b"abX", b"abcdefg"])
async def test_a_corrupt_first_part_is_refused(first_part):
    with pytest.raises(StoreUnavailable, match="checksum"):
        await download(first_part)
