"""Forwards sandbox calls to the data directory's host process, which is started on demand."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from blixard.domain.requirements import Isolation
from blixard.errors import Forbidden, NotFound
from blixard.locks import is_free
from blixard.protocol.boxes import (
    DELETE_SANDBOX,
    EXTEND_SANDBOX,
    PAUSE_SANDBOX,
    PROGRAMS,
    SANDBOX,
    SANDBOXES,
    CreateSandboxRequest,
    SandboxesQuery,
    SandboxView,
)
from blixard.protocol.route import NoQuery, Route

# The host's client is imported lazily, because most programs use no sandboxes.
if TYPE_CHECKING:
    import socket

    from blixard.protocol.ports import PortLink
    from blixard.sandboxes.host_calls import HostCallPool
    from blixard.sandboxes.host_connection import HostConnection

R = TypeVar("R")
MANAGEMENT_ROUTES = frozenset(
    route.name for route in (SANDBOX, PROGRAMS, PAUSE_SANDBOX, EXTEND_SANDBOX, DELETE_SANDBOX)
)
"""The routes of a sandbox that run nothing in it."""


class HostSandboxService:
    """Serves the sandboxes of the data directory's own host.

    ``settings`` returns the configuration as JSON, and is called if a host has to be started. ``minimum`` is the
    server's minimum isolation.
    """

    def __init__(
        self,
        directory: Path,
        settings: Callable[[], bytes],
        minimum: Isolation,
        shared: HostSandboxService | None = None,
    ) -> None:
        """If ``shared`` is given, use that service's host connection. See ``for_blocking_thread``."""
        self._directory = directory
        self._settings = settings
        self._minimum = minimum
        self._shared = shared
        self._connection: HostConnection | None = None
        self._calls: HostCallPool | None = None
        self._open_lock = threading.Lock()
        self._listeners: list[asyncio.Server] = []

    def for_blocking_thread(self) -> HostSandboxService:
        """Return a faster service for a thread that blocks on each call. Close it before closing this one."""
        return HostSandboxService(self._directory, self._settings, self._minimum, self)

    async def call(
        self,
        route: Route[Any, R],  # The body is type-checked at the call site.
        namespace: str,
        parameters: Mapping[str, str],
        body: object,
        query: object,
        *,
        is_served: bool,
        may_wake: bool,
    ) -> R:
        """Call a route on the host and return its reply.

        ``is_served`` means that the call came through a server, so temporary sandboxes are not tied to this process.
        ``may_wake`` allows the call to resume a paused sandbox.
        """
        directory = self._directory
        if isinstance(body, CreateSandboxRequest):
            from blixard.sandboxes.request import check_request

            check_request(body, self._minimum)
        if self._minimum is Isolation.MAXIMUM and "sandbox" in parameters and route.name not in MANAGEMENT_ROUTES:
            view = await self.call(SANDBOX, namespace, parameters, None, NoQuery(), is_served=is_served, may_wake=False)
            if view.isolation is not Isolation.MAXIMUM:
                raise Forbidden(
                    "the sandbox has standard isolation, but this server now requires maximum",
                    hint="to use the sandbox or copy its files, lower sandbox.minimum_isolation",
                )
        if route.name in (SANDBOX.name, SANDBOXES.name, PROGRAMS.name) and is_free(directory / "host.lock"):
            return self._read_records(route, namespace, parameters, query)
        from blixard.sandboxes.host_calls import HostCall, HostCallPool
        from blixard.sandboxes.messages import encode

        connection = self.connection(directory)
        if self._calls is None:
            self._calls = HostCallPool(directory, blocks=self._shared is not None)
        if not connection.is_open:
            if self._shared is None:
                await asyncio.to_thread(connection.open, is_server=is_served)
            else:
                connection.open(is_server=is_served)
        owner = "" if is_served else connection.id
        call = HostCall(route.name, namespace, dict(parameters), encode(body), encode(query), owner, may_wake)
        return msgspec.msgpack.decode(await self._calls.call(call), type=route.reply)

    @contextlib.asynccontextmanager
    async def connect_port(
        self, namespace: str | None, sandbox: str, port: int, *, is_served: bool = True, tag: str = ""
    ) -> AsyncIterator[socket.socket]:
        """Yield a connection to a port of a running sandbox. Raise ``NotFound`` if nothing is listening.

        If ``namespace`` is None, the sandbox may be in any namespace but must have the tag ``tag``.
        """
        directory = self._directory
        if is_free(directory / "host.lock"):  # no host, so no sandbox is running
            from blixard.sandboxes.records import SandboxRecords, not_listening_error

            known = await asyncio.to_thread(SandboxRecords(directory, is_owner=False).list_all, namespace)
            if not any(record.asked.auto_resume and sandbox in (record.id, record.asked.name) for record in known):
                raise not_listening_error()
        from blixard.sandboxes.host_calls import PortCall, request_port

        connection = self.connection(directory)
        if not connection.is_open:
            await asyncio.to_thread(connection.open, is_server=is_served)
        owner = "" if is_served else connection.id
        async with request_port(directory, PortCall(namespace, sandbox, port, owner, tag)) as connected:
            yield connected

    async def find_by_id(self, sandbox_id: str) -> tuple[str, SandboxView] | None:
        from blixard.sandboxes.records import SandboxRecords

        record = SandboxRecords(self._directory, is_owner=False).find_by_id(sandbox_id)
        return None if record is None else (record.namespace, record.view())

    async def link_port(self, namespace: str, sandbox: str, port: int, seconds: float) -> PortLink:
        """In embedded mode, forward a local port to a sandbox port for ``seconds`` or until this service closes."""
        from blixard.protocol.ports import PortLink
        from blixard.protocol.transport.port_streams import ClientStream, listen, relay

        async def serve(client: ClientStream) -> None:
            with contextlib.suppress(NotFound):  # the browser just sees a closed connection
                async with self.connect_port(namespace, sandbox, port, is_served=False) as connected:
                    await relay(client, connected)

        server, local = await listen(serve)
        self._listeners.append(server)
        asyncio.get_running_loop().call_later(seconds, server.close)
        until = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=seconds)
        return PortLink(url=f"http://127.0.0.1:{local}/", expires_at=until)

    def connection(self, directory: Path) -> HostConnection:
        """Return the host's keep-alive connection, without opening it."""
        if self._shared is not None:
            return self._shared.connection(directory)
        with self._open_lock:  # Two threads may race to create the connection.
            if self._connection is None:
                from blixard.sandboxes.host_connection import HostConnection

                self._connection = HostConnection(directory, self._settings)
            return self._connection

    async def reopen(self) -> None:
        """Reattach to a host that a killed server left running. Otherwise its sandboxes would soon pause."""
        if not is_free(self._directory / "host.lock"):
            await asyncio.to_thread(self.connection(self._directory).reopen)

    async def clean_up(self) -> dict[str, int]:
        """Start the host if sandboxes have expired or are about to, so that it deletes them and stores the events."""
        directory = self._directory
        if not directory.exists() or not is_free(directory / "host.lock"):
            return {}
        from blixard.sandboxes.records import SandboxRecords

        known = await asyncio.to_thread(SandboxRecords(directory, is_owner=False).list_all)
        due = sum(record.is_expired or record.needs_warning for record in known)
        if due:
            await asyncio.to_thread(self.connection(directory).open, is_server=True)
        return {"sandboxes_due": due}

    async def delete_all(self, namespace: str) -> None:
        """Delete a namespace's sandboxes and their records. Do nothing if there are none."""
        if not self._directory.exists():
            return
        if await self.call(SANDBOXES, namespace, {}, None, SandboxesQuery(), is_served=True, may_wake=False):
            from blixard.sandboxes.host_calls import FORGET_ALL

            await self.call(FORGET_ALL, namespace, {}, None, NoQuery(), is_served=True, may_wake=False)

    async def close(self) -> None:
        """Disconnect from the host (see ``HostConnection.close``) and close forwarded ports. Idempotent."""
        while self._listeners:
            self._listeners.pop().close()
        if self._calls is not None:
            self._calls.close()
        if self._connection is not None:
            await self._connection.close()

    def _read_records(self, route: Route[Any, R], namespace: str, parameters: Mapping[str, str], query: object) -> R:
        """Serve a read-only route from the records on disk. Without a host, no sandbox is running."""
        from blixard.sandboxes.records import SandboxRecords, filter_sandboxes

        records = SandboxRecords(self._directory, is_owner=False)
        if route.name != SANDBOXES.name:
            record = records.find(namespace, parameters["sandbox"])
            return msgspec.convert(record.view() if route.name == SANDBOX.name else [], route.reply)
        assert isinstance(query, SandboxesQuery)
        views = [record.view() for record in records.list_all(namespace)]
        return msgspec.convert(filter_sandboxes(views, query), route.reply)
