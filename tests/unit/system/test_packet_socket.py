"""The frames that replace SEQPACKET sockets on macOS."""

import contextlib
import errno
import os
import socket
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from blixard.system.packet_socket import HEAD_BYTES, FramedSocket

LARGE = 60_000


@pytest.fixture
def pair():
    one, other = socket.socketpair()
    one.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    with FramedSocket(fileno=one.detach()) as sender, FramedSocket(fileno=other.detach()) as receiver:
        yield sender, receiver


@pytest.mark.parametrize("size", [1, HEAD_BYTES, HEAD_BYTES + 1, LARGE])
def test_descriptors_stay_with_their_packet(pair, size):
    sender, receiver = pair
    data = os.urandom(size)
    sender.send(b"first")
    socket.send_fds(sender, [data], [2])

    assert socket.recv_fds(receiver, LARGE, 8)[:2] == (b"first", [])
    assert receiver.recv(1, socket.MSG_PEEK) == data[:1]
    received, (descriptor,), _, _ = socket.recv_fds(receiver, LARGE, 8)

    assert received == data
    assert os.path.sameopenfile(descriptor, 2)
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)


def test_a_full_socket_holds_whole_packets(pair):
    sender, receiver = pair
    sender.setblocking(False)
    before = psutil.Process().num_fds()
    sent = []
    with contextlib.suppress(BlockingIOError):
        while True:
            packet = os.urandom(LARGE)
            socket.send_fds(sender, [packet], [2])
            sent.append(packet)

    assert sent
    assert [receiver.recv(LARGE, socket.MSG_DONTWAIT) for _ in sent] == sent
    with pytest.raises(BlockingIOError):
        receiver.recv(LARGE, socket.MSG_DONTWAIT)
    assert psutil.Process().num_fds() <= before


def test_concurrent_packets_do_not_mix(pair):
    sender, receiver = pair
    packets = [bytes([number]) * 300 * number for number in range(1, 50)]
    with ThreadPoolExecutor(4) as pool:
        pool.map(sender.send, packets)
        received = [receiver.recv(LARGE) for _ in packets]
    assert sorted(received) == packets


def test_apples_send_errors(pair, monkeypatch):
    sender, receiver = pair
    errors = [errno.ENOTCONN, errno.EMSGSIZE, errno.EMSGSIZE]

    def sendmsg(*arguments):
        if errors:
            raise OSError(errors.pop(0), "imitated")
        return socket.SocketType.sendmsg(*arguments)

    monkeypatch.setattr(socket.socket, "sendmsg", sendmsg)
    sender.setblocking(False)
    for expected in (BrokenPipeError, BlockingIOError):
        with pytest.raises(expected):
            sender.send(b"refused")
    sender.setblocking(True)
    sender.send(b"waited")
    assert receiver.recv(LARGE) == b"waited"
