"""Which hosts may be named, and which addresses a name may stand for."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from blixard.domain.grants import Grants, check_grants
from blixard.domain.network.host import Host, IpAddress, is_public_address, parse_host
from blixard.domain.rules.limits import MAX_ALLOWED_HOSTS
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.execution.backends.sandbox.host_forwarder import (
    MAX_CONNECTIONS,
    HostForwarder,
    build_listeners,
    render_hosts_file,
)
from tests.waiting import PATIENCE


@pytest.mark.parametrize(
    ("entry", "host"),
    [
        ("api.example.org:443", Host("api.example.org", 443, is_address=False)),
        ("API.Example.ORG.:443", Host("api.example.org", 443, is_address=False)),
        ("db:5432", Host("db", 5432, is_address=False)),
        ("10.1.2.3:5432", Host("10.1.2.3", 5432, is_address=True)),
    ],
)
def test_a_host_is_a_name_or_an_address_with_a_port(entry: str, host: Host) -> None:
    assert parse_host(entry) == host


@pytest.mark.parametrize(
    "entry",
    [
        "",
        "a",
        "a:",
        ":1",
        "a:0",
        "a:65536",
        "a:1x",
        "a:-1",
        "a b:1",
        "a_:1",
        "-a:1",
        "a..b:1",
        "*.a:1",
        "*:443",
        "http://a:1",
        "[::1]:80",
        "::1:80",
        "1.2.3:80",
        "1.2.3.4.5:80",
        "0x7f.1:80",
        "2130706433:80",
        "localhost:80",
        "a.localhost:80",
        "127.0.0.1 a:80",
        "a\n127.0.0.1 b:80",
        "a" * 254 + ":1",
        "é:1",
    ],
)
def test_anything_else_is_refused_by_its_field(entry: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        check_grants(Grants(hosts=(entry,)))
    assert caught.value.field == "grants.hosts"


def test_limits_and_conflicts_are_refused() -> None:
    with pytest.raises(LimitExceeded, match="MAX_ALLOWED_HOSTS"):
        check_grants(Grants(hosts=tuple(f"h{n}:1" for n in range(MAX_ALLOWED_HOSTS + 1))))
    with pytest.raises(InvalidRequest, match="duplicate host"):
        check_grants(Grants(hosts=("a:1", "A:1")))
    with pytest.raises(InvalidRequest, match="full network access"):
        check_grants(Grants(hosts=("a:1",), network=True))


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1",
        "10.0.2.2",
        "192.168.1.1",
        "172.16.0.1",
        "169.254.169.254",
        "100.64.0.1",
        "0.0.0.0",
        "224.0.0.1",
        "255.255.255.255",
        "240.0.0.1",
        "198.18.0.1",
        "::1",
        "::",
        "fe80::1",
        "fd00:ec2::254",
        "ff02::1",
        "::ffff:10.0.0.1",
        "::ffff:169.254.169.254",
        "64:ff9b::a9fe:a9fe",
        "2002:a9fe:a9fe::1",
        "2001:0:a9fe:a9fe::1",
        "::a9fe:a9fe",
    ],
)
def test_private_and_metadata_addresses_are_closed(address: str) -> None:
    assert not is_public_address(ipaddress.ip_address(address))


@pytest.mark.parametrize("address", ["8.8.8.8", "93.184.215.14", "2606:4700::6810:84e5", "::ffff:8.8.8.8"])
def test_public_addresses_are_open(address: str) -> None:
    assert is_public_address(ipaddress.ip_address(address))


def test_names_have_places_of_their_own_and_addresses_keep_theirs() -> None:
    hosts = [parse_host(entry) for entry in ("a.org:443", "10.1.2.3:5432", "b.org:443", "a.org:80")]
    places = [(place.address, place.port) for place in build_listeners(hosts)]
    assert places == [("127.77.0.1", 443), ("10.1.2.3", 5432), ("127.77.0.2", 443), ("127.77.0.1", 80)]
    assert render_hosts_file(hosts) == "127.77.0.1 a.org\n127.77.0.2 b.org\n"


class Echo:
    """A server of this machine that answers what it hears."""

    def __init__(self) -> None:
        self.connections = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        writer.write(b"heard " + await reader.read())
        await writer.drain()
        writer.close()


@asynccontextmanager
async def gated(
    entries: list[str], lookup: Callable[[str, int], list[str]]
) -> AsyncIterator[tuple[list[int], list[str]]]:
    """Open a forwarder whose listeners are on this machine; yield their ports, and what it tells."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in entries]
    ports = [listener.getsockname()[1] for listener in listeners]
    told: list[str] = []

    async def resolve(name: str, port: int) -> list[IpAddress]:
        return [ipaddress.ip_address(address) for address in lookup(name, port)]

    forwarder = HostForwarder([parse_host(entry) for entry in entries], listeners, told.append, resolve)
    try:
        yield ports, told
    finally:
        async with asyncio.timeout(PATIENCE):
            await forwarder.close()


