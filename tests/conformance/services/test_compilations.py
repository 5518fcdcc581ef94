"""The limited claim is compiled once, whatever runs between two claims."""

import apsw
import pytest

from blixard.core.storage.database import Statement
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.lease import FinishedAttempt
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, make_spec, submit

pytestmark = pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)
LIMITED = make_spec(limits=(Limit("all"),))


@pytest.fixture
async def worker(plane):
    await plane.limits.set(NAMESPACE, "all", LimitRule(concurrency=1000))
    worker = ScriptedWorker(plane)
    await worker.register()
    return worker


@pytest.fixture
def compilations(plane):
    """Record each compilation of the claim. SQLite calls the authorizer only while it compiles."""
    found = []

    def authorize(action, table, column, _database, trigger):
        if (action, table, column, trigger) == (apsw.SQLITE_UPDATE, "jobs", "attempt", None):
            found.append(column)
        return apsw.SQLITE_OK

    plane.database._connections[0].authorizer = authorize
    return found


@pytest.mark.integration
@pytest.mark.parametrize("claims", [10, pytest.param(100, marks=pytest.mark.release)])
async def test_one_compilation_for_many_jobs(plane, worker, compilations, claims):
    for _ in range(claims):
        for _ in range(100):
            await submit(plane, spec=LIMITED)
        claimed = await worker.claim(want=100)
        assert len(claimed) == 100
        await worker.sync(finished=[FinishedAttempt(ref=job.ref, outcome=completed()) for job in claimed])
    assert len(compilations) == 1


async def test_long_transactions_and_idle_polls_keep_the_claim(plane, worker, compilations):
    for _ in range(2):
        await submit(plane, spec=LIMITED)
        assert await worker.claim(want=1)
        await plane.database.transaction([(Statement("nothing", "SELECT 1"), {})] * 300)
        for _ in range(300):
            plane.database._writer._poll()
    assert len(compilations) == 1
