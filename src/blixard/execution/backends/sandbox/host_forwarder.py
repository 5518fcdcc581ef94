"""Forward a sandbox's connections to its allowed hosts.

The sandbox has its own network namespace with only a loopback interface. For each allowed host, a socket listens there
on the host's address, or on the address that /etc/hosts assigns to its name. The sockets are passed to the worker,
which accepts connections, connects to the host and relays the data. Each socket belongs to one host, so the job cannot
choose another destination.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Protocol

from blixard.domain.lease import GrantedKey
from blixard.domain.network.host import Host, IpAddress, is_allowed
from blixard.domain.network.offline import PROXY_NOTICE
from blixard.execution.backends.network.key_gateway import KeyGateway
from blixard.execution.backends.network.upstream_proxy import find_worker_proxy, open_tunnel, order_routes
from blixard.execution.backends.sandbox.plan import SandboxListener

MAX_CONNECTIONS = 128
"""Maximum number of concurrent connections per job. Further connections are closed immediately."""
CONNECT_SECONDS = 15.0
CHUNK_BYTES = 64 * 1024
NAMES = "127.77.0."
"""Prefix of the loopback addresses that represent host names in the sandbox."""
Resolve = Callable[[str, int], Awaitable[list[IpAddress]]]


class _PrivateAddress(PermissionError):
    """Raised for an allowed name that resolves only to addresses that the job may not reach."""


class Abortable(Protocol):
    def abort(self) -> None: ...


class ByteReader(Protocol):
    """The part of ``asyncio.StreamReader`` that the forwarder needs."""

    async def read(self, size: int = -1, /) -> bytes: ...


class ByteWriter(Protocol):
    """The part of ``asyncio.StreamWriter`` that the forwarder needs."""

    @property
    def transport(self) -> Abortable: ...
    def write(self, data: bytes, /) -> None: ...
    async def drain(self) -> None: ...
    def can_write_eof(self) -> bool: ...
    def write_eof(self) -> None: ...


def build_listeners(hosts: Sequence[Host]) -> tuple[SandboxListener, ...]:
    """Return each host's address inside the sandbox, in order."""
    names = list(dict.fromkeys(host.name for host in hosts if not host.is_address))
    addresses = {name: f"{NAMES}{number}" for number, name in enumerate(names, 1)}
    return tuple(SandboxListener(addresses.get(host.name, host.name), host.port) for host in hosts)


def render_hosts_file(hosts: Sequence[Host]) -> str:
    """Return the /etc/hosts lines for the hosts that are specified by name."""
    pairs = zip(hosts, build_listeners(hosts), strict=True)
    return "".join(
        dict.fromkeys(f"{listener.address} {host.name}\n" for host, listener in pairs if not host.is_address)
    )


async def resolve(name: str, port: int) -> list[IpAddress]:
    """Resolve a name with the worker's resolver. Raises ``OSError``."""
    found = await asyncio.get_running_loop().getaddrinfo(name, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(ipaddress.ip_address(str(entry[4][0]).partition("%")[0]) for entry in found))


