"""A cluster whose nodes run this release and the previous one."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from blixard import __version__
from tests.cluster.operator import Machine, program
from tests.support import previous_release

pytestmark = pytest.mark.timeout(400)


async def check_mixed_nodes(*, old, new):
    """Both nodes accept a takeover, and the old one serves a new client. The three orders are waiting."""
    for node in (old, new):
        await node.call("store", "takeover")
    await old.call("cancel", "--name", "ship", "--contains", "4711")
    jobs = [await new.ask("job", order) for order in ("1", "2", "4711")]
    assert [job["state"] for job in jobs] == ["pending", "pending", "cancelled"]
    assert (await old.ask("prune", "4711"))["jobs"] == 1


async def check_directories(nodes):
    """Each node accepts a directory of small files, and replicates it in a batch to the other release."""
    for node in nodes:
        directory = Path(tempfile.mkdtemp(prefix="data", dir="."))
        for name in ("a", "b"):
            (directory / name).write_text(f"{directory.name}/{name}\n")
        output = await node.call("run", "--input", directory.name, "--", "cat", f"{directory.name}/b")
        assert output == f"{directory.name}/b\n"


@pytest.mark.release
async def test_sandboxes_and_new_operations_during_a_rolling_upgrade(tmp_path, monkeypatch):
    (tmp_path / "old").mkdir()
    # That release's own environment lacks the cluster store.
    (tmp_path / "old/blixard").symlink_to(next(previous_release.venv().glob("lib/*/site-packages/blixard")))
    monkeypatch.setattr("tests.support.processes.ROOT", tmp_path)  # That release would reject config/default.toml.
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "old"))
    monkeypatch.chdir(tmp_path)
    first, *others = nodes = [Machine(tmp_path, name) for name in ("one", "two", "three")]
    try:
        token = (await first.ask("cluster", "init", *first.place))["join_token"]["token"]
        await first.spawn(program(first.data_dir, "serve"), ready="listening on")
        for node in others:
            await node.call("cluster", "join", token, *node.place)
            await node.serve()
        await first.see(lambda view: view["tolerates"] == 1, "cluster", "status")
        await first.call("sandbox", "create", "report")
        await first.call("sandbox", "exec", "report", "--", "sh", "-c", "echo kept > file")
        for order in ("1", "2", "4711"):
            await first.call("submit", "--name", "ship", "--id", order, "--delay", "1d", "--", "echo", order)
        monkeypatch.delenv("PYTHONPATH")
        for number, node in enumerate(nodes, start=1):
            await node.stop()
            await node.spawn(program(node.data_dir, "serve"), ready="listening on")
            await first.see(lambda view, n=number: view["nodes"][n - 1]["version"] == __version__, "cluster", "status")
            if number == 1:  # The new node needs an old one for its majority.
                await check_directories(nodes[:2])
            if number == 2:
                await check_mixed_nodes(old=nodes[2], new=first)
        await first.call("function", "pause", "ship")
        assert (await nodes[2].ask("move", "--contains", "echo 1", "--to", "other"))["changed"] == 1
        assert await nodes[2].call("sandbox", "exec", "report", "--", "cat", "file") == "kept\n"
    finally:
        await asyncio.gather(*(node.kill() for node in nodes))
