"""A server's real services, maintenance passes and store on the fake clock, with scripted workers."""

import asyncio
import datetime as dt
import os
import string
import time
from types import SimpleNamespace

import msgspec

from blixard.config.settings import Settings, StorageSettings
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.maintenance.config import DAY
from blixard.core.services.maintenance.history_aggregator import HistoryAggregator, HistoryAggregatorConfig
from blixard.core.services.views import to_datetime
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.lease import FinishedAttempt, StartedAttempt
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import JobSpec
from blixard.protocol.jobs import SubmitRequest
from blixard.sandboxes import records
from blixard.sandboxes.fleet.router import SandboxRouter
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, completed
from tests.migrated_store import copy_migrated_store
from tests.seeds import seeded

DAYS = 360
LONGEST_RETENTION = 100 * DAY
"""Replaces the retentions of the audit log and the hourly history, which are longer than the run."""
SLOTS = 100
SCRIPTS = {}


def script(function):
    """Make workers run ``function(year, worker, ref)`` for the jobs of its name. Other jobs just complete."""
    SCRIPTS[function.__name__] = function
    return function


class Year:
    """The year ends shortly before the real time, so that real programs can then use the data directory."""

    def __init__(self, directory, receiver, monkeypatch):
        self.directory = directory
        self.receiver = receiver
        self.day = 0
        self.code = None
        self._random = seeded()
        self._real_start = time.time()
        self.clock = FakeClock(now=int((self._real_start // DAY - DAYS - 2) * DAY) * 1_000_000)
        settings = Settings(storage=StorageSettings(data_dir=directory))
        config = ControlPlaneConfig(
            data_dir=directory,
            audit_retention=LONGEST_RETENTION,
            allow_private_webhooks=True,
            make_sandboxes=lambda plane: SandboxRouter(plane, settings),
        )
        database = SqliteDatabase(copy_migrated_store(directory / "blixard.db"), synchronous="OFF")
        blobs = LocalBlobStore(directory / "blobs")
        self.plane = build_control_plane(database, blobs, LocalLogStore(directory / "logs"), config, self.clock)
        aggregator = self.plane.maintenance.find(HistoryAggregator)
        aggregator._config = HistoryAggregatorConfig(hours_retention=LONGEST_RETENTION)
        # A new sandbox's record has no injected clock.
        fake_dt = SimpleNamespace(**vars(dt))
        fake_dt.datetime = SimpleNamespace(now=lambda _: self.now())
        monkeypatch.setattr(records, "dt", fake_dt)

    def now(self):
        return to_datetime(self.clock.now())

    def word(self):
        """Return a new name. It has no digits, which the grouping of errors would ignore."""
        return "".join(self._random.choices(string.ascii_lowercase, k=10))

    async def blob(self, namespace=NAMESPACE):
        return await self.plane.blob_access.put(namespace, self.word().encode())

    def spec(self, name, **options):
        return JobSpec(name=name, payload=FunctionPayload(function=f"jobs:{name}", bundle=self.code), **options)

    async def submit(self, name, job=None, *, count=1, **options):
        """Submit jobs with today's code, and return the first id."""
        request = SubmitRequest(spec=self.spec(name, **options), jobs=[job or NewJob()] * count)
        return (await self.plane.submissions.submit(NAMESPACE, request)).ids[0]

    async def start_worker(self):
        worker = ScriptedWorker(self.plane, f"session_{self.word()}", msgspec.structs.replace(OFFER, slots=SLOTS))
        await worker.register()
        return worker

    async def work(self):
        """Run all due jobs on a new worker. Return the names of the jobs in each claim."""
        worker = await self.start_worker()
        claims = []
        while (reply := await worker.sync(want=SLOTS)).claimed:
            names = {job.ref: reply.specs[job.spec].name for job in reply.claimed}
            claims.append(list(names.values()))
            await worker.sync(started=[StartedAttempt(ref, self.clock.now()) for ref in names])
            finished = []
            for ref, name in names.items():
                outcome = await SCRIPTS[name](self, worker, ref) if name in SCRIPTS else completed()
                outcome = msgspec.structs.replace(outcome, started_at=self.clock.now(), finished_at=self.clock.now())
                finished.append(FinishedAttempt(ref=ref, outcome=outcome))
            await worker.sync(finished=finished)
        await self.plane.workers.close(NAMESPACE, worker.session)
        return claims

    async def wait(self, seconds):
        """Advance the clock, then run one iteration of the maintenance loop to its end."""
        self.clock.advance(seconds)
        maintenance = self.plane.maintenance
        await maintenance._run_passes()
        await maintenance._run_passes(leader_only=False)
        await asyncio.gather(*maintenance._background_tasks.values())
        await maintenance._sender.finish()
        assert not maintenance.counts.get("passes_failed")

    async def begin_day(self, day):
        """Skip to the start of a day, which brings new code."""
        for path in (self.directory / "blobs").glob("??/*"):  # The file system has no injected clock.
            if path.stat().st_mtime > self._real_start - 60:
                os.utime(path, (self.now().timestamp(),) * 2)
        await self.wait(day * DAY - self.clock.monotonic())
        self.day = day
        self.code = await self.blob()
