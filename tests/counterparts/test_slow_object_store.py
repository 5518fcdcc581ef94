"""A server and a worker whose link to a real S3 server is slow, or silently drops its packets."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, suppress

import pytest

from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.job import NewJob
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import StoreUnavailable
from blixard.protocol.route import SOCKET_NAME
from tests.cluster.network import Network
from tests.counterparts import seaweed
from tests.waiting import until_async

SERVER, STORE = 1, 2


class Site:
    def __init__(self, network, client, socket):
        self.socket = socket
        self.network = network
        self.client = client

    async def run(self, *command):
        return await asyncio.to_thread(subprocess.check_output, [*self.network.command(SERVER), *command])

    async def throttle(self, megabits):
        await self.run(*f"tc qdisc add dev eth0 root tbf rate {megabits}mbit burst 128k latency 200ms".split())

    async def count_sent(self):
        return json.loads(await self.run("ip", "-s", "-j", "link", "show", "eth0"))[0]["stats64"]["tx"]["bytes"]

    async def count_uploads(self):
        metrics = await self.run("curl", "-s", "--unix-socket", self.socket, "http://localhost/api/v1/metrics")
        prefix = 'blixard_http_requests_total{route="put_blob"'
        return sum(float(line.split()[1]) for line in metrics.decode().splitlines() if line.startswith(prefix))

    async def submit_artifact(self, size):
        payload = CommandPayload(argv=("sh", "-c", f'head -c {size} /dev/urandom > "$BLIXARD_OUTPUT/data"'))
        return await self.client.submit(JobSpec(name="artifact", payload=payload), NewJob())

    async def until_reason(self, job_id, code):
        async def has_reason():
            return code in [reason.code for reason in (await self.client.why(job_id)).reasons]

        await until_async(has_reason, code, patience=120)

    async def list_alerts(self):
        return [alert.code for alert in await self.client.troubles()]


async def start(stack, command, log, **environment):
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            *command, env=os.environ | environment, stdout=output, stderr=output, start_new_session=True
        )

    @stack.push_async_callback
    async def stop():
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


@pytest.fixture
async def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s3")
    network = Network()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(network.close)
        await network.open()
        for machine in (SERVER, STORE):
            await network.add(machine)
        await start(stack, [*network.command(STORE), *seaweed.make_command(directory / "s3")], directory / "s3.log")
        await until_async(lambda: asyncio.to_thread(seaweed.create_bucket, network.command(STORE)), "the bucket")
        serve = [*network.command(SERVER), sys.executable, "-m", "blixard", "--data-dir", directory / "data", "serve"]
        await start(stack, serve, directory / "server.log", **seaweed.make_environment(network.address(STORE)))
        socket = directory / "data" / SOCKET_NAME
        await until_async(socket.exists, "the server")
        client = await stack.enter_async_context(HttpClient(ServerAddress(socket=socket)))
        await until_async(client.workers, "the worker")
        yield Site(network, client, socket)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("size", [15_000_000, pytest.param(100_000_000, marks=pytest.mark.release)])
async def test_an_artifact_is_sent_once_over_a_slow_link(site, size):
    await site.throttle(10)
    job_id = await site.submit_artifact(size)
    await site.until_reason(job_id, "uploading")
    assert (await site.client.result(job_id)).state is JobState.COMPLETED
    assert await site.count_uploads() == 1
    assert size < await site.count_sent() < 1.5 * size


@pytest.mark.release
@pytest.mark.timeout(400)
async def test_a_silent_store_is_named_and_jobs_outlast_it(site):
    await site.network.cut([SERVER], [STORE])
    job_id = await site.submit_artifact(1_000_000)
    with pytest.raises(StoreUnavailable, match=r"object store is unreachable.*no response"):
        await site.client.put_blob(b"code")
    await site.until_reason(job_id, "upload_stuck")
    assert await site.list_alerts() == ["object_store_silent", "upload_stuck"]

    await site.network.heal()
    assert (await site.client.result(job_id)).state is JobState.COMPLETED
    assert len((await site.client.job(job_id)).attempts) == 1
    assert await site.list_alerts() == []
