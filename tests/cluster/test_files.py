"""Blobs and output of jobs on three real servers, over TLS: they outlive any one of them, and come to those that missed
them.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from blixard.client.http import HttpClient
from blixard.client.inputs.scan import DirectoryScan
from blixard.client.inputs.upload import upload_directory
from blixard.core.storage.replication.http_peer import HttpPeer, peer_token
from blixard.domain.grants import InputFile
from blixard.domain.job import NewJob
from blixard.domain.state_machine import JobState
from blixard.protocol.transport.connections import make_ssl_context
from blixard.protocol.transport.node_transport import NodeTransport
from tests.cluster.served import ServedCluster, ServedNode, command_spec, running
from tests.waiting import PATIENCE, until_async

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]
JOBS = 9


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ServedCluster]:
    async with running(Path(tmp_path_factory.mktemp("served")), worker=True, tls=True) as started:
        yield started


@contextlib.asynccontextmanager
async def at(node: ServedNode) -> AsyncIterator[HttpClient]:
    async with HttpClient(node.address) as client:
        yield client


async def read_output(client: HttpClient, job_id: str) -> bytes:
    """Follow the output of a job to its end."""
    output, offset = b"", 0
    async with asyncio.timeout(PATIENCE):
        while True:
            page = await client.logs(job_id, offset=offset, wait=5.0)
            output += b"".join(entry.data for entry in page.entries)
            offset = page.offset
            if page.ended:
                return output


async def run_job(client: HttpClient, script: str, job: NewJob | None = None) -> str:
    job_id = await client.submit(command_spec(script), job)
    assert (await client.result(job_id, timeout=PATIENCE)).state is JobState.COMPLETED
    return job_id


def blob_at(node: ServedNode, digest: str) -> Path:
    return node.data_dir / "blobs" / digest[:2] / digest


def has_log(node: ServedNode, job_id: str) -> bool:
    return any((node.data_dir / "logs").glob(f"default/*/{job_id}.1.log"))


async def test_output_is_followed_at_every_node_while_the_job_runs(cluster: ServedCluster) -> None:
    async with at(cluster.nodes[0]) as client:
        job_id = await client.submit(command_spec("echo one; sleep 1; echo two"))
        followed = await asyncio.gather(*(_follow(node, job_id) for node in cluster.nodes))
    assert followed == [b"one\ntwo\n"] * 3


async def _follow(node: ServedNode, job_id: str) -> bytes:
    async with at(node) as client:
        return await read_output(client, job_id)


async def test_a_node_reports_the_sizes_of_its_logs(cluster):
    node = cluster.nodes[0]
    async with at(node) as client:
        job_id = await run_job(client, "echo one")
        await read_output(client, job_id)
    transport = NodeTransport(verify=make_ssl_context(node.address.ca_file))
    peer = HttpPeer(node.url, peer_token("api secret of a test"), transport)
    try:
        written, absent = await peer.measure_logs([("default", job_id, 1), ("default", job_id, 2)])
    finally:
        await peer.close()
    assert written > absent == 0


async def test_only_nodes_may_ask_for_the_files_of_a_node(cluster: ServedCluster) -> None:
    node = cluster.nodes[0]
    assert node.address.ca_file is not None
    connector = aiohttp.TCPConnector(ssl=make_ssl_context(node.address.ca_file))
    async with aiohttp.ClientSession(node.url, connector=connector) as http:
        for headers in ({}, {"Authorization": "Bearer wrong"}):
            for method, path in (("POST", "logs/list"), ("GET", f"blobs/{'0' * 64}"), ("PUT", f"blobs/{'0' * 64}")):
                async with http.request(method, f"/peer/v1/{path}", headers=headers) as answer:
                    assert answer.status == 401


async def test_blobs_and_output_outlive_a_node_and_come_to_one_that_was_away(
    cluster: ServedCluster, tmp_path: Path
) -> None:
    lost, *others = cluster.nodes
    content = os.urandom(2_000_000)
    small = {hashlib.sha256(b"%d" % number).hexdigest(): b"%d" % number for number in range(40)}
    for name, data in small.items():
        (tmp_path / name).write_bytes(data)
    async with at(lost) as client:
        await upload_directory(client, DirectoryScan(tmp_path, "input"), print)
        digest = await client.put_blob(content)
        ids = [await run_job(client, f"echo {number}") for number in range(JOBS)]
    await lost.kill()
    for node in others:
        async with at(node) as client:
            assert await client.get_blob(digest) == content
            assert await client.find_missing_blobs([*small, "0" * 64]) == ["0" * 64]
            assert [await client.get_blob(each) for each in small] == list(small.values())
            assert [await read_output(client, job_id) for job_id in ids] == [b"%d\n" % number for number in range(JOBS)]
    # What comes while it is away, it fetches by itself.
    async with at(others[0]) as client:
        missed = await client.put_blob(b"missed")
        job = NewJob(inputs=(InputFile(path="in.txt", digest=missed),))
        missed_job = await run_job(client, "cat in.txt", job)
    await lost.start()
    await until_async(lambda: blob_at(lost, missed).exists() and has_log(lost, missed_job))
    assert blob_at(lost, missed).read_bytes() == b"missed"
    async with at(lost) as client:
        assert await read_output(client, missed_job) == b"missed"
