"""A node whose files are deleted while it runs."""

import pytest

from tests.support.runbooks import open_site
from tests.waiting import until_async


@pytest.mark.parametrize(
    "files",
    [
        "store/state_machine/db/hiqlite.db-wal",
        pytest.param("store", marks=pytest.mark.release),
        pytest.param("store/logs/*.wal", marks=pytest.mark.release),
    ],
)
async def test_node_stops_and_rejoins(tmp_path_factory, files):
    async with open_site(tmp_path_factory) as site:
        hosts = [await site.add() for _ in range(3)]
        await site.create_cluster(hosts)
        node = hosts[2]
        await node.blixard("submit --id kept --delay 1h -- true")
        await node.run(f"rm -r {node.data_dir}/{files}")
        await until_async(lambda: not node.is_running, "the node stops")
        assert "while the server was using it" in node.log
        await node.run(f"rm -rf {node.data_dir}/store")
        await node.start()
        node.node_id = 4
        await site.wait_until_healthy()
        assert "kept" in await node.blixard("jobs --json")
