"""Several servers behind one transport: which one is asked, and what a broken one means for a request."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

import pytest

from blixard.protocol.transport.connections import (
    ConnectionBroken,
    HttpRequest,
    HttpResponse,
    NotConnected,
)
from blixard.protocol.transport.failover import FailoverTransport, split_urls
from tests.support.canned_server import Canned

URLS = ("http://a", "http://b", "http://c")


class Wire:
    """Answers by server; notes what was asked."""

    def __init__(self, **servers: Callable[[], HttpResponse]) -> None:
        self.servers = servers
        self.asked: list[str] = []

    async def send(self, request: HttpRequest) -> HttpResponse:
        self.asked.append(request.url)
        return self.servers[request.url.removeprefix("http://")[0]]()

    async def close(self) -> None:
        """Nothing is open."""


def ok() -> HttpResponse:
    return Canned(200)


def unavailable() -> HttpResponse:
    return Canned(503)


def unreachable() -> HttpResponse:
    raise NotConnected("refused")


def broken() -> HttpResponse:
    raise ConnectionBroken("reset")


def make_request(body: bytes | AsyncIterator[bytes] | None = b"x") -> HttpRequest:
    return HttpRequest(method="POST", url="http://a/path", body=body, connect_seconds=1, read_seconds=1)


async def test_the_next_server_is_asked_when_one_cannot_be_reached_and_then_first() -> None:
    wire = Wire(a=unreachable, b=ok, c=ok)
    transport = FailoverTransport(wire, URLS)
    for _ in range(2):
        assert (await transport.send(make_request())).status == 200
    assert wire.asked == ["http://a/path", "http://b/path", "http://b/path"]


async def test_the_next_server_is_asked_when_one_is_unavailable() -> None:
    wire = Wire(a=unavailable, b=unavailable, c=ok)
    assert (await FailoverTransport(wire, URLS).send(make_request())).status == 200
    assert len(wire.asked) == 3


async def test_the_next_server_is_asked_when_the_disk_of_one_is_full() -> None:
    wire = Wire(a=lambda: Canned(507), b=ok, c=ok)
    transport = FailoverTransport(wire, URLS)
    assert (await transport.send(make_request())).status == 200
    assert transport.url == "http://b", "a node without room takes no part until there is some"


async def test_when_all_are_unavailable_the_last_says_so() -> None:
    transport = FailoverTransport(Wire(a=unavailable, b=unreachable, c=unavailable), URLS)
    assert (await transport.send(make_request())).status == 503
    assert transport.url == "http://a", "the next try begins behind it"


async def test_when_none_can_be_reached_all_are_named() -> None:
    with pytest.raises(NotConnected, match=r"http://a: refused; http://b: refused; http://c: refused"):
        await FailoverTransport(Wire(a=unreachable, b=unreachable, c=unreachable), URLS).send(make_request())


async def test_why_the_one_that_can_be_reached_is_unavailable_is_said_with_the_rest() -> None:
    def leaderless() -> HttpResponse:
        return Canned(503, body=b'{"type":"","title":"","status":503,"detail":"there is no leader","code":""}')

    transport = FailoverTransport(Wire(a=leaderless, b=unreachable, c=unreachable), URLS)
    with pytest.raises(NotConnected, match=r"http://a: there is no leader; http://b: refused; http://c: refused"):
        await transport.send(make_request())


async def test_what_may_have_been_carried_out_is_not_sent_to_another_server_here() -> None:
    wire = Wire(a=broken, b=ok, c=ok)
    transport = FailoverTransport(wire, URLS)
    with pytest.raises(ConnectionBroken):
        await transport.send(make_request())
    assert wire.asked == ["http://a/path"]
    assert transport.url == "http://b", "the caller's next try"


async def test_a_server_whose_answer_breaks_is_left() -> None:
    transport = FailoverTransport(Wire(a=lambda: Canned(200, is_broken=True), b=ok, c=ok), URLS)
    answer = await transport.send(make_request())
    with pytest.raises(ConnectionBroken):
        await answer.read()
    assert transport.url == "http://b"
    answer = await transport.send(make_request())
    assert [piece async for piece in answer.iter_chunks()] == [b"body"]


async def test_a_body_that_can_be_read_only_once_is_not_sent_twice() -> None:
    async def once() -> AsyncIterator[bytes]:
        yield b"x"

    wire = Wire(a=unavailable, b=ok, c=ok)
    transport = FailoverTransport(wire, URLS)
    assert (await transport.send(make_request(once()))).status == 503
    assert wire.asked == ["http://a/path"]
    assert transport.url == "http://b"


async def test_one_request_that_fails_late_does_not_skip_a_server() -> None:
    transport = FailoverTransport(Wire(a=lambda: Canned(200, is_broken=True), b=ok, c=ok), URLS)
    answers = [await transport.send(make_request()) for _ in range(3)]
    for answer in answers:
        with pytest.raises(ConnectionBroken):
            await answer.read()
    assert transport.url == "http://b"


def test_servers_are_split_at_commas() -> None:
    assert split_urls(" http://a/ , http://b,") == ("http://a", "http://b")
    assert split_urls("") == ()
