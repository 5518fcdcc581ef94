"""Relay the network connections of a job in a VM to a ``HostForwarder``, which validates their destinations."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

from blixard.domain.lease import GrantedKey
from blixard.domain.network.host import Host, parse_host
from blixard.errors import MachineLost
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.sandbox.host_forwarder import HostForwarder, build_listeners, render_hosts_file
from blixard.execution.guest.protocol import DataStream
from blixard.execution.vm.agent_link import AcceptOrder, AgentLink, ListenOrder


def start_relay(
    link: AgentLink, execution: Execution, warn: Callable[[str], None], settings: BackendSettings
) -> Relay | None:
    """Return a relay to the execution's allowed hosts, or None if it has none."""
    hosts = [parse_host(entry) for entry in execution.spec.grants.hosts]
    return Relay(link, hosts, warn, execution.keys, uses_proxy=settings.uses_proxy) if hosts else None


class Relay:
    """Relays connections from construction until ``close``. Raises ``MachineLost``.

    Create it before the job starts, so that the guest is already listening.
    """

    def __init__(
        self,
        link: AgentLink,
        hosts: Sequence[Host],
        warn: Callable[[str], None],
        keys: Mapping[str, GrantedKey] = MappingProxyType({}),
        *,
        uses_proxy: bool = False,
    ) -> None:
        self._link = link
        self._hosts = hosts
        self._warn = warn
        addresses = tuple((entry.address, entry.port) for entry in build_listeners(hosts))
        self._listening = link.open(ListenOrder(places=addresses, names=render_hosts_file(hosts)), self)
        # Create last, or a later error would leak its task.
        self._forwarder = HostForwarder(hosts, (), warn, keys=keys, uses_proxy=uses_proxy)
        self._accepting = asyncio.get_running_loop().create_task(self._accept(), name="connections of a machine")

    def started(self) -> None:
        """Do nothing, because connections are accepted regardless."""

    def data(self, stream: int, data: bytes) -> bool:
        """Ignore data, which this channel does not carry."""
        del stream, data
        return True

    async def close(self) -> None:
        """Close all connections and stop listening."""
        self._accepting.cancel()
        await asyncio.gather(self._accepting, self._forwarder.close(), return_exceptions=True)
        if not self._listening.exited.done():
            self._listening.kill()

    async def _accept(self) -> None:
        """Accept connections until the VM is lost, which the job's own channel reports."""
        with contextlib.suppress(MachineLost):
            while not self._listening.exited.done():
                connection = GuestConnection(self._link)
                try:
                    entry = await connection.read(1)
                except asyncio.CancelledError:
                    connection.abort()
                    raise
                if entry and entry[0] < len(self._hosts):
                    self._forwarder.forward(self._hosts[entry[0]], connection, connection)
            error = self._listening.exited.result().error
            if error is not None:
                self._warn(f"the allowed hosts cannot be reached: {error.message}")


class GuestConnection:
    """A connection from a guest, with the stream methods that ``HostForwarder`` needs. See ``AcceptOrder``."""

    def __init__(self, link: AgentLink, path: str = "") -> None:
        self._chunks: asyncio.Queue[bytes] = asyncio.Queue()
        self._unsent = b""
        self._open_sides = 2
        """Number of sides that may still send."""
        self._channel = link.open(AcceptOrder(path=path), self)
        self._channel.exited.add_done_callback(lambda _: self._chunks.put_nowait(b""))

    def started(self) -> None:
        """Do nothing, because the first byte also signals the start."""

    def data(self, stream: int, data: bytes) -> bool:
        """Buffer data until it is read. The guest's flow control window bounds the buffer."""
        del stream
        self._chunks.put_nowait(data)
        return not data

    async def read(self, size: int = -1, /) -> bytes:
        """Return the next chunk, ignoring ``size``, or ``b""`` at EOF."""
        del size
        chunk = await self._chunks.get()
        if chunk:
            self._channel.acknowledge(len(chunk))
        else:
            self._open_sides -= 1
            self._chunks.put_nowait(chunk)
        return chunk

    def write(self, data: bytes, /) -> None:
        self._unsent += data

    async def drain(self) -> None:
        """Wait until the buffered data has been sent, at the job's reading pace. Raises ``ConnectionError``."""
        data, self._unsent = self._unsent, b""
        try:
            await self._channel.send(DataStream.STDIN, data)
        except MachineLost as lost:
            raise ConnectionResetError(lost.message) from lost

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._channel.end(DataStream.STDIN)
        self._open_sides -= 1

    @property
    def transport(self) -> GuestConnection:
        return self

    def abort(self) -> None:
        """Close the connection. If both sides have sent EOF, let the guest close it once the job has read the rest."""
        if self._open_sides > 0 and not self._channel.exited.done():
            self._channel.kill()
