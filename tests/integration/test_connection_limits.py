"""What one client may send before its connection is closed, so that it cannot hinder others."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from types import SimpleNamespace

import pytest

from blixard.domain.rules.limits import MAX_HEADER_BYTES, MIB
from blixard.server.api import events
from blixard.server.api.http import connection
from blixard.server.api.http.connection import HttpConnection
from tests.support.live_api import Live, live
from tests.waiting import PATIENCE, until_async

__all__ = ["live"]
GET = b"GET /api/v1/health/live HTTP/1.1\r\nHost: localhost\r\n"
CHUNKED = (
    b"POST /api/v1/jobs HTTP/1.1\r\nHost: localhost\r\n"
    b"Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
)
MUCH = b"x" * MAX_HEADER_BYTES


async def answer_to(live: Live, sent: bytes) -> bytes:
    """Send it and return what comes until the server closes the connection."""
    reader, writer = await live.raw(sent)
    try:
        return await asyncio.wait_for(reader.read(), PATIENCE)
    except ConnectionResetError:  # the server has closed it before it took everything
        return b""
    finally:
        writer.close()


@pytest.mark.parametrize(
    "head",
    [
        pytest.param(GET + b"X: " + MUCH, id="a header without an end"),
        pytest.param(GET + b"X: " + MUCH + b"\r\n\r\n", id="a long header"),
        pytest.param(GET + b"X: y\r\n" * (MAX_HEADER_BYTES // 5) + b"\r\n", id="many headers"),
        pytest.param(b"GET /" + MUCH + b" HTTP/1.1\r\n\r\n", id="a long request line"),
    ],
)
async def test_headers_are_refused_above_their_limit(live: Live, head: bytes) -> None:
    answer = await answer_to(live, head)
    assert answer.startswith(b"HTTP/1.1 431 ")
    assert b'"code":"limit_exceeded"' in answer
    assert (await live.client.get("/health/live")).status_code == 200


async def test_most_of_endless_headers_is_never_read(live: Live) -> None:
    """What the client can send beyond the limit lies in the buffers of the system, a few MiB."""
    _, writer = await live.raw(GET + b"X: ")
    sent = 0
    with contextlib.suppress(ConnectionError):
        while sent < 100 * MIB:
            writer.write(MUCH)
            await asyncio.wait_for(writer.drain(), PATIENCE)
            sent += len(MUCH)
    writer.close()
    assert sent < 32 * MIB


@pytest.mark.parametrize("begin", [b"1;x=", b"1\r\n{\r\n0\r\nX: "], ids=["a chunk extension", "a trailer"])
async def test_what_else_is_no_body_has_an_end_too(live: Live, monkeypatch: pytest.MonkeyPatch, begin: bytes) -> None:
    monkeypatch.setattr(connection, "STALLED_SECONDS", 10 * PATIENCE)
    assert (await answer_to(live, CHUNKED + begin + MUCH * 16))[:13] in {b"HTTP/1.1 431 ", b""}


async def test_headers_up_to_the_limit_are_read_also_one_request_after_the_other(live: Live) -> None:
    head = GET + b"X: " + b"x" * (MAX_HEADER_BYTES - 200) + b"\r\n"
    answers = await answer_to(live, (head + b"\r\n") * 4 + head + b"Connection: close\r\n\r\n")
    assert answers.count(b"HTTP/1.1 200 ") == 5


async def test_a_body_in_tiny_chunks_is_no_header(live: Live) -> None:
    spaces = b"1;ext\r\n \r\n" * 20_000
    reader, writer = await live.raw(CHUNKED + spaces + b"2\r\n{}\r\n0\r\nTrailer: x\r\n\r\n")
    assert b" 400 " in await asyncio.wait_for(reader.readline(), PATIENCE), "read, and no job"
    writer.close()


@pytest.mark.parametrize(
    "begin",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(GET, id="half of the headers"),
        pytest.param(CHUNKED + b"5\r\n{", id="half of a body"),
        pytest.param(GET + b"Content-Length: 9\r\n\r\n", id="a body that nobody reads"),
    ],
)
async def test_a_request_that_stalls_is_given_up(live: Live, monkeypatch: pytest.MonkeyPatch, begin: bytes) -> None:
    monkeypatch.setattr(connection, "STALLED_SECONDS", 0.1)
    await answer_to(live, begin)


async def test_a_slow_body_is_waited_for_and_a_kept_connection_stays(
    live: Live, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The looks that a timer takes each minute are taken by hand."""
    made: list[HttpConnection] = []
    begin = HttpConnection.connection_made
    monkeypatch.setattr(
        HttpConnection, "connection_made", lambda self, transport: (made.append(self), begin(self, transport))
    )
    reader, writer = await live.raw(CHUNKED)
    await until_async(lambda: bool(made) and made[0]._received_data)
    made[0]._check_stalled()
    for _ in range(3):
        writer.write(b"1\r\n \r\n")
        await until_async(lambda: made[0]._received_data)
        made[0]._check_stalled()
    writer.write(b"2\r\n{}\r\n0\r\n\r\n")
    assert b" 400 " in await asyncio.wait_for(reader.readline(), PATIENCE)
    made[0]._check_stalled()
    writer.write(GET + b"\r\n")
    assert b"HTTP/1.1 200 " in await asyncio.wait_for(reader.readuntil(b"HTTP/1.1 200 "), PATIENCE)
    writer.close()


async def test_a_client_that_takes_nothing_of_its_answer_is_given_up(
    live: Live, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = bytes(32 * MIB)
    place = f"/blobs/{hashlib.sha256(content).hexdigest()}"
    stored = await live.client.put(place, content=content, headers={"Content-Type": "application/octet-stream"})
    assert stored.is_success
    lost: list[bytes] = []
    end = HttpConnection.connection_lost
    monkeypatch.setattr(
        HttpConnection, "connection_lost", lambda self, error: (lost.append(self.url), end(self, error))
    )
    monkeypatch.setattr(connection, "STALLED_SECONDS", 0.5)
    _, writer = await live.raw(f"GET /api/v1{place} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    await until_async(lambda: place.encode() in b"".join(lost))
    writer.close()


async def test_a_client_that_takes_answers_of_one_length_stays(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both looks of the timer find as much on its way, but of two answers."""
    made: list[HttpConnection] = []
    begin = HttpConnection.connection_made
    monkeypatch.setattr(
        HttpConnection, "connection_made", lambda self, transport: (made.append(self), begin(self, transport))
    )
    reader, writer = await live.raw(GET + b"\r\n")
    cut_off: list[bool] = []
    busy = SimpleNamespace(get_write_buffer_size=lambda: 500, abort=lambda: cut_off.append(True))
    for _ in range(2):
        await asyncio.wait_for(reader.readuntil(b"HTTP/1.1 200 "), PATIENCE)
        transport, made[0].transport = made[0].transport, busy
        made[0]._check_write_progress()
        made[0].transport = transport
        writer.write(GET + b"\r\n")
    assert not cut_off
    writer.close()


async def test_a_follower_of_events_that_takes_nothing_is_given_up(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "STALLED_SECONDS", 0.5)
    monkeypatch.setattr(events, "HEARTBEAT_SECONDS", 0.001)
    monkeypatch.setattr(events, "_encode", lambda page: b": " + bytes(MIB) + b"\n\n")
    _, writer = await live.raw(b"GET /api/v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await until_async(lambda: live.api.plane.events.followers == 1)
    await until_async(lambda: live.api.plane.events.followers == 0)
    writer.close()
