"""A disk that has free space, but no inodes."""

import json
import os
import shutil
import tempfile

import pytest

from tests.support.disks import small_disk
from tests.support.runbooks import open_site
from tests.waiting import until_async

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")


@pytest.fixture
async def host(tmp_path_factory):
    async with open_site(tmp_path_factory) as site:
        host = await site.add()
        host.unit["BLIXARD_SERVER__PORT"] = "0"
        with small_disk(host.data_dir, 512, inodes=2000):
            await host.start()
            yield host


def use_inodes(directory, *, leave):
    directory.mkdir(exist_ok=True)
    while os.statvfs(directory).f_favail > leave:
        os.close(tempfile.mkstemp(dir=directory)[0])


async def test_a_disk_without_inodes_is_full(host):
    script = f"cd {host.home}; touch started; until test -e go; do sleep 0.1; done; echo output; touch printed"
    await host.blixard(f"submit --id prints --isolation minimal -- sh -c '{script}; sleep 600'")
    await until_async((host.home / "started").exists)
    filler = host.data_dir / "filler"
    use_inodes(filler, leave=800)
    assert "nearly out of inodes" in await host.blixard("status")

    use_inodes(filler, leave=0)
    (host.home / "go").touch()
    await until_async((host.home / "printed").exists)
    assert "is out of inodes" in await host.blixard("status")
    assert "out of inodes" in (await host.attempt(f"blixard --data-dir {host.data_dir} submit -- true"))[2]
    await host.blixard("cancel prints")

    async def is_cancelled():
        return json.loads(await host.blixard("job prints --json"))["state"] == "cancelled"

    await until_async(is_cancelled)
    await host.blixard("backup --keep 1 backups")
    shutil.rmtree(filler)
    assert await host.blixard("run -- echo again") == "again\n"
