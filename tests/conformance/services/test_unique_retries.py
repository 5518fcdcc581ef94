"""A retry takes a job's unique key again, and a running job can pass its key on to its next run."""

import asyncio

import pytest

from blixard.core.services.jobs.bulk_selection import BulkSelector
from blixard.core.storage.database import Statement
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.domain.dependency import Dependency
from blixard.domain.job import NewJob
from blixard.domain.retry import RetryPolicy
from blixard.domain.unique import Unique, UniquePolicy
from blixard.errors import Conflict, UnsafeRun
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs import GraphRequest, JobFilter, OpenBatchRequest, SubmitRequest
from blixard.protocol.system import RemoveJobsRequest
from tests.conformance.services.worker import NAMESPACE, failed, make_spec, submit
from tests.support.bulk import run_bulk

KEY = {"key": "k"}
SCOPES = {"active": KEY, "pending": KEY | {"scope": "pending"}, "time": KEY | {"scope": "time", "seconds": 60}}
OWN = KEY | {"from_job": "poll"}
ENDED = {"states": ("failed", "cancelled")}
RETRYING = make_spec(retry=RetryPolicy(retries=1, delay=0, jitter=0))


async def list_states(plane):
    return {job.id: job.state for job in (await plane.queries.jobs(NAMESPACE, JobFilter())).jobs}


async def fail(plane, worker, *ids, unique=KEY):
    for job_id in ids:
        await submit(plane, id=job_id, unique=unique)
        await worker.finish(await worker.claim_one(), failed(retryable=False))


def retry(plane, job_id, way="id"):
    if way == "id":
        return plane.commands.retry_job(NAMESPACE, job_id)
    return plane.new_code.retry(NAMESPACE, job_id, NewCodeRequest(dry_run=way == "dry run"))


@pytest.mark.parametrize("scope", SCOPES)
async def test_a_retry_takes_the_key_or_names_its_holder(plane, worker, scope):
    await fail(plane, worker, "a", "b", unique=SCOPES[scope])
    await retry(plane, "a")
    assert await submit(plane, unique=KEY) == ["a"]
    for way in ("id", "pipeline", "dry run"):
        with pytest.raises(UnsafeRun, match="job a holds its unique key 'k' and is pending"):
            await retry(plane, "b", way)
    assert await list_states(plane) == {"a": "pending", "b": "failed"}
    await plane.commands.cancel_job(NAMESPACE, "a")
    await retry(plane, "b", "pipeline")
    assert await submit(plane, unique=KEY) == ["b"]


async def test_a_key_whose_time_is_over_is_neither_taken_nor_held(plane, worker, clock):
    await fail(plane, worker, "active")
    await fail(plane, worker, "timed", unique=SCOPES["time"])
    await submit(plane, id="holder", unique=SCOPES["time"])
    clock.advance(61)
    await retry(plane, "active")
    await retry(plane, "timed")
    assert await submit(plane, unique=KEY) == ["active"]


async def test_an_automatic_retry_is_never_refused(plane, worker):
    await submit(plane, spec=RETRYING, id="a", unique=SCOPES["pending"])
    ref = await worker.claim_one()
    await submit(plane, id="b", unique=SCOPES["pending"])
    await worker.finish(ref, failed())
    assert await list_states(plane) == {"a": "pending", "b": "pending"}


async def test_a_refused_pipeline_stays_unchanged(plane, worker):
    await fail(plane, worker, "first", unique=None)
    await submit(plane, id="excluded", unique=KEY, after=[{"job": "first"}])
    await submit(plane, id="holder", unique=KEY)
    with pytest.raises(UnsafeRun, match="job excluded cannot be retried: job holder holds"):
        await retry(plane, "first", "pipeline")
    assert await list_states(plane) == {"first": "failed", "excluded": "cancelled", "holder": "pending"}


async def test_a_pipeline_cannot_take_one_key_twice(plane, worker):
    await fail(plane, worker, "a")
    await submit(plane, id="b", unique=KEY, after=[{"job": "a"}])
    with pytest.raises(UnsafeRun, match="job b cannot be retried: the retry of job a takes its unique key"):
        await retry(plane, "a", "pipeline")


