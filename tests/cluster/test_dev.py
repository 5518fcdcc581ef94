"""`blixard cluster dev`: a whole cluster on one machine that starts, tells of its dead, stops together,
and carries on.
"""

from __future__ import annotations

import asyncio
import json
import os
import select
import shutil
import signal
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from blixard.cli.cluster_dev import choose_addresses
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.delivery import DeliverySource
from blixard.domain.network.webhook import sign
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.domain.trigger import Trigger
from blixard.execution.backends import linux
from blixard.protocol.cluster import NodeState
from tests.ports import hold_ports

SECONDS = 120.0
ROOT = Path(__file__).parents[2]


class Dev:
    """One run of the command. ``nodes`` are what it printed."""

    def __init__(self, directory: Path, port: int) -> None:
        self._directory = directory
        self._port = port
        self._process: asyncio.subprocess.Process | None = None
        self.urls: list[str] = []
        self._pidfds: list[int] = []

    @property
    def process(self) -> asyncio.subprocess.Process:
        assert self._process is not None
        return self._process

    async def start(self, *options: str) -> None:
        self._process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "blixard", "cluster", "dev", "--data-dir", str(self._directory)),
            *("--port", str(self._port), "--no-worker", "--json", *options),
            cwd=ROOT,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        assert self.process.stdout is not None
        line = await asyncio.wait_for(self.process.stdout.readline(), SECONDS)
        assert line, await self.words()
        nodes = self.nodes = json.loads(line)["nodes"]
        self.urls = [node["url"] for node in nodes]
        self._pidfds = [linux.pidfd_open(node["pid"]) for node in nodes]

    async def words(self) -> str:
        """Return what it said on standard error until it ended."""
        assert self.process.stderr is not None
        return (await asyncio.wait_for(self.process.stderr.read(), SECONDS)).decode()

    def signal_node(self, place: int, number: signal.Signals) -> None:
        linux.pidfd_send_signal(self._pidfds[place], number)

    async def wait_nodes_gone(self) -> None:
        for descriptor in self._pidfds:
            readable, _, _ = await asyncio.to_thread(select.select, [descriptor], [], [], SECONDS)
            assert readable
            os.close(descriptor)
        self._pidfds = []

    async def clean_up(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
        for descriptor in self._pidfds:
            try:
                linux.pidfd_send_signal(descriptor, signal.SIGKILL)
            except ProcessLookupError:
                continue
            finally:
                os.close(descriptor)


@pytest.fixture
async def dev(tmp_path: Path) -> AsyncIterator[Dev]:
    with hold_ports() as port:
        made = Dev(tmp_path / "dev", port)
        yield made
        await made.clean_up()


async def submit(url: str) -> str:
    async with HttpClient(ServerAddress(url=url)) as client:
        return await client.submit(JobSpec(name="kept", payload=CommandPayload(argv=("true",))))


async def find_unreachable(client: HttpClient) -> list[int]:
    return [node.id for node in (await client.cluster()).nodes if node.state is NodeState.UNREACHABLE]


@pytest.mark.timeout(400)
@pytest.mark.release
async def test_a_cluster_for_trying_out_lives_and_dies_as_one(dev: Dev, tmp_path: Path) -> None:
    await dev.start()
    first_urls = dev.urls
    assert len(set(first_urls)) == 3
    job = await submit(dev.urls[1])
    second = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "blixard", "cluster", "dev", "--data-dir", str(tmp_path / "dev")),
        stderr=asyncio.subprocess.PIPE,
    )
    assert b"is locked by pid" in (await second.communicate())[1]
    assert second.returncode == 2

    dev.signal_node(2, signal.SIGKILL)
    assert dev.process.stderr is not None
    while b"was killed by SIGKILL" not in (said := await asyncio.wait_for(dev.process.stderr.readline(), SECONDS)):
        assert said
    assert b"node 3 " in said
    assert b"2 of 3 nodes still running" in said
    async with HttpClient(ServerAddress(url=dev.urls[0])) as client, asyncio.timeout(SECONDS):
        while await find_unreachable(client) != [3]:  # so is at first also who is slow to answer
            continue
    dev.process.send_signal(signal.SIGINT)
    assert await asyncio.wait_for(dev.process.wait(), SECONDS) == 0
    await dev.wait_nodes_gone()

    shutil.rmtree(Path(dev.nodes[0]["data_dir"], "store"))
    await dev.start()
    assert dev.urls == first_urls
    assert [node["id"] for node in dev.nodes] == [4, 2, 3]
    async with HttpClient(ServerAddress(url=dev.urls[2])) as client:
        assert (await client.job(job)).id == job
    dev.process.kill()
    await dev.wait_nodes_gone()


@pytest.mark.timeout(240)
async def test_each_node_takes_webhooks_and_none_starts_a_job_again(dev: Dev) -> None:
    await dev.start()
    spec = JobSpec(name="book", payload=CommandPayload(argv=("cat",)))
    async with HttpClient(ServerAddress(url=dev.urls[0])) as client:
        made = await client.triggers.put("paid", Trigger(source=DeliverySource.STANDARD, spec=spec))
    moment, body = int(time.time()), b'{"type": "paid"}'
    headers = {
        "content-type": "application/json",
        "webhook-id": "msg_1",
        "webhook-timestamp": str(moment),
        "webhook-signature": sign(made.secret or "", "msg_1", moment, body),
    }
    async with httpx.AsyncClient(timeout=SECONDS) as sender:
        answers = [await sender.post(url + made.trigger.path, content=body, headers=headers) for url in dev.urls]
    assert [answer.status_code for answer in answers] == [202] * 3, [answer.text for answer in answers]
    async with HttpClient(ServerAddress(url=dev.urls[2])) as client:
        (job,) = (await client.jobs()).jobs
    assert {answer.json()["job"] for answer in answers} == {job.id}


def test_ports_are_the_expected_ones_unless_they_are_taken() -> None:
    import socket

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        chosen = choose_addresses(2, port)
        assert f"127.0.0.1:{port}" not in (chosen.http, chosen.raft, chosen.api)
        assert len({chosen.http, chosen.raft, chosen.api}) == 3
