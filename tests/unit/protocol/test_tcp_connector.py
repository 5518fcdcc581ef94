"""Closing a pool of connections leaves no socket open."""

import asyncio
import socket
import ssl

import pytest

from blixard.protocol.transport import tcp_connector
from blixard.protocol.transport.connections import AiohttpTransport, HttpRequest
from tests.support.certificates import make_certificate
from tests.waiting import PATIENCE


async def test_close_after_leaving_a_silent_tls_server(tmp_path, monkeypatch):
    files = tmp_path / "tls.crt", tmp_path / "tls.key"
    make_certificate(*files)
    identity = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    identity.load_cert_chain(*files)
    sockets = []

    def record(connection):
        sockets.append(connection)
        return connection

    monkeypatch.setattr(tcp_connector, "configure_tcp", record)
    transport = AiohttpTransport(verify=ssl.create_default_context(cafile=files[0]))
    with identity.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as listener:
        listener.settimeout(PATIENCE)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}/"
        request = HttpRequest(method="GET", url=url, connect_seconds=PATIENCE, read_seconds=PATIENCE)
        sending = asyncio.create_task(transport.send(request))
        accepted, _ = await asyncio.to_thread(listener.accept)
        with accepted:
            await asyncio.to_thread(accepted.recv)
            sending.cancel()
            with pytest.raises(asyncio.CancelledError):
                await sending
            await transport.close()
            assert [connection.fileno() for connection in sockets] == [-1]
