"""A job in a sequence costs as many SQLite steps in a large store as among 100 jobs."""

import contextlib
import statistics

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.maintenance.pruner import Pruner
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.slices import split
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.job_io.workflow_call import ChildCalls, ChildSubmission, Suspension, WorkflowCall
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.protocol.jobs import SubmitRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.sequences.helpers import LIMITED, start_holder
from tests.conformance.services.sequences.world import DAY, TABLES
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, call, make_spec, submit

pytestmark = pytest.mark.integration
ROUNDS = 9
CANCEL_ALL = (
    "UPDATE jobs SET state = 'cancelled', outcome = 'cancelled', is_ready = 0, finished_at = :now "
    "WHERE finished_at IS NULL"
)


@contextlib.asynccontextmanager
async def open_store(directory, clock, keys, length):
    """Yield a control plane with ``length`` jobs in each of ``keys`` sequences, a worker, and the connection."""
    database = SqliteDatabase(":memory:")
    stores = (database, LocalBlobStore(directory / "blobs"), LocalLogStore(directory / "logs"))
    plane = build_control_plane(*stores, ControlPlaneConfig(), clock)
    await plane.open()
    try:
        for first in range(0, keys * length, MAX_BATCH_JOBS):
            numbers = range(first, min(first + MAX_BATCH_JOBS, keys * length))
            jobs = [NewJob(sequence=f"key:{number % keys}") for number in numbers]
            await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=jobs))
        worker = ScriptedWorker(plane)
        await worker.register()
        (connection,) = database._connections
        yield plane, worker, connection
    finally:
        await plane.close()


async def count_steps(connection, operation):
    steps = []
    connection.set_progress_handler(lambda: bool(steps.append(1)), 1)
    await operation
    connection.set_progress_handler(None)
    return len(steps)


async def measure(directory, keys, length):
    """Return the median steps of a submission and of a completion. Then check that pruning leaves nothing."""
    clock = FakeClock()
    async with open_store(directory, clock, keys, length) as (plane, worker, connection):
        submitting = []
        finishing = []
        for _ in range(ROUNDS):
            submitting.append(await count_steps(connection, submit(plane, sequence="key:0")))
            finishing.append(await count_steps(connection, worker.finish(await worker.claim_one())))
        connection.execute(CANCEL_ALL, {"now": clock.now()})
        clock.advance(100 * DAY)
        await plane.maintenance.run_once()
        while any((await plane.maintenance.find(Pruner).run_once()).values()):
            pass
        assert [table for table in TABLES if connection.execute(f"SELECT 1 FROM {table} LIMIT 1").get] == []
    return statistics.median(submitting), statistics.median(finishing)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("keys", "length"),
    [
        (1_000, 5),
        (1, 5_000),
        pytest.param(200_000, 5, marks=pytest.mark.release),
        pytest.param(1, 100_000, marks=pytest.mark.release),
    ],
)
async def test_cost_does_not_grow(tmp_path, keys, length):
    few = await (measure(tmp_path, 1, 100) if keys == 1 else measure(tmp_path, 20, 5))
    many = await measure(tmp_path, keys, length)
    print(f"steps to submit and to finish: {few} among 100 jobs, {many} among {keys} keys of {length}")
    for small, large in zip(few, many, strict=True):
        assert 0 < large <= 1.2 * small


async def test_job_without_a_key_needs_no_further_statement(tmp_path):
    """Sequences add only statements that store linked jobs, resolve dependencies or read the order."""
    async with open_store(tmp_path, FakeClock(), 20, 5) as (plane, worker, connection):

        async def count_statements(**fields):
            executed = []
            connection.exec_trace = lambda _cursor, sql, _bindings: executed.append(sql) or True
            await submit(plane, priority=1, **fields)
            await worker.finish(await worker.claim_one())
            connection.exec_trace = None
            return sum("sequence_places" in sql or "settling" in sql for sql in executed)

        assert await count_statements() == 0
        assert await count_statements(sequence="new") > 0


async def measure_borrowing(directory, count, keys):
    """Return the steps to claim a job, and to find none, while a workflow's children wait for ``count`` jobs."""
    async with open_store(directory, FakeClock(), 0, 0) as (plane, worker, connection):
        workflow = await start_holder(plane, worker)
        jobs = [NewJob(sequence=f"key:{number % keys}") for number in range(count)]
        for part in split(jobs, MAX_BATCH_JOBS):
            await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=LIMITED, jobs=part))
        children = [NewJob(id=str(number), sequence=f"key:{number}") for number in range(keys)]
        for part in split(children, MAX_BATCH_JOBS):
            await call(plane, worker, workflow, WorkflowCall.SUBMIT, ChildSubmission([ChildCalls(LIMITED, part)]))
        await call(plane, worker, workflow, WorkflowCall.SUSPEND, Suspension())
        await worker.finish(workflow, Outcome(kind=OutcomeKind.SUSPENDED))
        await plane.maintenance.run_once()
        return await count_steps(connection, worker.claim_one()), await count_steps(connection, worker.claim(1))


@pytest.mark.parametrize("has_one_key", [True, False])
async def test_claim_does_not_grow_with_the_jobs_that_children_wait_for(tmp_path, has_one_key):
    few = await measure_borrowing(tmp_path, 200, 1 if has_one_key else 200)
    many = await measure_borrowing(tmp_path, 10_000, 1 if has_one_key else 10_000)
    print(f"steps to claim and to find nothing: {few} among 200 jobs, {many} among 10,000")
    for small, large in zip(few, many, strict=True):
        assert 0 < large <= 1.2 * small
