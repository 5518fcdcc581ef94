"""Retention keeps up with any backlog."""

import asyncio
from unittest import mock

import pytest

from blixard.core.services.maintenance.config import DAY, REST_FACTOR, PrunerConfig
from blixard.core.services.maintenance.pruner import Pruner
from blixard.core.services.maintenance.token_pruner import TokenPruner
from blixard.core.storage.files.logs import LogAppend
from blixard.domain.job import NewJob
from blixard.domain.job_io.log import LogRecord
from blixard.domain.job_limits import Limit, LimitRule, Share
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.errors import LimitExceeded
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.route import Scope
from blixard.protocol.system import RemoveJobsRequest
from blixard.protocol.tokens import CreateTokenRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec, submit


@pytest.fixture
def pruner(plane):
    found = plane.maintenance.find(Pruner)
    found._config = PrunerConfig(step=2)
    return found


async def test_one_pass_deletes_the_backlog(plane, clock, pruner):
    await plane.limits.set(NAMESPACE, "each", LimitRule(concurrency=1))
    for number in range(10):
        key = f"tenant-{number}"
        spec = make_spec(tags=(key,), share=Share(key), limits=(Limit("each", key),))
        for job in await submit(plane, 12, spec=spec):
            if number != 4:
                await plane.commands.cancel_job(NAMESPACE, job)
    clock.advance(91 * DAY)
    planned = await plane.maintenance.plan_pruning()
    counts = await pruner.run_once()
    assert counts.items() >= {"jobs": 108, "events": 227, "specs": 9, "classes": 9, "keys": 18}.items()
    assert planned.items() >= {"jobs": 108, "events": 227}.items()
    worker = ScriptedWorker(plane)
    await worker.register()
    assert len(await worker.claim(4)) == 1


async def test_slow_sweep_rests(plane, clock, pruner, monkeypatch):
    async def take_a_second(*_):
        clock.advance(1)
        return 0

    monkeypatch.setattr(pruner._maintenance, "delete_unused_specs", take_a_second)
    assert "specs" in await pruner.run_once()
    assert "specs" not in await pruner.run_once()
    clock.advance(REST_FACTOR)
    assert "specs" in await pruner.run_once()
    assert "specs" in await plane.maintenance.prune_now()


async def test_cancelled_pass_leaves_no_logs(plane, clock, pruner, monkeypatch):
    (job,) = await submit(plane)
    records = [LogRecord(1, "stdin", b"input")]
    await plane.log_store.append([LogAppend(namespace=NAMESPACE, job_id=job, attempt=0, records=records)])
    await plane.commands.cancel_job(NAMESPACE, job)
    clock.advance(31 * DAY)
    delete = plane.log_store.delete

    async def cancel_first(keys):
        running.cancel()
        await asyncio.sleep(0)
        await delete(keys)

    monkeypatch.setattr(plane.log_store, "delete", cancel_first)
    running = asyncio.create_task(pruner.run_once())
    with pytest.raises(asyncio.CancelledError):
        await running
    assert not (await plane.log_store.read(NAMESPACE, job, 0)).entries


async def test_old_tokens_and_their_actors(plane, clock, monkeypatch):
    monkeypatch.setattr("blixard.core.services.maintenance.token_pruner.JOBS_PER_READ", 2)

    async def create(name, expires_in, made_by=None):
        request = CreateTokenRequest(name=name, scopes=(Scope.READ,), expires_in=expires_in)
        reply = await plane.tokens.create(NAMESPACE, request, made_by=made_by)
        return (await plane.tokens.authenticate(reply.secret)).actor

    await create("idle", 60)
    await submit(plane, 5)
    request = SubmitRequest(spec=make_spec(), jobs=[NewJob(id="job")])
    await plane.submissions.submit(NAMESPACE, request, actor=await create("submitter", 60))
    await create("valid", None, made_by=await create("maker", 60))
    await create("recent", 300 * DAY)
    clock.advance(366 * DAY)
    token_pruner = plane.maintenance.find(TokenPruner)
    assert await token_pruner.run_once() == {"tokens": 2, "actors": 1}
    assert {token.name for token in await plane.tokens.tokens(NAMESPACE)} == {"maker", "valid", "recent"}
    await plane.commands.cancel_job(NAMESPACE, "job")
    clock.advance(31 * DAY)
    await plane.maintenance.prune_now()
    assert await token_pruner.run_once() == {"tokens": 0, "actors": 1}


async def test_a_sweep_spares_what_a_submission_may_still_use(plane, clock):
    maintenance = plane._core.repositories.maintenance
    (job,) = await submit(plane)
    await plane.commands.cancel_job(NAMESPACE, job)
    await maintenance.delete_named(NAMESPACE, [job])
    for delete in (maintenance.delete_unused_specs, maintenance.delete_unused_classes):
        assert await delete(clock.now(), 10) == 0
        assert await delete(clock.now() + 1, 10) == 1


async def test_a_kept_job_is_rechecked_after_the_shorter_retention(plane, worker, clock, pruner):
    (parent,) = await submit(plane)
    (dependent,) = await submit(plane, after=[{"job": parent}], delay=20 * DAY)
    await worker.finish(await worker.claim_one())
    clock.advance(8 * DAY)
    assert (await pruner.run_once())["jobs"] == 0
    await plane.commands.cancel_job(NAMESPACE, dependent)
    assert (await pruner.run_once())["jobs"] == 1


@pytest.mark.parametrize("children", [False, True])
async def test_removal_deletes_only_finished_jobs_and_their_logs(plane, children):
    jobs = await submit(plane, 2)
    records = [LogRecord(1, "stdin", b"input")]
    for job in jobs:
        await plane.log_store.append([LogAppend(namespace=NAMESPACE, job_id=job, attempt=0, records=records)])
    await plane.commands.cancel_job(NAMESPACE, jobs[0])
    for dry_run in (True, False):
        reply = await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=jobs, children=children, dry_run=dry_run))
        assert reply.removed == jobs[:1]
        assert [bool((await plane.log_store.read(NAMESPACE, job, 0)).entries) for job in jobs] == [dry_run, True]


async def test_a_removal_has_a_limit(plane):
    ids = [f"job{number}" for number in range(MAX_BATCH_JOBS + 1)]
    with pytest.raises(LimitExceeded, match="MAX_BATCH_JOBS"):
        await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=ids))


async def test_blobs_are_pruned_in_batches(plane, pruner, monkeypatch):
    monkeypatch.setattr("blixard.core.services.maintenance.pruner.BLOB_BATCH_SIZE", 2)
    for number in range(5):
        await plane.blobs.put(bytes([number]))
    with mock.patch.object(pruner, "_prune_blob_step") as step:
        await pruner.prune_blobs()
    assert [len(call.args[0]) for call in step.call_args_list] == [2, 2, 1]
