"""One client's connection: every request is read as the first one, and each answer is one piece."""

from __future__ import annotations

import asyncio
import re
import ssl

import pytest
import uvloop

from blixard.protocol.workers import LINK_PROTOCOL
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.bodies import read_body
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.listeners import HttpListener, bind_tcp
from blixard.server.api.http.middleware import ServerMiddleware
from blixard.server.api.http.response import Response
from blixard.server.api.links import LinkResponse
from blixard.server.api.operation import get_exchange
from tests.support.certificates import make_certificate
from tests.waiting import PATIENCE, until_async


async def test_a_repeated_request_is_served_as_the_first_one_and_each_answer_is_one_piece() -> None:
    seen: list[HTTPScope] = []

    async def serve(scope: HTTPScope, receive: Receive, send: Send) -> None:
        del send
        seen.append(scope)
        assert scope["state"]["write"](scope, Response(200, await read_body(scope, receive)), [(b"x-added", b"1")])

    listener = HttpListener(serve, bound := bind_tcp("127.0.0.1", 0))
    await listener.start()
    reader, writer = await asyncio.open_connection(*bound.getsockname())
    for number in range(6):
        body = b"b" * (number % 3)
        writer.write(b"POST /a/b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        answer = await asyncio.wait_for(reader.read(65536), PATIENCE)
        assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
        assert answer.endswith(b"\r\ncontent-length: %d\r\nx-added: 1\r\n\r\n%b" % (len(body), body))
        assert seen[-1]["headers"] == [(b"host", b"a"), (b"content-length", b"%d" % len(body))]
        assert {**seen[-1], "headers": [], "state": {}} == {**seen[0], "headers": [], "state": {}}
    writer.close()
    await listener.stop()


async def test_shutdown_interrupts_a_stuck_request(monkeypatch):
    monkeypatch.setattr("blixard.server.api.http.listeners.SHUTDOWN_SECONDS", 0)
    received = asyncio.Event()

    async def hang(_scope, _receive):
        received.set()
        await asyncio.Future()

    middleware = ServerMiddleware(hang, trusted=False)
    listener = HttpListener(middleware, bound := bind_tcp("127.0.0.1", 0))
    await listener.start()
    reader, writer = await asyncio.open_connection(*bound.getsockname())
    writer.write(b"POST /a HTTP/1.1\r\nHost: a\r\n\r\n")
    await received.wait()
    await middleware.waits.stop()
    await listener.stop()
    response = await asyncio.wait_for(reader.read(), PATIENCE)
    writer.close()
    assert response.startswith(b"HTTP/1.1 504")
    assert b"outcome_unknown" in response


async def test_a_link_is_not_served_after_its_worker_has_left():
    handled, links = asyncio.Event(), []

    async def serve_link(reader, writer):
        links.append(writer)

    async def accept_late(scope, _receive):
        get_exchange(scope).connection.transport.abort()
        return LinkResponse(scope, serve_link)

    async def serve(scope, receive, send):
        await middleware(scope, receive, send)
        handled.set()

    middleware = ServerMiddleware(accept_late, trusted=False)
    listener = HttpListener(serve, bound := bind_tcp("127.0.0.1", 0))
    await listener.start()
    _, writer = await asyncio.open_connection(*bound.getsockname())
    writer.write(f"GET /a HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: {LINK_PROTOCOL}\r\n\r\n".encode())
    await asyncio.wait_for(handled.wait(), PATIENCE)
    writer.close()
    await middleware.waits.stop()
    await listener.stop()
    assert links == []


async def echo(scope, receive, send):
    await Response(200, b"<%b %b>" % (scope["raw_path"], await read_body(scope, receive)))(scope, receive, send)


async def exchange(*pieces):
    """Return all that a server sends for these pieces, each of which it reads separately."""
    listener = HttpListener(echo, bound := bind_tcp("127.0.0.1", 0))
    await listener.start()
    reader, writer = await asyncio.open_connection(*bound.getsockname())
    try:
        (connection,) = await until_async(lambda: listener.server_state.connections)
        for piece in pieces:
            connection.data_received(piece)
            await asyncio.sleep(0)
        return await asyncio.wait_for(reader.read(), PATIENCE)
    finally:
        writer.close()
        await listener.stop()


OFFER = b"POST /first HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
LAST = b"GET /last HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
SMUGGLED = b"GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"


@pytest.mark.parametrize(
    ("framing", "sent", "body"),
    [
        (b"Content-Length: %d\r\n" % len(SMUGGLED), SMUGGLED, SMUGGLED),
        (b"Transfer-Encoding: chunked\r\n", b"2\r\n{}\r\n0\r\n\r\n", b"{}"),
        (b"Content-Length: 0\r\n", b"", b""),
        (b"", b"", b""),
    ],
    ids=["length", "chunked", "empty", "none"],
)
@pytest.mark.parametrize("is_split", [False, True])
async def test_an_ignored_upgrade_keeps_the_body_and_the_next_request(framing, sent, body, is_split):
    pieces = [OFFER + framing + b"\r\n", sent + LAST]
    received = await exchange(*(pieces if is_split else [b"".join(pieces)]))
    assert re.findall(rb"<(.*?)>", received, re.DOTALL) == [b"/first " + body, b"/last "]


async def test_an_ignored_upgrade_keeps_the_body_of_the_last_request():
    assert (await exchange(OFFER + b"Connection: close\r\nContent-Length: 2\r\n\r\n{}")).endswith(b"</first {}>")


@pytest.mark.parametrize(
    ("head", "status", "text"),
    [
        (b"GET / HTTP/1.1\r\n", b"400", b"0 Host headers"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nhost: a\r\n", b"400", b"2 Host headers"),
        (b"GET / HTTP/1.0\r\nHost: a\r\nHost: b\r\n", b"400", b"2 Host headers"),
        (b"GET / HTTP/1.0\r\n", b"200", b"</ >"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n", b"505", b"does not support HTTP/2"),
    ],
)
async def test_a_request_needs_http_1_and_one_host(head, status, text):
    received = await exchange(head + b"\r\n")
    assert received.split()[1] == status
    assert text in received


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_handshake_does_not_outlive_the_listener(tmp_path, run):
    files = tmp_path / "tls.crt", tmp_path / "tls.key"
    make_certificate(*files)
    trust = ssl.create_default_context(cafile=files[0])

    async def main():
        listener = HttpListener(lambda *_: None, bound := bind_tcp("127.0.0.1", 0), certificate=Certificate(*files))
        await listener.start()
        late, late_writer = await asyncio.open_connection(*bound.getsockname())
        # Connections are accepted in order, so the first is now waiting for its handshake.
        early, early_writer = await asyncio.open_connection(*bound.getsockname(), ssl=trust)
        stopping = asyncio.create_task(listener.stop())
        try:
            async with asyncio.timeout(PATIENCE):
                assert await early.read() == b""
                await late_writer.start_tls(trust, server_hostname="127.0.0.1")
                assert await late.read() == b""
        finally:
            early_writer.close()
            late_writer.close()
            await stopping

    run(main())
