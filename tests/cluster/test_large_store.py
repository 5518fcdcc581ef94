"""A large store becomes a cluster, takes snapshots under traffic, and gains a replacement node.

``pytest -s`` shows the longest pauses. ``LARGE_STORE_MB`` sets the size; the test needs 14 times as much disk space.
At 2 GB, it takes 15 to 20 minutes on two busy cores.
"""

import asyncio
import contextlib
import json
import os
import shutil
import sys
import time
from functools import partial

import apsw
import msgspec
import pytest

from blixard.core.storage.hiqlite.disk import DATABASE, find_snapshot, measure_disk
from blixard.domain.job import NewJob
from blixard.protocol.jobs import SubmitRequest
from tests.cluster.large_store import make_store
from tests.cluster.operator import Machine, form_cluster
from tests.cluster.served import command_spec
from tests.waiting import until_async

SIZE = int(os.environ.get("LARGE_STORE_MB", "2000")) * 1_000_000
COPY_SECONDS = 900
SUBMIT_INTERVAL = 0.1
LARGE_JOB = NewJob(arguments=msgspec.Raw(msgspec.json.encode(["x" * 60_000])), delay=86_400)
BULK = SubmitRequest(spec=command_spec("true", queue="later"), jobs=[LARGE_JOB] * 4)
COUNT_COMPLETED = """
SELECT sum(state = 'completed') FROM json_each(?) AS ids
CROSS JOIN jobs ON namespace = 'default' AND jobs.id = ids.value
"""


class Traffic:
    """Submits single jobs steadily, and reports the longest wait for an acknowledgment. A refusal fails the test."""

    def __init__(self, client):
        self._client = client
        self.ids = []

    @contextlib.asynccontextmanager
    async def during(self, phase):
        waits = []
        stop = asyncio.Event()
        started = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._submit(waits, stop))
            yield
            stop.set()
        seconds = time.monotonic() - started
        sys.stderr.write(f"{phase}: {seconds:.0f} s, {len(waits)} jobs, longest pause {max(waits):.2f} s\n")

    async def _submit(self, waits, stop):
        while not stop.is_set():
            started = time.monotonic()
            self.ids.append(await self._client.submit(command_spec("true")))
            waits.append(time.monotonic() - started)
            await asyncio.sleep(SUBMIT_INTERVAL)  # sleep: the rate of the traffic


@pytest.fixture
async def machines(tmp_path):
    names = ("source", "worker", "one", "two", "three", "four")
    made = [Machine(tmp_path, name, patience=COPY_SECONDS) for name in names]
    yield made
    for machine in made:
        await machine.kill()
        shutil.rmtree(machine.data_dir, ignore_errors=True)


async def write_until_snapshots(client, nodes):
    """Submit large jobs until each node has replaced its snapshot, and return their number."""
    old = {node.data_dir / "store": find_snapshot(node.data_dir / "store") for node in nodes}
    count = 0
    while waiting := [store for store, snapshot in old.items() if find_snapshot(store) == snapshot]:
        if all(measure_disk(store).transient for store in waiting):
            await asyncio.sleep(SUBMIT_INTERVAL)  # sleep: the end of a snapshot has no event
        else:
            count += (await client.submit_many(BULK)).created
    return count


async def wait_until_caught_up(client, node_id):
    async def is_caught_up():
        node = next(node for node in (await client.cluster()).nodes if node.id == node_id)
        await asyncio.sleep(0.5)  # sleep: asking all nodes more often would be traffic of its own
        return node.state in {"follower", "leader"} and node.lag is not None and node.lag < 20

    await until_async(is_caught_up, f"node {node_id} votes and has caught up", patience=COPY_SECONDS)


def query(node, sql, *parameters):
    with contextlib.closing(apsw.Connection(str(node.data_dir / "store" / DATABASE))) as connection:
        connection.set_busy_timeout(10_000)
        return connection.execute(sql, parameters).get


async def check_replica(node, ids, total):
    """Wait until the jobs with ``ids`` are completed in a node's own database, which must have ``total`` jobs."""
    count_completed = partial(query, node, COUNT_COMPLETED, json.dumps(ids))
    await until_async(lambda: count_completed() == len(ids), "every job has completed", progress=count_completed)
    assert query(node, "SELECT count(*) FROM jobs") == total
    assert "left the cluster" not in node.log


@pytest.mark.release
@pytest.mark.timeout(3600)
async def test_a_large_store_becomes_a_cluster_and_loses_no_job(machines):
    source, worker, one, two, three, four = machines
    stored = 1 + await make_store(source, SIZE)
    started = time.monotonic()
    await form_cluster([one, two, three], "--from", str(source.data_dir))
    sys.stderr.write(f"\nimporting {stored} jobs and joining: {time.monotonic() - started:.0f} s\n")
    await worker.work(one.url)
    async with one.connect() as client:
        traffic = Traffic(client)
        term = (await client.cluster()).term
        async with traffic.during("snapshots"):
            stored += await write_until_snapshots(client, [one, two, three])
        async with traffic.during("snapshots while a node is down"):
            await three.kill()
            stored += await write_until_snapshots(client, [one, two])
        async with traffic.during("the node catches up"):
            await three.serve()
            await wait_until_caught_up(client, 3)
        async with traffic.during("a node is replaced"):
            await two.kill()
            token = await one.call("cluster", "token")
            await four.call("cluster", "join", token.strip(), *four.place)
            await four.serve()
            await wait_until_caught_up(client, 4)
            await one.call("cluster", "remove", "2")
        sys.stderr.write(f"elections: {(await client.cluster()).term - term}\n")
        await client.result(traffic.ids[-1], timeout=COPY_SECONDS)
    for node in (one, three, four):
        await check_replica(node, traffic.ids, stored + len(traffic.ids))