async def test_of_concurrent_retries_and_submissions_one_gets_the_key(plane, worker):
    await fail(plane, worker, "a", "b", "c")
    calls = [retry(plane, "a"), retry(plane, "b", "pipeline"), run_bulk(plane, "retry"), submit(plane, unique=KEY)]
    errors = [each for each in await asyncio.gather(*calls, return_exceptions=True) if isinstance(each, Exception)]
    assert all(isinstance(error, UnsafeRun) for error in errors), errors
    assert list((await list_states(plane)).values()).count("pending") == 1


async def test_a_retry_succeeds_if_the_holder_ends_meanwhile(plane, worker, monkeypatch):
    await fail(plane, worker, "a")
    await submit(plane, id="holder", unique=KEY)
    write = JobRepository.retry_levels

    async def write_then_cancel(*args, **options):
        try:
            return await write(*args, **options)
        finally:
            await plane.commands.cancel_job(NAMESPACE, "holder")

    monkeypatch.setattr(JobRepository, "retry_levels", write_then_cancel)
    assert (await retry(plane, "a")).state == "pending"


@pytest.mark.parametrize("page", [1, 1000])
async def test_a_filter_retries_the_newest_job_of_a_key(plane, worker, monkeypatch, page):
    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", page)
    await fail(plane, worker, "old", "new")
    await fail(plane, worker, "plain", unique=None)
    done = await run_bulk(plane, "retry")
    assert (done.matched, done.changed, done.skipped) == ({"failed": 2}, 2, {"unique_key": 1})
    assert "job new" in done.warnings[0]
    assert await list_states(plane) == {"old": "failed", "new": "pending", "plain": "pending"}
    assert (await run_bulk(plane, "retry", dry_run=True)).skipped_ids == {"old": "unique_key"}


@pytest.mark.parametrize("page", [1, 1000])
@pytest.mark.parametrize("through", [None, "job", "map"])
async def test_a_filter_gives_the_key_to_the_job_that_a_newer_one_needs(plane, worker, monkeypatch, page, through):
    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", page)
    await fail(plane, worker, "old")
    needed = "old"
    if through == "job":
        (needed,) = await submit(plane, after=[{"job": "old"}])
    elif through == "map":
        opening = OpenBatchRequest(name="noop", identity="a" * 64, total=1)
        needed = (await plane.batches.open_batch(NAMESPACE, opening)).id
        jobs = [NewJob(after=(Dependency(job="old"),))]
        request = SubmitRequest(spec=make_spec(), jobs=jobs, batch=needed, first_index=0)
        await plane.submissions.submit(NAMESPACE, request)
    await submit(plane, id="new", unique=KEY, after=[{"job": needed}])
    await plane.maintenance.run_once()
    done = await run_bulk(plane, "retry", ENDED)
    states = await list_states(plane)
    assert (states["old"], states["new"]) == ("pending", "cancelled")
    assert (done.changed, done.skipped) == (len(states) - 1, {"unique_key": 1})


@pytest.mark.parametrize("on", ["ended", "failed"])
async def test_a_filter_retries_the_newer_job_if_its_dependency_is_met(plane, worker, on):
    await fail(plane, worker, "old")
    await submit(plane, id="new", unique=KEY, after=[{"job": "old", "on": on}])
    await plane.commands.cancel_job(NAMESPACE, "new")
    await run_bulk(plane, "retry", ENDED)
    assert await list_states(plane) == {"old": "failed", "new": "pending"}


async def test_a_filter_skips_a_job_whose_key_is_taken_meanwhile(plane, worker, monkeypatch):
    await fail(plane, worker, "a")
    await fail(plane, worker, "plain", unique=None)
    select = BulkSelector.select

    async def select_then_submit(*args):
        selection = await select(*args)
        await submit(plane, id="holder", unique=KEY)
        return selection

    monkeypatch.setattr(BulkSelector, "select", select_then_submit)
    done = await run_bulk(plane, "retry")
    assert (done.changed, done.skipped) == (1, {"unique_key": 1})
    assert await list_states(plane) == {"a": "failed", "plain": "pending", "holder": "pending"}


