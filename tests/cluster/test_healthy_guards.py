"""No guard stops a deployment that goes through ordinary procedures."""

import asyncio
import os
import time

import pytest

from blixard import __version__, open_client
from tests.cluster.operator import Machine, form_cluster, program
from tests.support import previous_release

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
CONTAINER = 'hostname recreated && mount --bind "$1" "$2" && shift 2 && exec "$@"'


@pytest.fixture
async def machines(tmp_path, monkeypatch):
    (tmp_path / "bucket").mkdir()
    monkeypatch.setattr("tests.support.processes.ROOT", tmp_path)  # An older release may reject config/default.toml.
    monkeypatch.setenv("BLIXARD_STORAGE__BLOB_URL", f"file://{tmp_path}/bucket")
    monkeypatch.setenv("BLIXARD_STORAGE__FAILED_RETENTION", "2s")
    monkeypatch.setenv("BLIXARD_MAINTENANCE__PRUNE_INTERVAL", "1s")
    machines = [Machine(tmp_path, name) for name in ("one", "two", "three", "four")]
    yield machines
    await asyncio.gather(*(machine.kill() for machine in machines))


async def check_healthy(machine, *, alerts=()):
    """Check that the store still deletes expired jobs by itself, and unused blobs on request. Return its ID."""
    code = 1 if alerts else 0
    status = await machine.see(lambda view: [a["code"] for a in view["troubles"]] == list(alerts), "status", code=code)
    await machine.call("submit", "--delay", "1d", "--", "true")
    await machine.call("cancel", "last")
    await machine.see(lambda jobs: jobs == [], "jobs")
    blob = machine.data_dir.with_name("bucket") / "00" / ("0" * 64)
    blob.parent.mkdir(exist_ok=True)
    blob.write_bytes(b"unused")
    os.utime(blob, (time.time() - 3600,) * 2)
    # The command would wait a minute to erase the new job's options.
    async with open_client(data_dir=machine.data_dir) as client:
        await client.prune(unused=True)
    assert not blob.exists()
    return status["cluster"]["store_id"]


async def test_restart_compaction_renaming_and_a_new_container(machines, tmp_path, monkeypatch):
    host = machines[0]
    await host.serve("--port", "0")
    monkeypatch.setenv("BLIXARD_STORAGE__ID", await check_healthy(host))
    await host.stop()
    await host.call("compact")
    host.data_dir = host.data_dir.rename(tmp_path / "renamed")
    await host.serve("--port", "0")
    await check_healthy(host)
    await host.kill()

    volume = tmp_path / "volume"
    volume.mkdir()
    container = ["unshare", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-c", CONTAINER, "sh"]
    serve = program(volume, "serve", "--no-worker", "--port", "0")
    await host.spawn([*container, host.data_dir, volume, *serve], ready="listening on")
    await check_healthy(host)
    await host.kill()
    await host.process.communicate()  # The server outlives `unshare` for a moment, and keeps its pipe open.


async def test_rolling_upgrade_failover_and_replacement(machines, tmp_path, monkeypatch):
    *nodes, spare = machines
    (tmp_path / "old").mkdir()  # That release's own environment lacks the cluster store.
    (tmp_path / "old/blixard").symlink_to(next(previous_release.venv().glob("lib/*/site-packages/blixard")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "old"))
    await form_cluster(nodes)
    monkeypatch.delenv("PYTHONPATH")
    for index, node in enumerate(nodes):
        await node.stop()
        await node.serve()
        await node.see(lambda view, i=index: view["nodes"][i]["version"] == __version__, "cluster", "status")
        store_id = await check_healthy(node)

    leader = (await nodes[0].see(lambda view: view["leader"], "cluster", "status"))["leader"]
    await nodes.pop(leader - 1).kill()
    assert await check_healthy(nodes[0], alerts=["node_unreachable"]) == store_id

    token = await nodes[0].ask("cluster", "token")
    await spare.call("cluster", "join", token["token"], *spare.place)
    await spare.serve()
    await nodes[0].call("cluster", "remove", str(leader), "--leave-two")
    assert await check_healthy(spare) == store_id
