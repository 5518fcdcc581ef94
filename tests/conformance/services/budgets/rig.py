"""A control plane in memory that counts what an operation costs."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

import apsw
import msgspec

from blixard.core.operations.operation import Call
from blixard.core.operations.table import find_operation
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.jobs.pacing import QUIET_SECONDS
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.lease import FinishedAttempt
from blixard.protocol.routes import ROUTES
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, make_spec

BY_NAME = {route.name: route for route in ROUTES}
STEPS_PER_CALLBACK = 10


@dataclass
class Cost:
    steps: int = 0
    reply_bytes: int = 0
    read_bytes: int = 0
    """The most text that one statement returned."""
    commit_jobs: int = 0
    """The most jobs that one commit rewrote or deleted."""


def convert(value, kind):
    return msgspec.json.decode(msgspec.json.encode(value), type=kind)


class Rig:
    """Its jobs have ``text`` as their argument and their result."""

    def __init__(self, plane, clock, text):
        self.plane = plane
        self.clock = clock
        self.text = text
        self.namespace = NAMESPACE
        self.worker = ScriptedWorker(plane)

    async def call(self, operation, body=None, query=None, **parameters):
        route = BY_NAME[operation]
        request = convert(body, route.request)
        call = Call(self.plane, self.namespace, parameters, request, convert(query or {}, route.query))
        return await find_operation(route).serve(call)

    def request(self, jobs, **options):
        return {"spec": make_spec(**options), "jobs": [{"arguments": [[self.text], {}], **job} for job in jobs]}

    async def submit(self, jobs, **options):
        return (await self.call("submit", self.request(jobs, **options))).ids

    async def open_map(self, total, identity="a" * 64, **fields):
        return (await self.call("open_batch", {"name": "noop", "identity": identity, "total": total, **fields})).id

    async def submit_map(self, total):
        batch = await self.open_map(total)
        await self.call("submit", {**self.request([{}] * total), "batch": batch, "first_index": 0})
        return batch

    async def claim_all(self):
        refs = []
        while claimed := await self.worker.claim(1000):
            refs += [job.ref for job in claimed]
        return refs

    async def finish(self, refs, outcome=None):
        outcome = outcome or completed(msgspec.json.encode(self.text))
        return await self.worker.sync(finished=[FinishedAttempt(ref=ref, outcome=outcome) for ref in refs])

    async def run_all(self, outcome=None):
        await self.finish(await self.claim_all(), outcome)
        await self.plane.maintenance.run_once()

    async def start_job(self, **options):
        await self.submit([{}], **options)
        return await self.worker.claim_one()

    async def call_as_job(self, ref, kind, payload):
        request = convert({"ref": ref, "number": 1, "kind": kind, "payload": payload}, BY_NAME["worker_call"].request)
        return await self.plane.workers.call(NAMESPACE, self.worker.session, request)

    async def measure(self, work):
        self.clock.advance(QUIET_SECONDS)  # Bulk operations then make their largest commits.
        cost = Cost()
        changed = set()
        database = self.plane.database
        (connection,) = database._connections
        read = database.read

        def on_steps():
            cost.steps += STEPS_PER_CALLBACK
            return False

        def on_change(kind, _schema, table, row):
            if table == "jobs" and kind != apsw.SQLITE_INSERT:
                changed.add(row)
                cost.commit_jobs = max(cost.commit_jobs, len(changed))

        async def weigh_read(*arguments):
            rows = await read(*arguments)
            size = sum(len(value) for row in rows for value in row if isinstance(value, str))
            cost.read_bytes = max(cost.read_bytes, size)
            return rows

        database.read = weigh_read
        connection.set_progress_handler(on_steps, STEPS_PER_CALLBACK)
        connection.set_update_hook(on_change)
        connection.set_commit_hook(lambda: bool(changed.clear()))
        try:
            cost.reply_bytes = len(msgspec.json.encode(await work))
        finally:
            del database.read
            connection.set_progress_handler(None)
            connection.set_update_hook(None)
            connection.set_commit_hook(None)
        return cost


@asynccontextmanager
async def open_rig(directory, text="x"):
    clock = FakeClock()
    stores = (SqliteDatabase(":memory:"), LocalBlobStore(directory / "blobs"), LocalLogStore(directory / "logs"))
    plane = build_control_plane(*stores, ControlPlaneConfig(data_dir=directory), clock)
    await plane.open()
    try:
        rig = Rig(plane, clock, text)
        await rig.worker.register()
        yield rig
    finally:
        await plane.close()
