"""The store keeps types beside values, and knows which runs are old."""

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.domain.job import NewJob
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.placement import RELEASED_LABELS
from blixard.domain.rules.run_age import RunAge
from blixard.domain.schedule import Schedule, Timing
from blixard.errors import LimitExceeded
from blixard.protocol.jobs import SignalRequest
from blixard.protocol.schedules import PutScheduleRequest
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, completed, failed, make_spec, submit

TYPES = '[{"0":"Decimal"},{}]'
DECIMAL = '"Decimal"'
LABELS_OF_0_9 = msgspec.json.encode(dict.fromkeys(RELEASED_LABELS, "yes")).decode()


async def ask(worker, ref, kind, payload):
    request = JobCallRequest(ref=ref, number=1, kind=kind, payload=msgspec.Raw(msgspec.json.encode(payload)))
    return msgspec.json.decode((await worker.plane.workers.call(NAMESPACE, worker.session, request)).payload)


async def execute(plane, sql):
    return await plane.database.write(Statement("test", sql), {})


async def send_decimal(plane, job_id):
    await plane.steps.signal(NAMESPACE, job_id, SignalRequest(name="n", value=msgspec.Raw(b'"1"'), types=DECIMAL))


def with_types(outcome):
    return msgspec.structs.replace(outcome, types=DECIMAL)


async def test_types_are_no_part_of_a_job_s_identity(plane, worker):
    await submit(plane, id="plain", arguments=[["1"], {}])
    await submit(plane, id="typed", arguments=[["1"], {}], types=TYPES)
    plane.clock.advance(1)
    await submit(plane, id="plain", arguments=[["1"], {}], types=TYPES)
    await submit(plane, id="typed", arguments=[["1"], {}])
    assert [(job.ref.job_id, job.types) for job in await worker.claim(5)] == [("plain", None), ("typed", TYPES)]


async def test_a_schedule_gains_types_without_a_conflict(plane, worker):
    for types in (None, TYPES):
        job = NewJob(arguments=msgspec.Raw(b'[["1"],{}]'), types=types)
        schedule = Schedule(spec=make_spec(), timing=Timing(every=60), job=job)
        view = await plane.schedules.put(NAMESPACE, "nightly", PutScheduleRequest(schedule=schedule))
    assert view.job.types == TYPES
    plane.clock.advance(61)
    await plane.maintenance.run_once()
    assert [job.types for job in await worker.claim()] == [TYPES]


async def test_a_result_has_only_the_types_of_its_own_attempt(plane, worker):
    [job_id] = await submit(plane, spec=make_spec(retry=RetryPolicy(retries=1, delay=0, jitter=0)))
    await worker.finish(await worker.claim_one(), with_types(failed()))
    await worker.finish(await worker.claim_one(), completed(b'"1"'))
    [result] = await plane._core.repositories.jobs.results(NAMESPACE, [job_id])
    assert (result.attempt, result.types) == (2, None)


async def test_types_are_limited_and_deleted_with_their_job(plane, worker):
    with pytest.raises(LimitExceeded, match="MAX_TYPES_BYTES"):
        await submit(plane, types="x" * 70_000)
    await submit(plane, types=TYPES)
    await worker.finish(await worker.claim_one(), with_types(completed()))
    count = Statement("count", "SELECT (SELECT count(*) FROM argument_types), (SELECT count(*) FROM result_types)")
    assert [tuple(row) for row in await plane.database.read(count)] == [(1, 1)]
    await execute(plane, "DELETE FROM jobs")
    assert [tuple(row) for row in await plane.database.read(count)] == [(0, 0)]


async def test_a_claim_has_the_types_of_other_jobs_results(plane, worker):
    [source] = await submit(plane)
    await worker.finish(await worker.claim_one(), with_types(completed(b'"1"')))
    await submit(plane, after=[{"job": source}], results=[{"job": source, "path": [0, 0]}])
    [claim] = await worker.claim()
    assert (claim.age, claim.results[0].types) == (RunAge.CURRENT, DECIMAL)


async def test_steps_and_signals_keep_their_types(plane, worker):
    [job_id] = await submit(plane, spec=make_spec(retry=RetryPolicy(retries=1, delay=0, jitter=0)))
    ref = await worker.claim_one()
    await ask(worker, ref, "step_done", {"position": 0, "name": "a", "started_at": 0, "value": "1", "types": DECIMAL})
    await worker.finish(ref, failed())
    await send_decimal(plane, job_id)
    ref = await worker.claim_one()
    assert (await ask(worker, ref, "step", {"position": 0, "name": "a"}))["types"] == DECIMAL
    assert (await ask(worker, ref, "wait", {"position": 1, "name": "n"}))["types"] == DECIMAL


async def test_a_run_that_a_worker_of_0_9_has_begun_stays_old(plane, worker):
    await submit(plane, spec=make_spec(retry=RetryPolicy(retries=1, delay=0, jitter=0)))
    ref = await worker.claim_one()
    await execute(plane, f"UPDATE sessions SET offer = json_set(offer, '$.labels', json('{LABELS_OF_0_9}'))")
    await worker.finish(ref, failed())
    await (new := ScriptedWorker(plane, "session_new", OFFER)).register()
    assert [job.age for job in await new.claim()] == [RunAge.BEGUN_EARLIER]


async def test_a_job_of_an_earlier_release_keeps_its_conversions_and_passes_them_on(plane, worker):
    [stored] = await submit(plane)
    await execute(plane, "UPDATE old_jobs SET last_job = (SELECT max(seq) FROM jobs)")
    await send_decimal(plane, stored)
    [claim] = await worker.claim()
    assert "types" not in await ask(worker, claim.ref, "wait", {"position": 0, "name": "n"})
    await ask(worker, claim.ref, "submit", {"function": "jobs:child", "arguments": [[], {}], "key": "a"})
    await submit(plane)
    ages = [job.age for job in (claim, *await worker.claim(2))]
    assert ages == [RunAge.STORED_EARLIER, RunAge.STORED_EARLIER, RunAge.CURRENT]


async def test_jobs_are_old_if_they_were_stored_while_a_node_was(plane, worker):
    await execute(
        plane,
        "INSERT INTO nodes (id, raft, api, http, key, version, joined_at) VALUES (9, 'a', 'b', 'c', 'd', '0.9.0', 0)",
    )
    await submit(plane, 2)
    assert [job.age for job in await worker.claim()] == [RunAge.STORED_EARLIER]
    await execute(plane, "UPDATE nodes SET version = '0.10.0' WHERE id = 9")
    await submit(plane)
    await execute(plane, "UPDATE nodes SET version = '0.10.1' WHERE id = 9")
    assert [job.age for job in await worker.claim(2)] == [RunAge.STORED_EARLIER, RunAge.CURRENT]
