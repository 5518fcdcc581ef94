"""Erasing a customer on a cluster."""

import asyncio

import pytest

from blixard import __version__
from tests.cluster.operator import Machine, form_cluster
from tests.support import previous_release
from tests.support.erasure.procedure import check_erasure, serve

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
async def machines(tmp_path):
    machines = [Machine(tmp_path, name) for name in ("one", "two", "three", "worker")]
    yield machines
    await machines[-1].stop()
    await asyncio.gather(*(machine.kill() for machine in machines))


async def test_erasure(machines, tmp_path):
    *nodes, worker = machines
    first = nodes[0]
    token = (await first.ask("cluster", "init", *first.place))["join_token"]["token"]
    await serve(first)
    for node in nodes[1:]:
        await node.call("cluster", "join", token, *node.place)
        await serve(node)
    await first.see(lambda view: view["tolerates"] == 1, "cluster", "status")
    await check_erasure(nodes, worker, tmp_path)


@pytest.mark.release
async def test_erasure_during_a_rolling_upgrade(machines, tmp_path, monkeypatch):
    nodes = machines[:3]
    (tmp_path / "old").mkdir()  # That release's own environment lacks the cluster store.
    (tmp_path / "old/blixard").symlink_to(next(previous_release.venv("0.8.0").glob("lib/*/site-packages/blixard")))
    monkeypatch.setattr("tests.support.processes.ROOT", tmp_path)  # That release may reject config/default.toml.
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "old"))
    await form_cluster(nodes)
    monkeypatch.delenv("PYTHONPATH")
    for index, node in enumerate(nodes):
        await nodes[-1].call("submit", "--delay", "1d", "--", "true")  # The old node has cached this spec.
        await nodes[-1].call("cancel", "--name", "true", "--yes")
        await node.stop()
        await serve(node)
        await nodes[0].see(lambda view, i=index: view["nodes"][i]["version"] == __version__, "cluster", "status")
        counts = await nodes[0].ask("prune", "--name", "true", "--unused", "--yes")
        is_mixed = node is not nodes[-1]
        assert (counts["jobs"], counts["specs"], "earlier_release" in counts) == (1, int(not is_mixed), is_mixed)