async def ask(port: int) -> bytes:
    async with asyncio.timeout(PATIENCE):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(b"hello")
            writer.write_eof()
            return await reader.read()
        except OSError:  # the forwarder may have hung up before we began: then there is nothing that could end
            return b""
        finally:
            writer.close()


async def test_a_named_address_is_carried_and_a_name_that_stands_for_it_is_not() -> None:
    echo = Echo()
    server = await asyncio.start_server(echo.serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        async with gated([f"inside.example:{port}"], lambda name, port: ["127.0.0.1"]) as (ports, told):
            assert await ask(ports[0]) == b""
            assert "resolves to 127.0.0.1, which is a private" in told[0]
        assert echo.connections == 0
        both = [f"inside.example:{port}", f"127.0.0.1:{port}"]
        async with gated(both, lambda name, port: ["127.0.0.1"]) as (ports, told):
            assert [await ask(ports[0]), await ask(ports[1])] == [b"heard hello", b"heard hello"]
        other_port = [f"inside.example:{port}", "127.0.0.1:1"]
        async with gated(other_port, lambda name, port: ["127.0.0.1"]) as (ports, told):
            assert await ask(ports[0]) == b""


async def test_a_name_that_changes_its_address_between_two_looks_gains_nothing() -> None:
    echo = Echo()
    server = await asyncio.start_server(echo.serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    looks: list[str] = []

    def rebind(name: str, port: int) -> list[str]:
        looks.append(name)
        return ["127.0.0.2", "127.0.0.3", "::1"] if len(looks) % 2 else ["127.0.0.1", "::ffff:127.0.0.1"]

    async with server, gated([f"evil.example:{port}"], rebind) as (ports, told):
        for _ in range(4):
            assert await ask(ports[0]) == b""
    assert echo.connections == 0
    assert len(told) == len(looks) == 4  # one look for each connection: what was looked at is what is used


async def test_a_name_that_is_not_known_is_told() -> None:
    async with gated(["nowhere.example:80"], lambda name, port: []) as (ports, told):
        assert await ask(ports[0]) == b""
        assert told == ["nowhere.example:80 cannot be reached: the name does not resolve to any address"]


@pytest.mark.parametrize(("name", "is_named"), [("proxied.example", True), ("exempt.example", False)])
async def test_an_ignored_proxy_is_named(name: str, is_named: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", "http://proxy.invalid:3128")
    monkeypatch.setenv("no_proxy", "exempt.example")
    async with gated([f"{name}:443"], lambda name, port: []) as (ports, told):
        assert await ask(ports[0]) == b""
    assert ("does not use HTTPS_PROXY" in told[0]) == is_named


async def test_connections_are_limited() -> None:
    hold = asyncio.Event()

    async def wait(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await hold.wait()
        writer.close()

    server = await asyncio.start_server(wait, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server, gated([f"127.0.0.1:{port}"], lambda name, port: []) as (ports, told):
        writers = [(await asyncio.open_connection("127.0.0.1", ports[0]))[1] for _ in range(MAX_CONNECTIONS)]
        async with asyncio.timeout(PATIENCE):
            while not told:
                _reader, writer = await asyncio.open_connection("127.0.0.1", ports[0])
                writers.append(writer)
                await asyncio.sleep(0.01)  # sleep: the forwarder takes connections when it comes to it
        assert "open connections reached" in told[0]
        hold.set()
        for writer in writers:
            writer.close()


async def test_all_of_an_answer_arrives_at_a_slow_reader_that_has_said_its_last_word() -> None:
    answer = b"content " * 100_000

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.write(answer)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)  # what does not fit waits in the forwarder
    forwarder = HostForwarder([parse_host(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")], [listener], print)
    async with server, asyncio.timeout(PATIENCE):
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writer.write_eof()
        heard = await reader.read()
        writer.close()
        await forwarder.close()
    assert len(heard) == len(answer)


async def test_immediate_close_releases_listeners():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        forwarder = HostForwarder([parse_host("db:5432")], [listener], print)
        await asyncio.wait([forwarder.close()])
        assert listener.fileno() == -1


@pytest.mark.parametrize("is_closed", [False, True])
async def test_last_connection_is_aborted(is_closed):
    host = parse_host("db:5432")
    forwarder = HostForwarder([host], (), print, lambda *_: asyncio.Future())
    if is_closed:
        await forwarder.close()
    writer = mock.Mock()
    forwarder.forward(host, asyncio.StreamReader(), writer)
    await forwarder.close()  # This cancels the connection's task before its first step.
    writer.transport.abort.assert_called_once()
