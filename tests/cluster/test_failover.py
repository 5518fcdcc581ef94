"""The node that a worker and a waiting client talk to dies or stands still: nothing is lost, and no attempt is
repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import itertools
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from blixard.client.http import HttpClient
from blixard.client.links.http_link import STALE_SECONDS, ServerAddress
from blixard.domain.schedule import MissedPolicy, Schedule, Timing
from blixard.domain.state_machine import JobState
from blixard.errors import OutcomeUnknown, StoreUnavailable
from blixard.protocol.jobs import JobFilter
from blixard.protocol.routes import STALENESS_HEADER
from tests.cluster.served import ROOT, ServedCluster, ServedNode, command_spec, running
from tests.waiting import PATIENCE, until_async

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ServedCluster]:
    async with running(Path(tmp_path_factory.mktemp("served"))) as started:
        yield started


def from_first(cluster: ServedCluster, first: ServedNode) -> str:
    """Return all servers, beginning with the one that is to be asked first."""
    return ",".join([first.url, *(node.url for node in cluster.nodes if node is not first)])


@contextlib.asynccontextmanager
async def worker(servers: str, directory: Path) -> AsyncIterator[Path]:
    """Run `blixard worker` on these servers; yield where it logs."""
    log = directory / "worker.log"
    options = [word for url in servers.split(",") for word in ("--server", url)]
    with log.open("ab") as file:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "blixard", "--data-dir", str(directory / "worker"), "worker", "--slots", "4"),
            *options,
            cwd=ROOT,
            stdin=asyncio.subprocess.DEVNULL,
            stderr=file,
            env={**os.environ, "BLIXARD_LOG__FORMAT": "text"},
        )
    try:
        yield log
    finally:
        process.terminate()
        await process.wait()


async def until_running(client: HttpClient, job_id: str) -> None:

    async def is_reached() -> bool:
        return (await client.job(job_id)).state is JobState.IN_PROGRESS

    await until_async(is_reached)


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
@pytest.mark.timeout(240)
async def test_the_node_that_a_worker_and_a_waiting_client_talk_to_is_lost(
    cluster: ServedCluster, tmp_path: Path, end: signal.Signals
) -> None:
    leader = await cluster.find_leader()
    servers = from_first(cluster, leader)
    begun = tmp_path / "begun"
    async with worker(servers, tmp_path) as log, HttpClient(ServerAddress(url=servers)) as client:
        long_job = await client.submit(command_spec(f"echo begun >> {begun}; sleep 8; echo ended", timeout=120))
        await until_running(client, long_job)
        waiting = asyncio.create_task(client.result(long_job, timeout=PATIENCE))
        leader.send(end)
        try:
            await until_served(client)
            ids = [await client.submit(command_spec("true")) for _ in range(5)]
            results = [await client.result(job_id, timeout=PATIENCE) for job_id in ids]
            await cluster.bring_back(leader)  # what it was about when it stood still, it does now
            results.append(await waiting)
            assert [result.state for result in results] == [JobState.COMPLETED] * 6
            assert {result.attempt for result in results} == {1}
            assert begun.read_text() == "begun\n", log.read_text()
            assert "has expired" not in log.read_text()
        finally:
            await cluster.bring_back(leader)


async def until_fired(client: HttpClient, schedule: str, count: int) -> None:
    """Wait for so many more ticks."""
    wanted = (await client.schedules.show(schedule)).fired + count

    async def is_reached() -> bool:
        return (await client.schedules.show(schedule)).fired >= wanted

    await until_async(is_reached)


@pytest.mark.parametrize(
    "end", [pytest.param(signal.SIGKILL, marks=pytest.mark.release), signal.SIGSTOP], ids=["killed", "paused"]
)
@pytest.mark.timeout(240)
async def test_each_tick_becomes_one_job_when_the_node_that_fires_is_lost(
    cluster: ServedCluster, end: signal.Signals
) -> None:
    leader = await cluster.find_leader()
    servers = ",".join(node.url for node in cluster.nodes if node is not leader)
    name = f"pulse-{end.name}"
    schedule = Schedule(spec=command_spec("true", name=name), timing=Timing(every=1), missed=MissedPolicy.ALL)
    async with HttpClient(ServerAddress(url=servers)) as client:
        await client.schedules.put(name, schedule)
        await until_fired(client, name, 2)
        leader.send(end)
        try:
            await until_served(client)
            await until_fired(client, name, 5)
        finally:
            await cluster.bring_back(leader)  # one that stood still believes that it leads
        await until_fired(client, name, 3)
        await client.schedules.pause(name)
        fired = (await client.schedules.show(name)).fired
        jobs = (await client.jobs(JobFilter(name=name), limit=1000)).jobs
        ticks = sorted(dt.datetime.fromisoformat(job.id.partition(".")[2]) for job in jobs)
        assert len(ticks) == fired >= 10
        assert {after - before for before, after in itertools.pairwise(ticks)} == {dt.timedelta(seconds=1)}


@pytest.mark.timeout(240)
async def test_without_a_majority_a_node_lists_what_it_has_and_refuses_the_rest(cluster: ServedCluster) -> None:
    left, *others = cluster.nodes
    local = aiohttp.UnixConnector(str(left.data_dir / "server.sock"))
    async with (
        HttpClient(ServerAddress(url=left.url)) as client,
        aiohttp.ClientSession(left.url, connector=local) as http,
    ):
        job_id = await client.submit(command_spec("true"))
        await cluster.settle()  # it was acknowledged when a majority had it, which may be the others
        for node in others:
            await node.kill()
        await until_refused(client)
        async with http.get("/api/v1/health/live") as answer:
            assert answer.status == 200
        async with http.get("/api/v1/health/ready") as answer:
            assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
        with pytest.raises(StoreUnavailable, match="no leader") as caught:
            await client.submit(command_spec("true"))
        assert "a majority of nodes must be running" in (caught.value.hint or "")
        assert await read_age(http) > STALE_SECONDS
        async with http.get("/api/v1/jobs") as answer:
            assert job_id in await answer.text()
        told = await run_cli("--server", left.url, "jobs")
        assert "s old: the cluster at" in told
        await others[0].start()
        await until_served(client)
        async with asyncio.timeout(PATIENCE):
            while (
                await read_age(http) >= STALE_SECONDS
            ):  # so old it may be once more when the node was slow for a second
                continue
    await others[1].start()


async def until_refused(client: HttpClient) -> None:
    """Wait until the node says that it is unavailable, and at once."""
    async with asyncio.timeout(PATIENCE):
        while True:
            begun = asyncio.get_running_loop().time()
            try:
                await client.health()
            except StoreUnavailable:
                if asyncio.get_running_loop().time() - begun < 1:
                    return


async def until_served(client: HttpClient) -> None:
    """Wait until there is a leader again: calls are refused when an election takes long."""
    async with asyncio.timeout(PATIENCE):
        while True:
            try:
                await client.submit(command_spec("true"))
            except (StoreUnavailable, OutcomeUnknown):
                await asyncio.sleep(0.1)  # sleep: nothing tells another process that there is a leader again
            else:
                return


async def read_age(http: aiohttp.ClientSession) -> float:
    """Return how old a list of this node may be, in seconds."""
    async with http.get("/api/v1/jobs") as answer:
        return float(answer.headers[STALENESS_HEADER])


async def run_cli(*words: str) -> str:
    """Return what a command says beside its output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "blixard",
        *words,
        cwd=ROOT,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, said = await process.communicate()
    return said.decode()
