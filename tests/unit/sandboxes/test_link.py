"""Streams of a link are independent and bounded."""

import asyncio
import socket
import ssl

import pytest

from blixard.execution.guest.protocol import WINDOW_BYTES, FrameKind
from blixard.protocol.transport.connections import make_ssl_context
from blixard.sandboxes.fleet import link as module
from blixard.sandboxes.fleet.dialing import Dialer
from blixard.sandboxes.fleet.link import FRAME_BYTES, Link, Tasks
from blixard.sandboxes.host_calls import decode_reply
from tests.seeds import seeded
from tests.support.certificates import make_certificate


async def connect():
    ends = socket.socketpair()
    return [Link(*await asyncio.open_connection(sock=end), has_dialed=end is ends[0]) for end in ends]


async def reflect(stream):
    while data := await stream.read():
        await stream.write(data)


@pytest.fixture(params=[1, 2], ids=["direct", "forwarded"])
async def link(request):
    """A link whose peer echoes every stream."""
    tasks, serve = Tasks(), reflect
    for _ in range(request.param):
        near, far = await connect()
        tasks.start(near.run(None, tasks))
        tasks.start(far.run(serve, tasks))
        serve = near
    yield near
    await tasks.cancel()


async def test_forwarding_to_a_stalled_link_is_bounded(monkeypatch):
    monkeypatch.setattr(module, "MAX_BACKLOG_BYTES", FRAME_BYTES)
    tasks, (near, middle), (onward, stalled) = Tasks(), await connect(), await connect()
    tasks.start(middle.run(onward, tasks))
    number = near.open_channel()
    for _ in range(100):
        near.send(FrameKind.DATA, number, bytes(FRAME_BYTES))
    await onward.closed.wait()
    assert middle.streams == onward.streams == {}
    near.close()
    stalled.close()
    await tasks.cancel()


async def test_streams_flow_beside_a_stalled_one(link):
    async def echo(data):
        stream = link.open()
        return (await asyncio.gather(stream.send(data), stream.receive()))[1].endswith(data)

    random, stalled = seeded(), link.open()
    writing = asyncio.create_task(stalled.write(bytes(4 * WINDOW_BYTES)))
    assert all(await asyncio.gather(*(echo(random.randbytes(random.randrange(2**size))) for size in range(23))))
    assert not writing.done()
    stalled.close()
    await writing


async def test_a_bug_in_a_call_is_answered_as_one():
    async def fail(_stream):
        raise KeyError("a bug")

    tasks, (near, far) = Tasks(), await connect()
    tasks.start(near.run(None, tasks))
    tasks.start(far.run(fail, tasks))
    stream = near.open()
    await stream.send("call")
    assert decode_reply(await stream.receive()).problem.status == 500
    await tasks.cancel()


@pytest.mark.parametrize("link", [1], indirect=True)
async def test_exceeding_a_window_closes_the_link(link):
    link.open()
    for _ in range(4 * WINDOW_BYTES // FRAME_BYTES):
        link.send(FrameKind.DATA, 1, bytes(FRAME_BYTES))
    await link.closed.wait()


@pytest.mark.parametrize("limit", ["MAX_STREAMS", "MAX_MESSAGE_BYTES"])
async def test_limits(link, monkeypatch, limit):
    monkeypatch.setattr(module, limit, 0)
    await (stream := link.open()).send("text")
    with pytest.raises(ConnectionResetError):
        await stream.receive()


async def test_a_silent_peer_is_dropped(monkeypatch):
    monkeypatch.setattr(module, "HEARTBEAT_SECONDS", 0)
    near, far = socket.socketpair()
    with far:
        link = Link(*await asyncio.open_connection(sock=near), has_dialed=True)
        stream = link.open()
        await link.run(None, Tasks())
    with pytest.raises(ConnectionResetError):
        await stream.read()


async def test_dialing_through_a_proxy_with_tls(tmp_path, monkeypatch):
    make_certificate(tmp_path / "cert", tmp_path / "key")
    tls, heads = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), []
    tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")

    async def serve(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(tls)
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
        writer.transport.abort()

    async with await asyncio.start_server(serve, "127.0.0.1") as proxy:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        monkeypatch.setattr("blixard.sandboxes.fleet.dialing.find_proxy", lambda *_: f"http://a:b@{address}")
        dialer = Dialer(headers={"Authorization": "token"}, tls=make_ssl_context(tmp_path / "cert"), use_proxies=True)
        await (await dialer.dial(f"https://{address}/link")).run(None, Tasks())
    assert heads[0].startswith(f"CONNECT {address} ".encode())
    assert [(b"Basic YTpi" in head, b"token" in head) for head in heads] == [(True, False), (False, True)]
