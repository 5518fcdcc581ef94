"""The part of a worker that runs persistent sandboxes: it keeps a link open for as long as the session lasts."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from blixard.core.services.clock import SystemClock
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.requirements import Isolation
from blixard.errors import BlixardError, ConfigError, Conflict, NotFound
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.processes.program_config import WorkerProgramConfig
from blixard.protocol import routes
from blixard.protocol.route import STORE_HEADER
from blixard.protocol.transport.connections import make_ssl_context
from blixard.protocol.transport.failover import split_urls
from blixard.sandboxes.assembly import HostFactory, open_host
from blixard.sandboxes.copies import WorkingCopies, describe_compatibility
from blixard.sandboxes.fleet.dialing import Dialer
from blixard.sandboxes.fleet.holder import RECONCILE_SECONDS, Holder
from blixard.sandboxes.fleet.link import Link, Tasks, race
from blixard.sandboxes.fleet.placement import SandboxOffer
from blixard.sandboxes.fleet.store import RemoteStore
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from blixard.sandboxes.host_calls import LOCK
from blixard.system.filesystem import translate_os_errors, write_private
from blixard.system.locks import FileLock

DIRECTORY, SECRET = "worker-boxes", "holder.key"
LOST_CONTACT = "the sandbox's worker lost contact with the server"
LOCK_SECONDS = 5.0
"""How long to wait for the processes of a killed worker to release the directory."""
HYPERVISOR_CHECK_SECONDS = 60.0
"""Interval between checks for an upgraded hypervisor, or for a change in whether KVM works."""
logger = logging.getLogger(__name__)


class SandboxWorker:
    """A ``SessionCompanion``. Its sandboxes run only while the session holds its lease or has offline grace."""

    def __init__(self, host: Holder, store: RemoteStore, config: WorkerProgramConfig, secret: bytes) -> None:
        self._host = host
        self._store = store
        self._secret = secret
        self._is_on_server = bool(config.parent)
        self._urls = split_urls(config.server or "http://blixard")
        headers = {"Authorization": f"Bearer {config.token}"} if config.token else {}
        if config.namespace != DEFAULT_NAMESPACE:
            headers[routes.NAMESPACE_HEADER] = config.namespace
        if config.store_id:
            headers[STORE_HEADER] = config.store_id
        self._dialer = Dialer(
            headers=headers,
            token_file=Path(config.token_file) if config.token_file and not config.token else None,
            tls=make_ssl_context(Path(config.ca_file)) if config.ca_file else None,
            socket=Path(config.socket) if config.socket else None,
            use_proxies=True,
        )

    def has_work(self) -> bool:
        return self._host.has_runs()

    def go_offline(self) -> None:
        self._host.go_offline(LOST_CONTACT)

    async def serve(
        self,
        session: str,
        is_leased: Callable[[], bool],
        draining: asyncio.Event,
        reserve_memory: Callable[[int], bool],
    ) -> None:
        host, session_tasks = self._host, Tasks()
        host.is_leased, host.reserve_memory, host.is_draining = is_leased, reserve_memory, False
        self._store.set_link(None)
        session_tasks.start(self._keep_linked(session))
        try:
            await draining.wait()
            await host.hand_over("the sandbox's worker stopped")
        finally:
            host.report_unsaved()
            await session_tasks.cancel()
            self._store.set_link(None, is_dialing=False)
            await host.pause_all(LOST_CONTACT)

    async def _keep_linked(self, session: str) -> None:
        backoff, logged = Backoff(SystemClock()), dict[str, str]()
        for url in itertools.cycle(self._urls):
            try:
                link = await self._dialer.dial(url + routes.WORKER_LINK.url(session=session))
                await race(link.run(self._host.serve, self._host.tasks), self._use(link))
                backoff, logged = Backoff(SystemClock()), {}
            except (BlixardError, OSError) as error:
                reason = "the server's release does not support them" if type(error) is NotFound else str(error)
                if logged.get(url) != reason:
                    logger.warning("cannot accept sandboxes; retrying indefinitely: %s", reason)
                logged[url] = reason
            await backoff.pause()

    async def _use(self, link: Link) -> None:
        """Register, and reconcile until that fails. The worker thus also leaves a node that has lost its quorum."""
        offer = await self._register(link)
        self._store.set_link(link)
        logger.info("accepting up to %d sandboxes", offer.capacity)
        while True:
            await self._host.reconcile()
            await asyncio.sleep(RECONCILE_SECONDS)
            if self._create_offer() != offer:
                offer = await self._register(link)

    async def _register(self, link: Link) -> SandboxOffer:
        offer = self._create_offer()
        with contextlib.closing(link.open()) as stream:
            await stream.send((WorkerCalls.register.__name__, (self._secret, offer)))
            self._host.store_id = msgspec.msgpack.decode(await stream.receive_reply())
        return offer

    def _create_offer(self) -> SandboxOffer:
        host = self._host
        own, *others = host.resumable or ("",)
        return SandboxOffer(host.capacity, host.isolations, own, self._is_on_server, tuple(others))


@contextlib.asynccontextmanager
async def open_sandbox_worker(factory: HostFactory, config: WorkerProgramConfig) -> AsyncIterator[SandboxWorker]:
    data_dir = factory.settings.storage.data_dir
    directory, store = data_dir / DIRECTORY, RemoteStore()
    async with contextlib.AsyncExitStack() as stack:
        with translate_os_errors(directory, "the sandboxes"):
            lock = await _lock(directory)
            stack.callback(lock.release)
            if not (directory / SECRET).exists():
                write_private(directory / SECRET, os.urandom(32))
            secret, copies = (directory / SECRET).read_bytes(), WorkingCopies(directory)
            host = await stack.enter_async_context(open_host(factory, Holder, copies, lock, store))
        host.capacity, host.tasks = config.sandboxes, Tasks()
        host.has_offline_grace = factory.settings.worker.offline_grace > 0
        host.resumable = await _list_resumable(factory)
        stack.push_async_callback(host.tasks.cancel)
        if host.resumable:
            host.isolations += (Isolation.MAXIMUM,)
            host.tasks.start(_watch_hypervisor(host, factory))
        host.requires_vms = Isolation(factory.settings.sandbox.minimum_isolation) is Isolation.MAXIMUM
        if host.requires_vms:
            host.isolations = tuple(level for level in host.isolations if level is Isolation.MAXIMUM)
        host.tasks.start(host.watch())
        yield SandboxWorker(host, store, config, secret)


async def _list_resumable(factory: HostFactory) -> tuple[str, ...]:
    return tuple(map(describe_compatibility, await asyncio.to_thread(factory.list_compatible_vm_hosts)))


async def _watch_hypervisor(host: Holder, factory: HostFactory) -> None:
    while True:
        await asyncio.sleep(HYPERVISOR_CHECK_SECONDS)
        host.resumable = await _list_resumable(factory)


async def _lock(directory: Path) -> FileLock:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + LOCK_SECONDS
    while loop.time() < deadline:
        with contextlib.suppress(Conflict):
            return await asyncio.to_thread(FileLock.acquire, directory / LOCK, str(os.getpid()))
    raise ConfigError(f"another worker keeps its sandboxes in {directory}", hint="give each worker its own --data-dir")
