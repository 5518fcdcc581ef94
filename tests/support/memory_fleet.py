"""A server and workers in one event loop, with real links, rows and working copies. Only the agents are doubles."""

import asyncio
import contextlib
import functools
import shutil
import socket
import time
from types import SimpleNamespace
from unittest import mock

import apsw
import msgspec

from blixard.config.settings import Settings
from blixard.core.storage.recovery.restart import pin_sandboxes
from blixard.domain.identifiers.ids import new_id
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.rules.limits import MIB
from blixard.domain.worker import Registration, WorkerOffer
from blixard.protocol import boxes
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.fleet.holder import Holder
from blixard.sandboxes.fleet.link import Link, Tasks
from blixard.sandboxes.fleet.router import SandboxRouter
from blixard.sandboxes.fleet.store import RemoteStore
from blixard.sandboxes.fleet.worker import SandboxWorker
from blixard.sandboxes.images import SandboxImages
from blixard.testing import infrastructure
from blixard.testing.clock import FakeClock
from tests.support.keeper import Possessed, reply_without_tmp
from tests.waiting import until

KEEP = 3600.0
NAMESPACE = "default"


class IdleAgents:
    """A backend whose sandboxes have no processes."""

    def __init__(self, talk=None):
        self._talk = talk or (lambda command: reply_without_tmp(command, 0))
        self._agents = {}

    def execute(self, execution, observer):
        self._agents[execution.ref] = Possessed(self._talk)
        return self._agents[execution.ref].execute(execution, observer)

    def interrupt(self, ref, reason):
        self._agents[ref].interrupt(ref, reason)


class SettlingHolder(Holder):
    """Reconciles one call at a time. A test's call would otherwise skip a sandbox that the worker's own call holds."""

    @functools.cached_property
    def _reconciling(self):
        return asyncio.Lock()

    async def reconcile(self):
        async with self._reconciling:
            await super().reconcile()


class Worker:
    def __init__(self, fleet, name, namespace=NAMESPACE, talk=None):
        self.namespace = namespace
        self.talk = talk
        self.fleet = fleet
        self.name = name
        self.directory = fleet.directory / name
        self.host = None
        self.session = None
        self.unsynced = set()
        (self.directory / "scratch").mkdir(parents=True)

    async def connect(self):
        """Start the worker if it was killed, and give it a session."""
        if self.session is not None:
            return
        if self.host is None:
            store = RemoteStore()
            arguments = (
                WorkingCopies(self.directory),
                IdleAgents(self.talk),
                self.directory / "scratch",
                10 * MIB,
                store,
            )
            self.host = SettlingHolder(*arguments, images=SandboxImages(None, store))
            self.host.tasks = Tasks()
        plane = self.fleet.plane
        created = await plane.tokens.create(self.namespace, CreateTokenRequest(name=self.name, scopes=(Scope.WORKER,)))
        self.token = created.token.id
        offer = WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.STANDARD,)}, memory_mb=4096)
        reply = await plane.workers.register(
            self.namespace, Registration(name=self.name, offer=offer), token=self.token
        )
        self.session = reply.session
        self.fleet.sessions.append((self.session, self.token))
        unset = dict.fromkeys(("parent", "server", "token", "token_file", "ca_file", "socket", "store_id"))
        config = SimpleNamespace(namespace=self.namespace, **unset)
        companion = SandboxWorker(self.host, self.host.job_store, config, self.name.encode())
        companion._dialer = self
        self.draining = asyncio.Event()
        self.serving = asyncio.create_task(companion.serve(self.session, lambda: True, self.draining, lambda _: True))
        await asyncio.sleep(0)
        await self.settle()

    async def dial(self, _url):
        near, far = socket.socketpair()
        check = functools.partial(self.fleet.plane.workers.get_live_name, self.namespace, self.session, self.token)
        serve = self.fleet.router.accept_worker(self.namespace, self.session, check)
        self.fleet.router.fleet.links.tasks.start(serve(*await asyncio.open_unix_connection(sock=far)))
        return Link(*await asyncio.open_unix_connection(sock=near), has_dialed=True)

    async def settle(self):
        """Reconcile, and wait for the uploads."""
        if self.session is not None:
            await self.host.reconcile()
            await self.host.upload_all()
            await asyncio.gather(*self.host.tasks._tasks)

    async def disconnect(self):
        if self.session is not None:
            self.serving.cancel()
            await asyncio.wait([self.serving])
            await self.fleet.plane.workers.close(self.namespace, self.session, token=self.token)
            self.session = None

    async def kill(self):
        if self.host is not None:
            self.host.records.save = lambda _: None
            await self.disconnect()
            await self.host.tasks.cancel()
            self.host = None

    async def lose_power(self):
        await self.kill()
        for path in self.directory.glob("*/work/*"):
            if path.stat().st_ino in self.unsynced:
                path.write_bytes(b"")

    def back_up(self):
        shutil.rmtree(self.directory.with_suffix(".backup"), ignore_errors=True)
        shutil.copytree(self.directory, self.directory.with_suffix(".backup"), symlinks=True)

    async def restore(self):
        await self.kill()
        shutil.rmtree(self.directory)
        shutil.copytree(self.directory.with_suffix(".backup"), self.directory, symlinks=True)
        self.unsynced.clear()


