"""The embedded client, which uses the server that owns a data directory, or else opens the database directly."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TypeVar

from blixard.client.async_client import AsyncClient
from blixard.client.links.link import ClientMode, EventCursor, Link, Request
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.rules.batch import parent_batch_id
from blixard.domain.rules.namespaces import ALL_NAMESPACES
from blixard.errors import InternalError, OutcomeUnknown, ServerUnreachable, StoreUnavailable
from blixard.protocol.events import EventFilter, StreamEvent
from blixard.system.locks import is_free
lazy from blixard.client.links.http_link import HttpLink, ServerAddress
lazy from blixard.client.links.outage import GIVE_UP_SECONDS
lazy from blixard.config.recorded import has_explicit_retention
lazy from blixard.config.settings import Settings
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.embedded.job_supervisor import EmbeddedJobSupervisor
lazy from blixard.embedded.local_link import LocalLink
lazy from blixard.embedded.pruning_alert import relay_pruning_alert
lazy from blixard.embedded.submitter import Submitter
lazy from blixard.execution.worker.processes.child import ChildWorker
lazy from blixard.execution.worker.processes.prefork import has_preforked
lazy from blixard.execution.worker.processes.program_config import build_program_config
lazy from blixard.infrastructure import InfrastructureFactory, ProductionInfrastructureFactory
lazy from blixard.protocol.transport.port_streams import ClientStream
lazy from blixard.system.unix_sockets import are_peers_anonymous

STOP_MARGIN_SECONDS = 5.0
RESTART_SECONDS = 20.0
"""How long to retry a server that is running but unresponsive. A server that has exited is not retried."""
WATCH_SECONDS = 2.0
"""Interval between checks for a server that has started on the data directory."""
MAX_NAMED = 5
R = TypeVar("R")
logger = logging.getLogger(__name__)


class EmbeddedClient(AsyncClient):
    """A client that needs no server. Use it with ``async with``.

    Submitting only stores jobs. Waiting starts a child worker, which exits with this process. That worker runs this
    process's jobs, and any awaited jobs that no other worker would run. If a server starts on the data directory, the
    client switches to it and hands over its jobs.

    Leaving the block through Ctrl-C or cancellation interrupts running jobs instead of waiting for them.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        namespace: str = "",
        factory: InfrastructureFactory | None = None,
        notify: Callable[[str], None] | None = None,
        mode: ClientMode = ClientMode.LONG_LIVED,
    ) -> None:
        """Create a client. An empty ``namespace`` selects the configured one.

        ``notify`` receives a message for the user when running jobs are interrupted and requeued. By default that
        message is logged, as is a warning about pending jobs that no worker will run.
        """
        self._directory = DirectoryLink(
            settings, namespace or settings.server.namespace or DEFAULT_NAMESPACE, factory, notify, mode
        )
        super().__init__(self._directory)

    @property
    def worker_pid(self) -> int | None:
        """The PID of the child worker, or None if it is not running."""
        return self._directory.worker_pid

    async def __aexit__(self, *exc: object) -> None:
        kind = exc[0] if exc else None
        self._directory.interrupt_on_close = isinstance(kind, type) and (
            not issubclass(kind, Exception) or issubclass(kind, StoreUnavailable)
        )
        await super().__aexit__(*exc)


