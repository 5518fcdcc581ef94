"""An attempt that loses its lease after ``WorkerService.call`` has checked it still cannot change its job."""

import contextlib
import itertools
from unittest.mock import AsyncMock

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.core.storage.repositories.leases import LeaseRepository
from blixard.domain.artifact import Artifact
from blixard.domain.job_io.checkpoint import EncodedMetadata
from blixard.domain.job_io.job_warning import JobWarning, WarningTopic
from blixard.domain.lease import AttemptProgress, FinishedAttempt, StartedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.retry import RetryPolicy
from blixard.errors import LeaseLost, LimitExceeded
from blixard.protocol.jobs import SignalRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, call, completed, failed, make_spec, submit

pytestmark = pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)

IS_HELD = LeaseRepository.is_held
FUNCTION = FunctionPayload(function="shop:order")
RETRIES = RetryPolicy(retries=2, delay=0, max_delay=0)
NO_ARGUMENTS = [[], {}]
WAIT = {"position": 0, "name": "go", "seconds": None}
WRITES = [
    ("step_done", {"position": 1, "name": "a", "started_at": 1, "value": 1}),
    ("step_failed", {"position": 1, "name": "a", "digest": "d", "error": "AAAA"}),
    ("sleep", {"position": 1, "name": "nap", "seconds": 60}),
    ("wait", WAIT),
    ("wait", WAIT | {"name": "a, b", "names": ["a", "b"], "peek": True}),
    ("yield", {"position": 1, "value": 1}),
    ("publish", {"key": "status", "value": 1, "number": 0, "mark": "[]"}),
    ("submit", {"function": "shop:order", "arguments": NO_ARGUMENTS, "key": "a"}),
    ("warn", JobWarning(WarningTopic.NEW_CODE, "replaced")),
    ("warn", JobWarning(WarningTopic.NEW_CODE, "")),
    ("workflow_submit", {"calls": [{"spec": make_spec(payload=FUNCTION), "jobs": [{"id": "a"}]}]}),
    ("workflow_record", [0, [["timer", "a", 1]]]),
    ("workflow_suspend", {"wake_at": 2**52}),
    ("workflow_continue", {"arguments": NO_ARGUMENTS}),
]
READS = {
    *("announce_checkpoint", "resume", "published", "publication_marks"),
    *("step", "read_step_part", "step_error", "step_records", "step_results", "stdin", "child_options", "has_child"),
    *("workflow_begin", "workflow_results", "workflow_read", "workflow_poll", "workflow_journal", "workflow_failures"),
}
CHECKED_ONCE = {"workflow_request"}
"""A signal or cancellation for a child takes effect if the lease was held when the call arrived."""
SHARED_TABLES = {"specs", "placement_classes"}
"""A refused call may leave a row here that no job uses."""


async def dump(plane):
    async def read(sql):
        return [tuple(row) for row in await plane.database.read(Statement("dump", sql))]

    tables = await read("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'")
    return {name: await read(f"SELECT * FROM {name}") for (name,) in tables if name not in SHARED_TABLES}


@pytest.fixture
async def attempts(plane, worker, monkeypatch):
    """The second and third attempts of a workflow with an open wait, its signal, a stream and a checkpoint."""
    (job_id,) = await submit(plane, spec=make_spec(payload=FUNCTION, retry=RETRIES, workflow=True))
    first = await worker.claim_one()
    await call(plane, worker, first, "wait", WAIT)
    await call(plane, worker, first, "yield", {"position": 0, "value": 0})
    await plane.artifacts.save_checkpoint(NAMESPACE, worker.session, first, [], EncodedMetadata("{}", 1))
    await worker.finish(first, failed())
    stale = await worker.claim_one()
    await worker.finish(stale, failed())
    current = await worker.claim_one()
    await call(plane, worker, current, "yield", {"position": 0, "value": 0})
    await call(plane, worker, current, "warn", JobWarning(WarningTopic.NEW_CODE, "current"))
    await plane.steps.signal(NAMESPACE, job_id, SignalRequest(name="go"))
    monkeypatch.setattr(LeaseRepository, "is_held", AsyncMock(return_value=True))
    return stale, current


@pytest.mark.parametrize(("kind", "payload"), WRITES)
async def test_only_the_current_attempt_writes(plane, worker, attempts, kind, payload):
    stale, current = attempts
    before = await dump(plane)
    with contextlib.suppress(LeaseLost):
        await call(plane, worker, stale, kind, payload)
    assert await dump(plane) == before
    await call(plane, worker, current, kind, payload)
    assert await dump(plane) != before


async def test_only_the_current_attempt_keeps_children(plane, worker, attempts):
    stale, current = attempts
    await call(plane, worker, current, "workflow_keep", [])
    with pytest.raises(LeaseLost):
        await call(plane, worker, stale, "workflow_keep", [])


async def test_every_call_is_classified(plane):
    assert set(plane.workers._calls._handlers) == {*dict(WRITES), "workflow_keep", *READS, *CHECKED_ONCE}


async def report_everything(plane, worker, ref):
    """Yield after each thing that a worker itself stores for an attempt."""
    repositories = plane._core.repositories
    file = Artifact(name="a", size=1, digest="0" * 64, content_type="text/plain")
    yield await repositories.leases.start(worker.session, [StartedAttempt(ref, 1)], 1)
    yield await repositories.leases.record_progress(worker.session, [AttemptProgress(ref, 1)], 1)
    yield await repositories.artifacts.add(worker.session, ref, [file])
    yield await repositories.artifacts.save_checkpoint(worker.session, ref, [file], None, 1)
    for outcome in (completed(), failed()):
        request = worker.request(finished=[FinishedAttempt(ref=ref, outcome=outcome)])
        yield await plane.commands.update_job_status(NAMESPACE, request)


async def test_the_holder_of_a_lease_reports(plane, worker, attempts):
    dumps = [await dump(plane)]
    dumps += [await dump(plane) async for _ in report_everything(plane, worker, attempts[1])]
    assert [before != after for before, after in itertools.pairwise(dumps)] == [True] * 5 + [False]


@pytest.mark.parametrize("cause", ["earlier attempt", "other job", "other session", "closed session", "pending state"])
async def test_nothing_is_stored_without_the_lease(plane, worker, attempts, cause):
    stale, ref = attempts
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    match cause:
        case "earlier attempt":
            ref = stale
        case "other job":
            (job_id,) = await submit(plane, spec=make_spec(payload=FUNCTION, workflow=True))
            ref = msgspec.structs.replace(ref, job_id=job_id)
        case "other session":
            worker = other
        case "closed session":  # Its leases are revoked in a later commit.
            await plane._core.repositories.sessions.close(NAMESPACE, worker.session, 1, token="")
        case "pending state":
            await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
    assert await IS_HELD(plane._core.repositories.leases, worker.session, ref) == (cause == "closed session")
    before = await dump(plane)
    for kind, payload in WRITES:
        if kind == "warn":  # Only a later attempt excludes a warning.
            continue
        with contextlib.suppress(LeaseLost, LimitExceeded):  # A refused yield names both causes.
            await call(plane, worker, ref, kind, payload)
    async for _ in report_everything(plane, worker, ref):
        assert await dump(plane) == before
