"""A node's links: those that workers have opened to it, and its own to the nodes that have other workers' links."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable
from pathlib import Path

from blixard.core.cluster.identity import load_identity
from blixard.errors import BlixardError, ServerUnreachable, SessionExpired, Unavailable
from blixard.protocol.transport.connections import make_ssl_context
from blixard.sandboxes.fleet.dialing import Dialer
from blixard.sandboxes.fleet.link import HEARTBEAT_SECONDS, Link, Tasks, race
from blixard.sandboxes.fleet.placement import FleetWorker
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.core.services.sandboxes import LinkHandler


class NodeLinks:
    def __init__(self, plane: ControlPlane, data_dir: Path) -> None:
        self.tasks = Tasks()
        self._plane = plane
        self._direct: dict[str, Link] = {}
        self._forwarded: dict[str, Link] = {}
        """Both are keyed by the worker's session."""
        self._url, self._dialer = "", None
        if (identity := load_identity(data_dir)) is not None and plane.replication is not None:
            tls = None if identity.tls is None else make_ssl_context(data_dir / identity.tls.authority)
            self._url = identity.url
            self._dialer = Dialer(headers={"Authorization": f"Bearer {plane.replication.token}"}, tls=tls)

    def find(self, session: str) -> Link | None:
        link = self._direct.get(session) or self._forwarded.get(session)
        return None if link is None or link.closed.is_set() else link

    async def is_revoked(self, session: str) -> bool:
        """Return whether a worker's token is no longer valid. Its session outlives the token by up to a lease."""
        return await self._plane.sandbox_rows.is_revoked(session, self._plane.system_clock.now())

    async def reach(self, worker: FleetWorker) -> Link | None:
        """Return a link to the worker, or None if there is none at the moment."""
        if self.find(worker.session) is None and self._dialer is not None and worker.node != self._url:
            with contextlib.suppress(BlixardError):
                link = await self._dialer.dial(f"{worker.node}/peer/v1/links/{worker.session}")
                if self._forwarded.setdefault(worker.session, link) is link:
                    running = self.tasks.start(link.run(None, self.tasks))
                    running.add_done_callback(lambda _: self._forwarded.pop(worker.session))
                else:
                    link.close()
        return self.find(worker.session)

    def accept_worker(self, namespace: str, session: str, check_session: Callable[[], Awaitable[str]]) -> LinkHandler:
        calls = WorkerCalls(self._plane, namespace, session, self._url)

        async def check_worker() -> str:
            if await self.is_revoked(session):
                raise SessionExpired("the worker's token is no longer valid", hint="start it with a new token")
            return await check_session()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if (previous := self.find(session)) is not None:
                previous.close()
            link = self._direct[session] = Link(reader, writer, has_dialed=False)
            try:
                await race(link.run(functools.partial(calls.serve, check_worker), self.tasks), watch_session())
            finally:
                if self._direct.get(session) is link:
                    del self._direct[session]

        async def watch_session() -> None:
            """Return when the session ends, which may happen on another node. The HTTP server watches the token."""
            with contextlib.suppress(BlixardError):
                while True:
                    with contextlib.suppress(Unavailable):
                        await check_session()
                    await asyncio.sleep(HEARTBEAT_SECONDS)

        return serve

    def accept_peer(self, session: str) -> LinkHandler:
        if (worker := self._direct.get(session)) is None:
            raise ServerUnreachable("the worker has no link to this node")

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await race(Link(reader, writer, has_dialed=False).run(worker, self.tasks), worker.closed.wait())

        return serve
