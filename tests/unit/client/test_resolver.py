"""Name lookups of each way to connect to a server."""

import asyncio
import socket
import threading

import pytest

from blixard.errors import ServerUnreachable
from blixard.protocol.transport.connections import AiohttpTransport, HttpRequest, NotConnected
from blixard.protocol.transport.plain_http import LoopTransport
from blixard.sandboxes.fleet.dialing import Dialer
from tests.waiting import PATIENCE

URL = "http://server.invalid/"


async def send(transport):
    try:
        await transport.send(HttpRequest(method="GET", url=URL, connect_seconds=PATIENCE, read_seconds=PATIENCE))
    finally:
        await transport.close()


@pytest.mark.parametrize(
    "connect",
    [lambda: send(AiohttpTransport()), lambda: send(LoopTransport(None)), lambda: Dialer(headers={}).dial(URL)],
    ids=["aiohttp", "plain", "sandbox link"],
)
def test_lookup_cannot_delay_the_exit(monkeypatch, connect):
    threads = []

    def fail(*args, **kwargs):
        threads.append(threading.current_thread())
        raise socket.gaierror(socket.EAI_NONAME, "no such name")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises((NotConnected, ServerUnreachable), match="no such name"):
        asyncio.run(connect())
    assert [thread.daemon for thread in threads] == [True]