async def test_a_job_whose_key_an_earlier_release_has_lost_can_be_retried(plane, worker):
    await fail(plane, worker, "a")
    await plane.database.write(Statement("lose", "DELETE FROM released_keys"), {})
    assert (await retry(plane, "a")).state == "pending"


async def test_a_deleted_job_leaves_no_key(plane, worker):
    await fail(plane, worker, "a")
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=["a"]))
    assert not await plane.database.read(Statement("keys", "SELECT key FROM released_keys"))


async def start_poller(plane, worker, unique=KEY):
    await submit(plane, spec=RETRYING, id="poll", unique=unique)
    return await worker.claim_one()


@pytest.mark.parametrize("scope", ["active", "time"])
async def test_a_successor_takes_the_key_and_waits_for_its_predecessor(plane, worker, clock, scope):
    ref = await start_poller(plane, worker, SCOPES[scope])
    for _ in range(2):  # The second request repeats one whose response was lost.
        assert await submit(plane, id="next", unique=OWN, run_at=clock.now() + 1) == ["next"]
    assert await submit(plane, unique=KEY) == ["next"]
    clock.advance(1)
    await plane.maintenance.run_once()
    assert not await worker.claim()
    await worker.finish(ref, failed(retryable=False))
    assert (await worker.claim_one()).job_id == "next"
    with pytest.raises(UnsafeRun, match="job next holds"):
        await retry(plane, "poll")


async def test_an_immediate_successor_is_refused(plane, worker):
    await start_poller(plane, worker)
    for policy in UniquePolicy:
        for start in ({}, {"delay": 0}, {"run_at": 1}, {"after": [{"job": "poll"}]}):
            with pytest.raises(UnsafeRun, match="job poll submits its own unique key 'k' without a delay"):
                await submit(plane, unique=OWN | {"policy": policy}, **start)
    assert await submit(plane, unique=KEY) == ["poll"]


async def test_other_keys_follow_their_policy(plane, worker):
    await start_poller(plane, worker, SCOPES["pending"])
    assert await submit(plane, id="next", unique=OWN) == ["next"]
    assert await submit(plane, id="other", unique=OWN | {"key": "other"}) == ["other"]
    assert await submit(plane, unique=KEY | {"from_job": "other"}, delay=1) == ["next"]
    with pytest.raises(Conflict):
        await submit(plane, unique=OWN | {"policy": "reject"}, delay=1)
    assert await list_states(plane) == {"poll": "claimed", "next": "pending", "other": "pending"}


@pytest.mark.parametrize(
    ("policy", "is_graph", "successor"),
    [("return", False, "1"), ("reject", False, "1"), ("replace", False, "2"), ("reject", True, "2")],
)
async def test_a_repeated_attempt_leaves_one_successor(plane, worker, clock, policy, is_graph, successor):
    ref = await start_poller(plane, worker)
    due = clock.now() + 1
    for job_id in "12":
        job = NewJob(id=job_id, run_at=due, unique=Unique(key="k", policy=UniquePolicy(policy), from_job="poll"))
        request = SubmitRequest(spec=make_spec(), jobs=[job])
        if is_graph:
            (reply,) = (await plane.submissions.submit_graph(NAMESPACE, GraphRequest(requests=[request]))).replies
        else:
            reply = await plane.submissions.submit(NAMESPACE, request)
        if job_id == "1":
            clock.advance(1)
            await worker.finish(ref, failed())
            ref = await worker.claim_one()
    assert reply.ids == [successor]
    await worker.finish(ref)
    assert [job.ref.job_id for job in await worker.claim(4)] == [successor]


async def test_debouncing_runs_one_more_job_with_the_last_arguments(plane, worker, clock):
    async def edit(version):
        unique = SCOPES["pending"] | {"policy": "replace"}
        await submit(plane, arguments=[[version], {}], unique=unique, sequence="k", delay=5)
        clock.advance(10)
        await plane.maintenance.run_once()

    await edit(0)
    ref = await worker.claim_one()
    for version in range(1, 6):
        await edit(version)
        assert not await worker.claim()
    await worker.finish(ref)
    assert [bytes(job.arguments) for job in await worker.claim(4)] == [b"[[5],{}]"]