class HostForwarder:
    """Forwards one job's connections to its allowed hosts.

    ``listeners`` holds one socket per host, in order. If it is empty, the caller passes connections to ``forward``.
    ``warn`` receives a message for each rejected connection.
    """

    def __init__(
        self,
        hosts: Sequence[Host],
        listeners: Sequence[socket.socket],
        warn: Callable[[str], None],
        lookup: Resolve = resolve,
        *,
        keys: Mapping[str, GrantedKey] = MappingProxyType({}),
        uses_proxy: bool = False,
    ) -> None:
        self._uses_proxy = uses_proxy
        self._hosts = hosts
        self._listeners = listeners
        self._warn = warn
        self._lookup = lookup
        self._gateway = KeyGateway(keys, self._resolve_addresses, warn)
        self._connections: set[asyncio.Task[None]] = set()
        self._closed = asyncio.Event()
        self._serving = asyncio.get_running_loop().create_task(self._serve(), name="sandbox connection forwarder")

    def close(self) -> asyncio.Task[None]:
        """Close all connections. The returned task finishes when they are closed."""
        self._closed.set()  # A task that is cancelled before its first step would not clean up.
        return self._serving

    async def _serve(self) -> None:
        try:
            with contextlib.ExitStack() as stack:
                for host, listener in zip(self._hosts, self._listeners, strict=bool(self._listeners)):
                    if self._closed.is_set():
                        return
                    accept = functools.partial(self._accept, host)
                    # Avoid ``async with``: since Python 3.12, exiting the block waits for all connections to close.
                    stack.callback((await asyncio.start_server(accept, sock=listener)).close)
                await self._closed.wait()
        finally:
            for listener in self._listeners:
                listener.close()
            connections = list(self._connections)
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections, return_exceptions=True)
            await self._gateway.close()

    def _accept(self, host: Host, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        _disable_buffer(writer)
        self.forward(host, reader, writer)

    def forward(self, host: Host, reader: ByteReader, writer: ByteWriter) -> None:
        if self._closed.is_set():
            writer.transport.abort()
            return
        if len(self._connections) >= MAX_CONNECTIONS:
            self._warn(f"limit of {MAX_CONNECTIONS} open connections reached; closed a new connection to {host.name}")
            writer.transport.abort()
            return
        task = asyncio.get_running_loop().create_task(self._forward(host, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _forward(self, host: Host, reader: ByteReader, writer: ByteWriter) -> None:
        far: asyncio.StreamWriter | None = None
        try:
            far_reader, far = await self._connect(host)
            await asyncio.gather(copy_stream(reader, far), copy_stream(far_reader, writer))
        except OSError as error:  # includes TimeoutError
            if far is None:
                self._warn(self._describe_failure(host, error))
        finally:
            if far is not None:
                far.transport.abort()

    def _describe_failure(self, host: Host, error: OSError) -> str:
        message = f"{host.name}:{host.port} cannot be reached: {str(error) or 'timed out'}"
        if self._uses_proxy or isinstance(error, _PrivateAddress):
            return message
        has_proxy = find_worker_proxy(_guess_scheme(host), host.name, host.port) is not None
        return f"{message} ({PROXY_NOTICE})" if has_proxy else message

    async def _connect(self, host: Host) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the host, using only addresses that have been validated. Raises ``OSError``."""
        if host.key:
            return await self._gateway.connect(host.key)
        scheme = _guess_scheme(host)
        if not self._uses_proxy or (proxy := find_worker_proxy(scheme, host.name, host.port)) is None:
            return await self._connect_directly(host)
        addresses: list[IpAddress] = []
        with contextlib.suppress(socket.gaierror):  # On some networks, only the proxy can resolve public names.
            addresses = await self._lookup(host.name, host.port)
        if not all(is_allowed(address, host.port, self._hosts) for address in addresses):
            return await self._connect_directly(host)
        if None in order_routes(proxy, scheme, addresses):
            with contextlib.suppress(OSError):
                return await self._connect_directly(host)
        async with asyncio.timeout(CONNECT_SECONDS):
            reader, writer = await open_tunnel(proxy, host)
        _disable_buffer(writer)
        return reader, writer

    async def _connect_directly(self, host: Host) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        failure: OSError = OSError("the name does not resolve to any address")
        async with asyncio.timeout(CONNECT_SECONDS):
            for address in await self._resolve_addresses(host):
                try:
                    reader, writer = await asyncio.open_connection(str(address), host.port)
                except OSError as error:
                    failure = error
                else:
                    _disable_buffer(writer)
                    return reader, writer
        raise failure

    async def _resolve_addresses(self, host: Host) -> list[IpAddress]:
        if host.is_address:
            return [ipaddress.ip_address(host.name)]
        found = await self._lookup(host.name, host.port)
        allowed = [address for address in found if is_allowed(address, host.port, self._hosts)]
        if found and not allowed:
            raise _PrivateAddress(
                f"the name resolves to {found[0]}, which is a private or local address; allow that address "
                "explicitly as well"
            )
        return allowed


def _guess_scheme(host: Host) -> str:
    return "http" if host.port == 80 else "https"


def _disable_buffer(writer: asyncio.StreamWriter) -> None:
    """Make ``drain`` wait until the kernel has all data, because asyncio's buffer is discarded on abort."""
    writer.transport.set_write_buffer_limits(high=0)


async def copy_stream(reader: ByteReader, writer: ByteWriter) -> None:
    while data := await reader.read(CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
    if writer.can_write_eof():
        writer.write_eof()