class MemoryFleet:
    def __init__(self, directory):
        self.directory = directory
        self.clock = FakeClock(now=time.time_ns() // 1000)
        self.plane = infrastructure.TestInfrastructureFactory(directory, clock=self.clock).create_control_plane()
        self.workers = {name: Worker(self, name) for name in ("one", "two")}
        self.sessions = []
        settings = {"storage": {"data_dir": directory / "server"}, "sandbox": {"local": False}}
        self.router = SandboxRouter(self.plane, Settings.model_validate(settings))
        self.rows = self.router.fleet.rows

    async def call(self, route, box=None, body=None, **query):
        self.clock.advance(0.001)
        parameters = {"sandbox": box} if box else {}
        query = msgspec.convert(query, route.query)
        return await self.router.call(route, NAMESPACE, parameters, body, query, is_served=True, may_wake=True)

    async def create(self, **options):
        request = boxes.CreateSandboxRequest(id=new_id("box"), keep=KEEP, **options)
        return (await self.call(boxes.CREATE_SANDBOX, body=request)).id

    async def fork(self, box):
        return (await self.call(boxes.FORK_SANDBOX, box, boxes.ForkSandboxRequest(id=new_id("box")))).id

    async def pause(self, box):
        await self.call(boxes.PAUSE_SANDBOX, box)

    async def resume(self, box, **query):
        """Return the working directory of the running sandbox."""
        view = await self.call(boxes.RESUME_SANDBOX, box, **query)
        return self.directory / view.worker / box / "work"

    async def write(self, box, name):
        path = await self.resume(box) / name
        path.write_text(name)
        (await self.holder(box)).unsynced.add(path.stat().st_ino)

    async def holder(self, box):
        return self.workers[(await self.rows.get(box)).worker]

    def back_up(self):
        def serialize():
            with contextlib.suppress(apsw.ThreadingViolationError):  # A background task's statement is running.
                return self.plane.database._connections[0].serialize("main")

        self._backup = until(serialize, "the connection is free")

    async def restore(self, *, pins=False):
        """Restore the store, which leaves all workers disconnected."""
        for worker in self.workers.values():
            await worker.disconnect()
        self.plane.database._connections[0].deserialize("main", self._backup)
        if pins:
            pin_sandboxes(self.plane.database._connections[0])
        for session, token in self.sessions:
            await self.plane.workers.close(NAMESPACE, session, token=token)

    def sync(self, path):
        name = path.relative_to(self.directory).parts[0]
        self.workers[name].unsynced.clear()

    def sync_path(self, path):
        for worker in self.workers.values():
            worker.unsynced.discard(path.stat().st_ino)


def list_intact(work):
    """Return the names of the files that still have the content that ``MemoryFleet.write`` gave them."""
    return {path.name for path in work.glob("*") if path.read_text() == path.name}


@contextlib.asynccontextmanager
async def open_fleet(directory):
    fleet = MemoryFleet(directory)
    async with contextlib.AsyncExitStack() as stack:
        for name, value in (
            ("syncing.sync_file_system", fleet.sync),
            ("syncing.sync_path", fleet.sync_path),
            ("fleet.service.MARGIN_SECONDS", 0),
            ("fleet.worker.RECONCILE_SECONDS", KEEP),
        ):
            stack.enter_context(mock.patch(f"blixard.sandboxes.{name}", value))
        await fleet.plane.open()
        stack.push_async_callback(fleet.plane.close)
        stack.push_async_callback(fleet.router.close)
        for worker in fleet.workers.values():
            stack.push_async_callback(worker.kill)
            await worker.connect()
        yield fleet
