"""A worker's calls over HTTP, against a server of a few lines."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from pathlib import Path

import msgspec
import pytest

from blixard.domain.job_io.standard_input import READ_CALL
from blixard.domain.job_io.workflow_call import WorkflowCall
from blixard.domain.lease import AttemptRef, SyncReply, SyncRequest
from blixard.errors import ServerUnreachable
from blixard.execution.worker.gateways import http_gateway
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.protocol.transport import connections as transport
from blixard.protocol.workers import JobCallRequest
from tests.integration.serve_rig import running
from tests.waiting import PATIENCE


async def test_leases_are_renewed_while_every_connection_carries_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "MAX_CONNECTIONS", 3)
    monkeypatch.setattr(http_gateway, "REQUEST_TIMEOUT", 10 * PATIENCE)
    carrying = asyncio.Semaphore(0)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        if head.startswith(b"GET"):  # a large file over a slow line
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n")
            carrying.release()
            await reader.read()
        else:
            writer.write(b"HTTP/1.1 200 OK\r\nblixard-protocol: 1\r\ncontent-length: 2\r\n\r\n{}")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    gateway = HttpGateway(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    fetching = [asyncio.create_task(gateway.fetch_blob(f"{n:064x}", tmp_path)) for n in range(5)]
    try:
        async with asyncio.timeout(PATIENCE):
            for _ in range(3):
                await carrying.acquire()
            assert await gateway.sync(SyncRequest(session="s", number=1)) == SyncReply()
            assert carrying.locked(), "the other downloads wait"
    finally:
        for task in fetching:
            task.cancel()
        await asyncio.gather(*fetching, return_exceptions=True)
        await gateway.aclose()
        server.close()


@pytest.mark.parametrize(
    ("kind", "payload"), [(READ_CALL, b'{"wait":%a}'), (WorkflowCall.POLL, b'{"ids":["child"],"seconds":%a}')]
)
async def test_calls_and_output_pass_waiting_calls(monkeypatch, kind, payload):
    monkeypatch.setattr(transport, "MAX_CONNECTIONS", 1)
    monkeypatch.setattr(http_gateway, "REQUEST_TIMEOUT", 10 * PATIENCE)
    waiting = asyncio.Event()

    async def answer(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n"):
                if waiting.is_set():
                    writer.write(b'HTTP/1.1 200 OK\r\nblixard-protocol: 1\r\ncontent-length: 13\r\n\r\n{"payload":1}')
                waiting.set()

    def call(seconds):
        ref = AttemptRef("default", "job", 1)
        return gateway.call("s", JobCallRequest(ref=ref, number=1, kind=kind, payload=msgspec.Raw(payload % seconds)))

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    gateway = HttpGateway(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    async with server, contextlib.aclosing(gateway), asyncio.timeout(PATIENCE), asyncio.TaskGroup() as tasks:
        poll = tasks.create_task(call(0.5))
        await waiting.wait()
        await gateway.append_logs("s", [])
        await call(0)
        await call([])  # A job can send any payload.
        assert poll.cancel()


async def test_only_the_rest_of_a_broken_download_is_fetched(tmp_path: Path) -> None:
    content = bytes(range(256)) * 1000
    asked: list[int] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        start = int(match[1]) if (match := re.search(r"range: bytes=(\d+)-", head)) else 0
        asked.append(start)
        status = "206 Partial Content" if start else "200 OK"
        writer.write(f"HTTP/1.1 {status}\r\ncontent-length: {len(content) - start}\r\n\r\n".encode())
        writer.write(content[start : start + 100_000])
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    gateway = HttpGateway(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    try:
        path = await asyncio.wait_for(gateway.fetch_blob(hashlib.sha256(content).hexdigest(), tmp_path), PATIENCE)
        assert path.read_bytes() == content
        assert asked == [0, 100_000, 200_000]
    finally:
        await gateway.aclose()
        server.close()


@pytest.mark.parametrize("status", ["200 OK", "301 Moved Permanently"])
async def test_a_worker_says_that_another_program_answers(status: str) -> None:
    """Such as a proxy that wants TLS, or the page of a network that wants a login."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 {status}\r\ncontent-length: 6\r\n\r\n<html>".encode())
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    gateway = HttpGateway(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    try:
        with pytest.raises(ServerUnreachable, match="is not a Blixard server"):
            await gateway.sync(SyncRequest(session="s", number=1))
    finally:
        await gateway.aclose()
        server.close()


@pytest.mark.integration
async def test_a_blob_is_measured(tmp_path):
    with running(tmp_path / "data") as server:
        gateway = HttpGateway(server.url)
        try:
            assert await gateway.measure_blob(await gateway.put_blob(bytes(123))) == 123
            assert await gateway.measure_blob("0" * 64) == 0
        finally:
            await gateway.aclose()


async def test_each_renewal_has_its_own_connection_to_its_server():
    ports = []

    async def answer(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            await reader.readuntil(b"}")
            ports.append(writer.get_extra_info("sockname")[1])
            writer.write(b"HTTP/1.1 200 OK\r\nblixard-protocol: 1\r\ncontent-length: 2\r\n\r\n{}")
            await reader.read()  # Like a forgotten connection, it answers no other request.

    servers = [await asyncio.start_server(answer, "127.0.0.1", 0) for _ in range(2)]
    first, second = [server.sockets[0].getsockname()[1] for server in servers]
    request = SyncRequest(session="s", number=1)
    async with contextlib.aclosing(HttpGateway(f"http://127.0.0.1:{first},http://127.0.0.1:{second}")) as gateway:
        await gateway.sync(request)
        for url in 2 * gateway.urls:
            assert await gateway.renew(url, request, PATIENCE) == SyncReply()
    for server in servers:
        server.close()
    assert ports == [first, first, second, first, second]