class DirectoryLink(Link):
    """A ``Link`` to a data directory: over HTTP if a server owns it, otherwise directly to the store.

    If the server exits, the link falls back to the store.
    """

    def __init__(
        self,
        settings: Settings,
        namespace: str,
        factory: InfrastructureFactory | None,
        notify: Callable[[str], None] | None,
        mode: ClientMode,
    ) -> None:
        self.interrupt_on_close = False
        """Whether ``close`` interrupts running jobs instead of waiting for them."""
        self._settings = settings
        self._data_dir = settings.storage.data_dir
        self._injected_factory = factory
        self._notify = notify or logger.warning
        self._reports_pending = notify is None
        self._mode = mode
        self._child: ChildWorker | None = None
        self._namespace = namespace
        self._opened = AsyncExitStack()
        self._link: Link | None = None
        self._store: Link | None = None
        self._server: Link | None = None
        self._opening = asyncio.Lock()
        self._watching: asyncio.Task[None] | None = None

    @property
    def worker_pid(self) -> int | None:
        return None if self._child is None else self._child.pid

    @property
    def max_poll_timeout(self) -> float:
        return self._current.max_poll_timeout

    async def open(self) -> None:
        """Open the link. Raises ``StoreUnavailable`` if the directory is unusable."""
        if self._link is not None:
            return
        try:
            self._link = await self._select_link()
        except BaseException:
            await self._opened.aclose()
            raise

    async def close(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.gather(self._watching, return_exceptions=True)
        self._link = self._store = self._server = self._watching = None
        await self._opened.aclose()

    async def send(self, request: Request[R]) -> R:
        return await self._call_with_failover(lambda link: link.send(request), repeat=request.repeat)

    async def put_blob(self, content: bytes | Path) -> str:
        return await self._call_with_failover(lambda link: link.put_blob(content))

    async def put_blobs(self, blobs: Mapping[str, bytes]) -> None:
        await self._call_with_failover(lambda link: link.put_blobs(blobs))

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        link = self._current
        offset = 0
        checksum = 0
        try:
            async for chunk in link.read_blob(digest):
                yield chunk
                offset += len(chunk)
                checksum = zlib.crc32(chunk, checksum)
        except ServerUnreachable:
            if not await self._fail_over(link):
                raise
            # The first link stopped before it could verify its part, so compare that with the verified stream.
            expected = 0
            async for chunk in self._current.read_blob(digest):
                expected = zlib.crc32(chunk[:offset], expected)
                yield chunk[offset:]
                offset = max(offset - len(chunk), 0)
            if offset or checksum != expected:
                raise StoreUnavailable(
                    f"blob {digest} failed checksum verification", hint="download it again, and check the disk"
                ) from None

    async def connect_port(self, client: ClientStream, sandbox: str, port: int) -> None:
        await self._call_with_failover(lambda link: link.connect_port(client, sandbox, port), repeat=False)

    async def events(self, cursor: EventCursor, where: EventFilter, *, follow: bool) -> AsyncIterator[StreamEvent]:
        while True:
            link = self._current
            try:
                async for event in link.events(cursor, where, follow=follow):
                    yield event
            except ServerUnreachable:
                if not await self._fail_over(link):
                    raise
            else:
                return

    @property
    def _current(self) -> Link:
        if self._link is None:
            raise InternalError("the client must be used inside `async with`")
        return self._link

    async def _call_with_failover(self, call: Callable[[Link], Awaitable[R]], *, repeat: bool = True) -> R:
        """Make a call, falling back to the store if the directory's server has exited.

        ``repeat`` means that the call may be retried even if the server received it.
        """
        link = self._current
        try:
            return await call(link)
        except (ServerUnreachable, OutcomeUnknown) as error:
            if not await self._fail_over(link) or not (repeat or isinstance(error, ServerUnreachable)):
                raise
        return await call(self._current)

    async def _select_link(self) -> Link:
        if is_served(self._data_dir):
            self._server = self._server or await self._connect_to_server()
            return self._server
        self._store = self._store or await self._open_store()
        return self._store

    async def _fail_over(self, lost: Link) -> bool:
        """Try to replace a lost link, and return whether another one is now in use."""
        async with self._opening:
            if self._link is lost and not (is_served(self._data_dir) or self._is_node):
                self._link = await self._select_link()
            return self._link is not lost

    async def _watch_for_server(self, submitter: Submitter) -> None:
        """Switch to a server as soon as one owns the directory, and hand this process's jobs over to it."""
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            async with self._opening:
                if is_served(self._data_dir):
                    self._link = await self._select_link()
                    submitter.release()  # Release on every iteration, since a waiting call reacquires the lock.

    @property
    def _is_node(self) -> bool:
        """Whether the directory belongs to a cluster node, whose store only its server can open."""
        return (self._data_dir / "cluster.json").exists()

    def _get_factory(self) -> InfrastructureFactory:
        has_worker = has_preforked()  # preforked for this process's only job
        return self._injected_factory or ProductionInfrastructureFactory(
            self._settings,
            is_client=True,
            is_brief=has_worker or self._mode is ClientMode.BLOCKING,
            # The child worker opens the store too, so no process may lock it exclusively.
            reads_full_disk=self._mode is not ClientMode.LONG_LIVED and not has_worker,
        )

    async def _connect_to_server(self) -> Link:
        address = ServerAddress(
            socket=self._data_dir / "server.sock",
            token=self._settings.server.token if are_peers_anonymous() else "",
            namespace="" if self._namespace == DEFAULT_NAMESPACE else self._namespace,
            store_id=self._settings.storage.id,
            retry_window=GIVE_UP_SECONDS if self._is_node else RESTART_SECONDS,
            timeout=self._settings.server.timeout,
            has_exited=lambda: not self._is_node and is_free(self._data_dir / "owner.lock"),
            mode=self._mode,
        )
        link = HttpLink(address)
        self._opened.push_async_callback(link.close)
        await link.open()
        return link

    async def _open_store(self) -> Link:
        factory = self._get_factory()
        plane = factory.create_control_plane()
        self._opened.push_async_callback(plane.close)
        await plane.open()
        if self._namespace == ALL_NAMESPACES:  # It cannot submit jobs, so it needs no worker.
            return LocalLink(plane, self._namespace)
        if self._namespace != DEFAULT_NAMESPACE:
            await plane.namespaces.check_open(self._namespace)
        submitter = Submitter(self._data_dir / "submitters")
        self._opened.callback(submitter.release)
        if self._mode is ClientMode.BLOCKING:
            return LocalLink(
                plane, self._namespace, submitter=submitter.acquire, missing_for_vms=factory.missing_for_vms
            )
        return await self._open_worker(factory, plane, submitter)

    async def _open_worker(self, factory: InfrastructureFactory, plane: ControlPlane, submitter: Submitter) -> Link:
        """Return a link to the store that runs jobs in a child worker while the client waits for them."""
        config = build_program_config(self._settings, submitter=submitter.id, namespace=self._namespace)
        grace = self._settings.server.shutdown_grace
        self._child = child = ChildWorker(config, stop_seconds=grace + STOP_MARGIN_SECONDS)
        supervisor = EmbeddedJobSupervisor(plane, self._namespace, submitter, child, self._settings.storage)
        self._opened.push_async_callback(self._stop, child, plane, submitter, supervisor)
        if has_explicit_retention(self._settings):  # No other period can be shorter than the store's.
            await self._opened.enter_async_context(relay_pruning_alert(plane, child))
        if has_preforked():  # Let the worker start up while the job is being submitted.
            supervisor.check_blobs()
            submitter.acquire()
            child.start()
        self._watching = asyncio.create_task(self._watch_for_server(submitter), name="watch for a server")
        return LocalLink(
            plane,
            self._namespace,
            submitter=submitter.acquire,
            supervisor=supervisor,
            missing_for_vms=factory.missing_for_vms,
        )

    async def _stop(
        self, child: ChildWorker, plane: ControlPlane, submitter: Submitter, supervisor: EmbeddedJobSupervisor
    ) -> None:
        """Stop the worker, and report the jobs that were interrupted or are still pending."""
        taken: list[str] = []
        with suppress(StoreUnavailable):
            taken = [] if child.pid is None else await plane.adoption.list_claimed(submitter.id)
        await child.stop(at_once=self.interrupt_on_close)
        with suppress(StoreUnavailable):
            if taken:
                supervisor.check_store()
            if requeued := _collapse_batches(
                await plane.adoption.list_running(self._namespace, taken) if taken else ()
            ):
                self._notify(_describe_requeued(requeued))
            elif self._reports_pending and submitter.is_alive and not is_served(self._data_dir):
                supervisor.check_store()
                if due := _collapse_batches(await plane.adoption.list_due(submitter.id)):
                    self._notify(_describe_pending(due))


def _collapse_batches(ids: Sequence[str]) -> list[str]:
    """Return the job ids, collapsing the jobs of each batch into the batch id."""
    return list(dict.fromkeys(parent_batch_id(job_id) or job_id for job_id in ids))


def _describe_requeued(names: Sequence[str]) -> str:
    shown = " ".join(names[:MAX_NAMED])
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return f"interrupted and requeued: {shown}{more}; run `blixard wait {shown}` to resume"


def _describe_pending(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    shown = " ".join(names[:MAX_NAMED])
    return (
        f"pending: {shown}{more}; no server is running: "
        f"`blixard serve` or `blixard wait {shown}` will run the remaining jobs"
    )


def is_served(data_dir: Path) -> bool:
    """Return whether a running server owns the directory and has a socket in it."""
    return (data_dir / "server.sock").exists() and not is_free(data_dir / "owner.lock")
