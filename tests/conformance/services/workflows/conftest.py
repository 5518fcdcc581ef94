"""Runs the real SDK inside workflows, one attempt at a time, on SQLite and on a cluster."""

import asyncio
import contextlib
from collections import Counter

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.domain.lease import FinishedAttempt
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import JobRequirements
from blixard.domain.state_machine import JobState
from blixard.protocol.jobs import JobFilter, SignalRequest, SubmitRequest
from blixard.testing.inline_run import JobVariables, PausedWorkflows, run_call
from blixard.testing.inline_time import InlineTime
from blixard.testing.inline_worker import InlineWorker
from tests.conformance.services.conftest import make_store
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed
from tests.conformance.services.workflows import jobs


class Rig:
    """A worker with one slot."""

    def __init__(self, plane, clock):
        self.plane = plane
        self.clock = clock
        self.job_calls = Counter()
        self.time = InlineTime(clock, advance_clock=True, time_out_waits=False)
        self._worker = InlineWorker(plane, self.time)
        self._worker.expect(JobRequirements())
        self.save_blob = self._worker.save_blob
        self.store_checkpoint = self._worker.store_checkpoint
        self._variables = JobVariables()
        self.paused = PausedWorkflows(replay=True)

    def prepare(self, body, **options):
        """Return the spec and job of a workflow that runs ``body``."""
        jobs.bodies["main"] = body
        template = jobs.flow.options(**options).template
        spec = template.options.spec(template.name, FunctionPayload(function=f"{jobs.__name__}:flow"))
        return spec, msgspec.structs.replace(template.options.model(), arguments=msgspec.Raw(b'[["main"],{}]'))

    async def start(self, body, job_id=None, **options):
        spec, job = self.prepare(body, **options)
        request = SubmitRequest(spec=spec, jobs=[msgspec.structs.replace(job, id=job_id)])
        return (await self.plane.submissions.submit(NAMESPACE, request)).ids[0]

    async def claim(self):
        return await self._worker._claim()

    async def execute(self, call):
        """Run an attempt without reporting its outcome."""
        loop = asyncio.get_running_loop()

        def on_loop(work):
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        return await asyncio.to_thread(run_call, call, self._variables, self, on_loop, self.paused)

    async def handle_call(self, call, kind, payload):
        self.job_calls[kind] += 1
        return await self._worker.handle_call(call, kind, payload)

    async def store_artifacts(self, call, output):
        return await self._worker.store_artifacts(call, output)

    async def report(self, result):
        await self._worker._report(result)

    async def step(self):
        """Run the next due attempt and return its job's id, or None if nothing is due."""
        if (call := await self.claim()) is None:
            return None
        await self.report(await self.execute(call))
        return call.ref.job_id

    async def drain(self):
        while await self.step():
            pass

    async def complete_children(self, result):
        """Report all due jobs as completed, in one call and without running them."""
        worker = ScriptedWorker(self.plane)
        await worker.register()
        outcomes = [FinishedAttempt(ref=job.ref, outcome=completed(result)) for job in await worker.claim(want=1000)]
        await worker.sync(finished=outcomes)

    async def finish(self, job_id):
        """Run everything that is due and return the job."""
        await self.drain()
        return await self.job(job_id)

    async def run(self, body, **options):
        return await self.finish(await self.start(body, **options))

    async def result(self, body, **options):
        return value_of(await self.run(body, **options))

    async def advance(self, job_id, seconds):
        self.clock.advance(seconds)
        await self.maintain()
        return await self.finish(job_id)

    async def retry(self, job_id, *, new_code=False):
        if new_code:  # These jobs have no bundle that could be replaced.
            core = self.plane._core
            await core.database.transaction([core.repositories.workflows.announce_new_code(NAMESPACE, job_id)])
        await self.plane.commands.retry_job(NAMESPACE, job_id)
        return await self.finish(job_id)

    async def job(self, job_id):
        return await self.plane.queries.find_by_id(NAMESPACE, job_id)

    async def detail(self, job_id):
        return await self.plane.queries.job(NAMESPACE, job_id)

    async def signal(self, job_id, name, value=None, key=None):
        """Send a signal a moment after the previous event, and return whether it is new."""
        self.clock.advance(0.001)
        request = SignalRequest(name=name, value=msgspec.Raw(msgspec.json.encode(value)), key=key)
        return (await self.plane.steps.signal(NAMESPACE, job_id, request)).is_new

    async def count(self, table):
        return (await self.plane.database.read(Statement("count", f"SELECT count(*) FROM {table}")))[0][0]

    async def named(self, name="echo"):
        """Return the jobs of a function in the order of their submission."""
        page = await self.plane.queries.jobs(NAMESPACE, JobFilter(name=f"flow.{name}"), limit=1000)
        return [await self.job(view.id) for view in reversed(page.jobs)]

    async def states(self, name="echo"):
        return [job.state.value for job in await self.named(name)]

    async def maintain(self):
        """Run the maintenance passes, including those that end overdue jobs and resolve their dependents."""
        for _ in range(2):
            await self.plane.maintenance.run_once()


async def make_old(rig):
    """Make all runs count as begun before release 0.10."""
    await rig.plane.database.transaction([(Statement("age", "UPDATE old_jobs SET last_job = 1000000"), {})])


def value_of(job):
    assert job.state is JobState.COMPLETED, job.error and (job.error.traceback or job.error)
    return msgspec.json.decode(job.result or b"null")


@pytest.fixture(params=["sqlite-memory", pytest.param("cluster", marks=pytest.mark.cluster)])
async def plane(request, tmp_path, clock):
    config = ControlPlaneConfig(data_dir=tmp_path, lease_seconds=1e9, allow_private_webhooks=True)
    stores = make_store(request.param, tmp_path), LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    plane = build_control_plane(*stores, config, clock)
    await plane.open()
    yield plane
    await plane.maintenance._sender.stop()
    await plane.close()


@pytest.fixture
def rig(plane, clock, tmp_path):
    for state in (jobs.bodies, jobs.calls, jobs.broken):
        state.clear()
    with contextlib.chdir(tmp_path):
        yield (rig := Rig(plane, clock))
        rig.paused.close()


@pytest.fixture(params=["replayed", "paused"])
def both(request, rig):
    rig.paused = PausedWorkflows(replay=request.param == "replayed")
    return rig


cluster_in_release = pytest.mark.parametrize(
    "plane", ["sqlite-memory", pytest.param("cluster", marks=[pytest.mark.cluster, pytest.mark.release])], indirect=True
)
"""Leaves a test's repetition on a cluster to the release tier."""
