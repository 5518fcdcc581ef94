"""Socket readers see everything that an exited process has sent."""

import asyncio
import socket

import pytest
import uvloop

from blixard.execution.backends.packets import receive_after_reset
from blixard.execution.backends.readiness import add_socket_reader
from tests.waiting import until_async


@pytest.mark.parametrize("kind", [socket.SOCK_SEQPACKET, socket.SOCK_STREAM], ids=["packets", "stream"])
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_reader_reaches_eof_after_a_reset(run, kind):
    ours, theirs = socket.socketpair(socket.AF_UNIX, kind)
    received = []

    def read():
        data = receive_after_reset(lambda: ours.recv(1))
        received.append(data)
        if not data:
            asyncio.get_running_loop().remove_reader(ours.fileno())
            ours.close()

    async def read_all():
        add_socket_reader(asyncio.get_running_loop(), ours, read)
        with theirs:
            ours.send(b"unread")
            theirs.send(b"a")
            theirs.send(b"b")
        await until_async(lambda: b"" in received, "the end of the data")

    with ours:
        run(read_all())
    assert received == [b"a", b"b", b""]
