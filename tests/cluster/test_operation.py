"""What an operator does: makes a cluster of a single machine, lets others join, looks, replaces a dead node. Real
commands, real servers, with TLS.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from blixard.core.cluster.addresses import DEFAULT_HTTP_PORT
from tests.cluster.operator import Machine

REFUSED = 2
"""Exit code of a command that changed nothing."""


@pytest.fixture
async def machines(tmp_path: Path) -> AsyncIterator[list[Machine]]:
    made = [Machine(tmp_path, name) for name in ("one", "two", "three", "four")]
    yield made
    await asyncio.gather(*(machine.kill() for machine in made))


def find_away(view: dict[str, Any]) -> list[int]:  # Any: as the command prints it
    return [node["id"] for node in view["nodes"] if node["state"] == "unreachable"]


async def check_metrics_without_majority(machine):
    local = aiohttp.UnixConnector(str(machine.data_dir / "server.sock"))
    async with (
        aiohttp.ClientSession("http://localhost", connector=local) as http,
        http.get("/api/v1/metrics") as response,
    ):
        metrics = await response.text()
    assert 'blixard_troubles{code="no_majority"} 1.0' in metrics
    assert 'blixard_troubles{code="node_unreachable"} 2.0' in metrics
    assert "blixard_queue_demand{" not in metrics


@pytest.mark.timeout(300)
async def test_a_single_machine_becomes_a_cluster_that_loses_and_replaces_a_node(machines: list[Machine]) -> None:
    one, two, three, four = machines
    job = (await one.call("submit", "--", "true")).strip()
    made = await one.ask("cluster", "init", "--name", "prod", "--encrypt", *one.place, "--from", str(one.data_dir))
    assert made["jobs"] == 1
    await one.serve()
    alone = await one.ask("status")
    assert alone["stats"]["jobs"]["pending"] == 1
    assert "one node cannot tolerate a failure" in alone["cluster"]["advice"][0]

    token = made["join_token"]["token"]
    said = await two.call("cluster", "join", token, *two.place)
    assert "node 2 of the cluster prod" in said
    assert (await three.ask("cluster", "join", token, *three.place))["node_id"] == 3
    assert "already been used" in await four.call("cluster", "join", token, *four.place, code=REFUSED)
    assert not (four.data_dir / "cluster.json").exists()
    script = one.data_dir / "script.py"
    script.touch()
    await one.call("submit", str(script))  # it has a blob, which waits for no machine that has not started
    await two.serve()
    copied = await two.see(lambda view: len(view["advice"]) == 2, "cluster", "status")
    assert f"node 1 ({one.host}) is the only voter" in copied["advice"][0]
    await three.serve()
    whole = await three.see(lambda view: not view["advice"], "cluster", "status")
    assert [node["id"] for node in whole["nodes"]] == [1, 2, 3]
    assert (whole["answered_by"], whole["tolerates"]) == (3, 1)
    assert (await two.ask("job", job))["state"] == "pending"

    await three.kill()
    degraded = await one.see(lambda view: view["leader"] and find_away(view) == [3], "cluster", "status", code=1)
    assert "node 3" in degraded["advice"][0]
    assert "not a majority" in await one.call("cluster", "remove", "2", code=REFUSED)
    assert "would leave two nodes" in await one.call("cluster", "remove", "3", code=REFUSED)
    left = await one.ask("cluster", "remove", "3", "--leave-two")
    assert [node["id"] for node in left["nodes"]] == [1, 2]
    assert "two nodes cannot tolerate a failure" in left["advice"][0]

    fresh = (await two.call("cluster", "token")).strip()
    assert (await four.ask("cluster", "join", fresh, *four.place))["node_id"] == 4
    await four.serve()
    last = await four.see(lambda status: status["cluster"]["tolerates"] == 1, "status")
    assert last["stats"]["jobs"]["pending"] == 2
    await three.call("cluster", "status", code=125)
    refused = await three.call("serve", "--no-worker", code=2)
    assert "node 3 was removed from the cluster 'prod'" in refused

    await asyncio.gather(two.kill(), four.kill())
    (advice,) = (await one.ask("status", code=1))["cluster"]["advice"]
    assert advice.startswith(
        "no leader: 1 of 3 nodes are reachable and 2 are needed, so writes are unavailable (no data is lost)"
    )
    await check_metrics_without_majority(one)
    for machine in machines:
        assert "Traceback" not in machine.log
        assert "panicked" not in machine.log
        assert made["join_token"]["token"] not in machine.log


@pytest.mark.release
async def test_a_new_cluster_says_where_the_files_of_sandboxes_stay(machines: list[Machine]) -> None:
    one, two, *_ = machines
    await one.call("sandbox", "create", "report")
    said = await two.call("cluster", "init", *two.place, "--from", str(one.data_dir))
    place = said.partition("files of report are in ")[2].splitlines()[0]
    assert place.startswith(f"{one.data_dir}/boxes/box_")
    await two.serve()
    assert await two.ask("sandbox", "list") == []


async def test_a_new_node_says_how_to_look_at_it_and_what_to_do_when_its_port_is_taken(machines: list[Machine]) -> None:
    one = machines[0]
    said = (await one._run("cluster", "init", *one.place))[2]
    assert f"--data-dir {one.data_dir} cluster status" in said
    with socket.create_server((one.host, DEFAULT_HTTP_PORT)):
        refused = await one.call("serve", "--no-worker", code=REFUSED)
    assert "in use by another program" in refused
    assert "BLIXARD_SERVER__PORT" not in refused  # a node does not obey it
