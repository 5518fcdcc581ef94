"""What generators yield: stored in order, read as it comes, kept over attempts and restarts."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.storage.database import Statement
from blixard.domain.identifiers.short_ids import shorten_id
from blixard.domain.job_io.stream import MAX_BATCH_ITEMS, ChangeKind, StreamChange, StreamValue
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_STREAM_BYTES, MAX_STREAM_VALUE_BYTES, MAX_STREAM_VALUES
from blixard.errors import InvalidRequest, JobNotFound, LeaseLost, LimitExceeded, StreamRestarted
from blixard.protocol.jobs import StreamPage
from blixard.protocol.workers import JobCallRequest, StreamBatch, StreamReply
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, call, failed, make_spec, submit

RETRIES = RetryPolicy(retries=3, delay=0, max_delay=0)


async def put(plane: ControlPlane, worker: ScriptedWorker, ref: AttemptRef, position: int, value: object) -> None:
    payload = msgspec.Raw(msgspec.json.encode({"position": position, "value": value}))
    request = JobCallRequest(ref=ref, number=position + 1, kind="yield", payload=payload)
    await plane.workers.call(NAMESPACE, worker.session, request)


async def read(plane: ControlPlane, job_id: str, after: int = 0, wait: float = 0.0) -> StreamPage:
    return (await plane.streams.read(plane.queries, NAMESPACE, job_id, after=after, wait=wait)).page


def values(page: StreamPage) -> list[object]:
    return [msgspec.json.decode(value) for value in page.values]


async def test_values_are_read_in_order_as_they_come(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    reading = asyncio.create_task(read(plane, job_id, wait=30.0))
    await put(plane, worker, ref, 0, {"n": 0})
    first = await reading
    assert (values(first), first.position, first.ended) == ([{"n": 0}], 1, False)
    await put(plane, worker, ref, 1, "one")
    await put(plane, worker, ref, 1, "repeated")  # its answer was lost
    await worker.finish(ref)
    rest = await read(plane, job_id, after=first.position)
    assert (values(rest), rest.position, rest.ended) == (["one"], 2, True)
    assert (await read(plane, job_id, after=2, wait=30.0)).ended


async def test_a_new_attempt_begins_anew_and_the_reader_goes_on_at_its_place(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(retry=RETRIES))
    ref = await worker.claim_one()
    for position in range(2):
        await put(plane, worker, ref, position, position)
    await worker.finish(ref, failed())
    assert values(await read(plane, job_id)) == [0, 1]
    again = await worker.claim_one()
    for position in range(3):
        await put(plane, worker, again, position, position)
    page = await read(plane, job_id, after=2)
    assert (values(page), page.attempt) == ([2], 2)
    with pytest.raises(LimitExceeded):
        await put(plane, worker, again, MAX_STREAM_VALUES, 1)


async def test_only_the_holder_of_the_lease_can_add(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    await worker.finish(ref)
    with pytest.raises(LeaseLost):
        await put(plane, worker, ref, 0, "late")
    assert values(await read(plane, job_id)) == []


async def test_what_is_wrong_or_too_much_is_refused(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    with pytest.raises(LimitExceeded, match="MAX_STREAM_VALUE_BYTES"):
        await put(plane, worker, ref, 0, "x" * MAX_STREAM_VALUE_BYTES)
    with pytest.raises(LimitExceeded, match="MAX_STREAM_VALUES"):
        await put(plane, worker, ref, MAX_STREAM_VALUES, 1)
    await put(plane, worker, ref, 0, "first")
    await plane.database.write(
        Statement("fill", "UPDATE job_streams SET held_bytes = :total"), {"total": MAX_STREAM_BYTES - 4}
    )
    await put(plane, worker, ref, 1, "ab")
    with pytest.raises(LimitExceeded, match="MAX_STREAM_BYTES"):
        await put(plane, worker, ref, 2, "x")
    with pytest.raises(JobNotFound):
        await read(plane, "nobody")
    for after, wait in ((-1, 0.0), (0, -1.0), (0, 61.0)):
        with pytest.raises(InvalidRequest):
            await read(plane, job_id, after=after, wait=wait)


async def test_streams_go_with_their_job(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    await submit(plane)
    ref = await worker.claim_one()
    await put(plane, worker, ref, 0, "first")
    await worker.finish(ref)
    clock.advance(30 * 86_400)
    await plane.maintenance.prune_now()
    for table in ("job_streams", "stream_owners", "stream_entries", "stream_withdrawals"):
        assert not await plane.database.read(Statement("rows", f"SELECT 1 FROM {table}"))


async def test_values_are_read_by_an_abbreviated_id(plane, worker):
    (job_id,) = await submit(plane)
    await put(plane, worker, await worker.claim_one(), 0, "one")
    assert shorten_id(job_id) != job_id
    assert values(await read(plane, shorten_id(job_id))) == ["one"]


def emitted(ref, *items, number=1):
    encoded = [StreamValue(msgspec.Raw(msgspec.json.encode(item))) for item in items]
    return StreamBatch(ref, number, [StreamChange(ChangeKind.VALUES, "step 0", None, encoded)])


async def test_a_refused_attempt_does_not_affect_the_others(plane, worker):
    await submit(plane, 3)
    full, ended, other = [job.ref for job in await worker.claim(3)]
    await plane.streams.change(worker.session, [emitted(full, "first")])
    await plane.database.write(Statement("fill", f"UPDATE job_streams SET held_values = {MAX_STREAM_VALUES}"), {})
    await worker.finish(ended)
    batches = [emitted(ref, "next", number=2) for ref in (full, ended, other)]
    assert await plane.streams.change(worker.session, batches) == StreamReply(full=[full], lost=[ended])
    assert [values(await read(plane, ref.job_id)) for ref in (full, ended, other)] == [["first"], [], ["next"]]
    with pytest.raises(LimitExceeded):
        await plane.streams.change(worker.session, [emitted(other, *range(MAX_BATCH_ITEMS + 1), number=3)])


async def test_a_run_that_continues_for_ever_keeps_a_bounded_stream(plane, worker):
    (job_id,) = await submit(plane, spec=make_spec(workflow=True))
    per_history = MAX_STREAM_BYTES // MAX_STREAM_VALUE_BYTES - 6
    for letter in "ab":
        ref = await worker.claim_one()
        batch = emitted(ref, *[letter * (MAX_STREAM_VALUE_BYTES - 2)] * per_history)
        assert await plane.streams.change(worker.session, [batch]) == StreamReply()
        await call(plane, worker, ref, "workflow_continue", {"arguments": [[], {}]})
        await worker.finish(ref, Outcome(kind=OutcomeKind.SUSPENDED))
    assert "".join(value[0] for value in values(await read(plane, job_id))) == "a" * 6 + "b" * 10
    assert (await read(plane, job_id, after=per_history)).values
    with pytest.raises(StreamRestarted):
        await read(plane, job_id, after=1)
