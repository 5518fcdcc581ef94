"""A tokenless local client keeps using the Unix socket of a server that restarts."""

import socket
from unittest.mock import AsyncMock

import pytest

from blixard.protocol.route import PREFIX, SOCKET_NAME, STORE_HEADER
from blixard.protocol.transport.connections import HttpRequest, NotConnected, NotListening
from blixard.protocol.transport.loopback import SOCKET_HEADER, LoopbackTransport

PROBED = AsyncMock(headers={})
"""The response by which the client learns the store of a socket."""


async def test_the_socket_is_tried_again_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(SOCKET_NAME)
    tcp, unix = AsyncMock(), AsyncMock()
    tcp.send.return_value = AsyncMock(status=401, headers={SOCKET_HEADER: str(tmp_path / SOCKET_NAME)})
    unix.send.side_effect = [PROBED, "before", NotListening("restarting"), PROBED, "after"]
    transport = LoopbackTransport(tcp, lambda _: unix)
    request = HttpRequest(method="GET", url=f"http://127.0.0.1:1{PREFIX}/jobs", connect_seconds=1, read_seconds=1)
    assert [await transport.send(request) for _ in range(2)] == ["before", "after"]


async def test_a_full_server_is_no_reason_to_report_a_missing_token(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(SOCKET_NAME)
    tcp, unix = AsyncMock(), AsyncMock()
    headers = {SOCKET_HEADER: str(tmp_path / SOCKET_NAME), STORE_HEADER: "store_1"}
    tcp.send.return_value, unix.send.return_value = (
        AsyncMock(status=401, headers=headers),
        AsyncMock(status=503, headers={}),
    )
    request = HttpRequest(method="GET", url=f"http://127.0.0.1:1{PREFIX}/jobs", connect_seconds=1, read_seconds=1)
    with pytest.raises(NotConnected):
        await LoopbackTransport(tcp, lambda _: unix).send(request)


async def test_a_server_restored_into_another_directory_is_followed(tmp_path, monkeypatch):
    tcp, sockets = AsyncMock(), {"old": AsyncMock(), "new": AsyncMock()}
    transport = LoopbackTransport(tcp, lambda path: sockets[path.parent.name])
    request = HttpRequest(method="GET", url=f"http://127.0.0.1:1{PREFIX}/jobs", connect_seconds=1, read_seconds=1)
    for name, unix in sockets.items():
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(SOCKET_NAME)
        tcp.send.return_value = AsyncMock(status=401, headers={SOCKET_HEADER: str(tmp_path / name / SOCKET_NAME)})
        unix.send.side_effect = [PROBED, name, NotListening("gone")]
        assert await transport.send(request) == name
    assert sockets["old"].close.await_count == sockets["new"].close.await_count + 1
