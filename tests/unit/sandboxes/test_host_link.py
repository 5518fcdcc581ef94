"""Calls that race with the host's exit, on real Unix sockets."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock, Mock

import pytest

from blixard.errors import NotFound, Unavailable
from blixard.execution.guest import protocol
from blixard.protocol.transport.problems import problem_from_error
from blixard.sandboxes.agent.messages import encode, encode_frame
from blixard.sandboxes.fleet import host_link
from blixard.sandboxes.host_calls import SOCKET, HostCall, HostReply, OpenLink, PortCall
from blixard.system.unix_sockets import short_path

CALL = HostCall("give_input", "default", {}, b"", b"", "")


@pytest.fixture
async def link(tmp_path):
    link = host_link.HostLink(tmp_path, Mock(is_open=True, close=AsyncMock()))
    yield link
    await link.close()


@pytest.fixture
def answer(tmp_path):
    def serve(flags, reply):
        with listener.accept()[0] as connection:
            connection.recv(len(encode_frame(OpenLink())))
            received = b""
            while b"default" not in received:
                received += connection.recv(1024, flags)
            if reply:
                message = encode(reply)
                packet = protocol.PACKET_HEAD.pack(len(message)) + message
                connection.sendall(protocol.encode_frame(protocol.FrameKind.DATA, 1, packet))

    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as pool:
        with short_path(tmp_path / SOCKET) as path:
            listener.bind(path)
        listener.listen()
        listener.settimeout(20)
        yield lambda flags=0, reply=None: pool.submit(serve, flags, reply)


async def test_an_unread_call_is_retried(link, answer):
    answer(socket.MSG_PEEK)
    answer(reply=HostReply(b"done"))
    assert await link.call(CALL) == b"done"


async def test_a_call_that_was_read_is_not_retried(link, answer):
    answer()
    answer(reply=HostReply(b"next"))
    with pytest.raises(Unavailable, match="exited"):
        await link.call(CALL)
    assert await link.call(CALL) == b"next"


async def test_an_unread_port_request_is_retried(link, answer):
    answer(socket.MSG_PEEK)
    answer(reply=HostReply(problem=problem_from_error(NotFound("closed port"))))
    with pytest.raises(NotFound, match="closed port"):
        await link.connect_port(PortCall("default", "box", 80, ""), AsyncExitStack())


async def test_retries_end(link, monkeypatch):
    monkeypatch.setattr(host_link, "RESEND_SECONDS", 0.1)
    with pytest.raises(Unavailable, match="exited"):
        await link.call(CALL)
