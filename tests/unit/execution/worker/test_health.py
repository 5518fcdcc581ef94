"""The worker's probe port."""

import asyncio
import socket

import pytest

from blixard.errors import ConfigError
from blixard.execution.worker.health import MAX_CONNECTIONS, serve_health
from tests.ports import HOST, hold_ports


async def test_idle_and_malformed_clients_do_not_block_probes():
    with hold_ports() as port:
        async with serve_health(HOST, port, lambda: True):
            clients = [await asyncio.open_connection(HOST, port) for _ in range(MAX_CONNECTIONS + 1)]
            assert await clients[0][0].read() == b""
            requests = {b"\xff": b"", b"GET /api/v1/health/ready?a HTTP/1.1": b"HTTP/1.1 200"}
            for (reader, writer), (request, status) in zip(clients[-2:], requests.items(), strict=True):
                writer.write(request + b"\r\n\r\n")
                assert (await reader.read())[:12] == status
        for reader, writer in clients:
            assert await reader.read() == b""
            writer.close()


async def test_port_in_use():
    with socket.create_server((HOST, 0)) as other, pytest.raises(ConfigError, match="cannot listen for probes"):
        await serve_health(HOST, other.getsockname()[1], lambda: True).__aenter__()
