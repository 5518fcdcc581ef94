"""Durable steps, sleeps and signals: stored before the job hears of them, done once, and never lost whichever comes
first.
"""

from __future__ import annotations

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.storage.database import Statement
from blixard.domain.event import EventType
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_SIGNALS, MAX_STEP_BYTES, MAX_STEPS
from blixard.domain.state_machine import JobState
from blixard.domain.step import WHOLE_RESULT_BYTES, StepAnswer
from blixard.errors import InvalidRequest, InvalidTransition, JobNotFound, LeaseLost, LimitExceeded, StepChanged
from blixard.protocol.jobs import SignalRequest
from blixard.protocol.workers import JobCallRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, failed, make_spec, submit

SUSPENDED = Outcome(kind=OutcomeKind.SUSPENDED, started_at=1, finished_at=2, exit_code=0)
RETRIES = RetryPolicy(retries=3, delay=0, max_delay=0)


class Job:
    """One attempt, which speaks through the worker that holds it."""

    def __init__(self, plane: ControlPlane, worker: ScriptedWorker, ref: AttemptRef) -> None:
        self.plane, self.worker, self.ref = plane, worker, ref
        self.calls = 0

    async def call(self, kind: str, payload: list[object]) -> bytes:
        self.calls += 1
        request = JobCallRequest(
            ref=self.ref, number=self.calls, kind=kind, payload=msgspec.Raw(msgspec.json.encode(named(kind, payload)))
        )
        reply = await self.plane.workers.call(NAMESPACE, self.worker.session, request)
        return bytes(reply.payload)

    async def ask(self, kind: str, *payload: object) -> StepAnswer:
        return msgspec.json.decode(await self.call(kind, list(payload)), type=StepAnswer)

    async def suspend(self) -> None:
        await self.worker.finish(self.ref, SUSPENDED)


def named(kind: str, payload: list[object]) -> dict[str, object]:
    fields = {
        "step": ("position", "name"),
        "step_done": ("position", "name", "started_at", "value"),
        "sleep": ("position", "name", "seconds"),
        "wait": ("position", "name", "seconds"),
    }[kind]
    return dict(zip(fields, payload, strict=False))


async def begin(plane: ControlPlane, worker: ScriptedWorker) -> Job:
    return Job(plane, worker, await worker.claim_one())


async def signal(plane: ControlPlane, job_id: str, name: str, value: object = None, key: str | None = None) -> bool:
    request = SignalRequest(name=name, value=msgspec.Raw(msgspec.json.encode(value)), key=key)
    return (await plane.steps.signal(NAMESPACE, job_id, request)).is_new


async def test_a_step_is_kept_for_later_attempts(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    (job_id,) = await submit(plane, spec=make_spec(retry=RETRIES))
    job = await begin(plane, worker)
    assert not (await job.ask("step", 0, "charge")).is_over
    await job.call("step_done", [0, "charge", clock.now(), {"id": 7}])
    await job.call("step_done", [0, "charge", clock.now(), {"id": 8}])  # an answer was lost: the first one counts
    await worker.finish(job.ref, failed())
    again = await begin(plane, worker)
    assert again.ref.attempt == 2
    kept = await again.ask("step", 0, "charge")
    assert (kept.is_over, msgspec.json.decode(kept.value)) == (True, {"id": 7})
    (step,) = (await plane.queries.job(NAMESPACE, job_id)).steps
    assert (step.position, step.kind, step.name, step.attempt) == (0, "step", "charge", 1)


async def test_a_changed_step_is_told(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    await submit(plane)
    job = await begin(plane, worker)
    await job.call("step_done", [0, "charge", clock.now(), 1])
    for kind, name in (("step", "refund"), ("sleep", "sleep"), ("wait", "charge")):
        with pytest.raises(StepChanged, match="was step 'charge'"):
            await job.ask(kind, 0, name)


async def test_a_large_result_is_a_blob_that_is_kept_with_the_job(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    value = "x" * (WHOLE_RESULT_BYTES - 2)
    await job.call("step_done", [0, "big", clock.now(), value])
    (step,) = (await plane.queries.job(NAMESPACE, job_id)).steps
    assert step.blob is not None
    clock.advance(3 * 86_400)
    await plane.maintenance.prune_now()
    assert msgspec.json.decode((await job.ask("step", 0, "big")).value) == value
    with pytest.raises(LimitExceeded, match="MAX_STEP_BYTES"):
        await job.call("step_done", [1, "bigger", clock.now(), "x" * MAX_STEP_BYTES])
    await worker.finish(job.ref)
    clock.advance(30 * 86_400)
    await plane.maintenance.prune_now()
    for table in ("steps", "blob_refs", "job_signals"):
        assert (await plane.database.read(Statement("count", f"SELECT count(*) FROM {table}")))[0][0] == 0


async def test_a_sleeping_job_frees_its_slot_and_begins_again_when_it_is_time(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    assert not (await job.ask("sleep", 0, "sleep", 3600)).is_over
    await job.suspend()
    stored = await plane.queries.find_by_id(NAMESPACE, job_id)
    assert (stored.state, stored.metadata.failures, stored.metadata.lost) == (JobState.PENDING, 0, 0)
    why = await plane.queries.why(NAMESPACE, job_id)
    assert [reason.code for reason in why.reasons][:1] == ["sleeps"]
    assert await worker.claim() == []
    clock.advance(3601)
    await plane.maintenance.run_once()
    again = await begin(plane, worker)
    assert (await again.ask("sleep", 0, "sleep", 3600)).is_over
    await worker.finish(again.ref, completed())
    detail = await plane.queries.job(NAMESPACE, job_id)
    assert detail.state is JobState.COMPLETED
    assert [a.outcome for a in detail.attempts] == [OutcomeKind.SUSPENDED, OutcomeKind.COMPLETED]
    assert EventType.SUSPENDED in [event.type for event in await plane.queries.events(NAMESPACE, job_id)]


async def test_a_signal_wakes_the_job_that_waits_for_it(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    assert not (await job.ask("wait", 0, "approved", None)).is_over
    await job.suspend()
    why = await plane.queries.why(NAMESPACE, job_id)
    assert why.reasons[0].code == "waits_for_signal"
    assert "blixard signal" in why.reasons[0].unblock
    await signal(plane, job_id, "another", 1)
    assert await worker.claim() == []
    await signal(plane, job_id, "approved", {"by": "Ada"})
    again = await begin(plane, worker)
    heard = await again.ask("wait", 0, "approved", None)
    assert (heard.is_over, msgspec.json.decode(heard.value)) == (True, {"by": "Ada"})
    repeated = await again.ask("wait", 0, "approved", None)
    assert repeated == heard


async def test_a_signal_is_not_lost_whenever_it_comes(plane: ControlPlane, worker: ScriptedWorker) -> None:
    for moment in ("before the claim", "before the wait", "before the end", "after the end"):
        (job_id,) = await submit(plane)
        if moment == "before the claim":
            await signal(plane, job_id, "go", moment)
        job = await begin(plane, worker)
        if moment == "before the wait":
            await signal(plane, job_id, "go", moment)
        answer = await job.ask("wait", 0, "go", None)
        if not answer.is_over:
            if moment == "before the end":
                await signal(plane, job_id, "go", moment)
            await job.suspend()
            if moment == "after the end":
                await signal(plane, job_id, "go", moment)
            job = await begin(plane, worker)
            answer = await job.ask("wait", 0, "go", None)
        assert (answer.is_over, msgspec.json.decode(answer.value)) == (True, moment)
        await worker.finish(job.ref)


async def test_each_signal_is_heard_once_and_in_order(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane, spec=make_spec(retry=RETRIES))
    for number in range(3):
        assert await signal(plane, job_id, "tick", number, key=f"k{number}")
        assert not await signal(plane, job_id, "tick", "repeated", key=f"k{number}")
    job = await begin(plane, worker)
    heard = [msgspec.json.decode((await job.ask("wait", place, "tick", None)).value) for place in (0, 1)]
    await worker.finish(job.ref, failed())
    job = await begin(plane, worker)
    again = [msgspec.json.decode((await job.ask("wait", place, "tick", None)).value) for place in (0, 1, 2)]
    assert (heard, again) == ([0, 1], [0, 1, 2])
    assert not (await job.ask("wait", 3, "tick", None)).is_over


async def test_a_wait_times_out_and_stays_so(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    assert not (await job.ask("wait", 0, "go", 60)).is_over
    await job.suspend()
    clock.advance(61)
    await plane.maintenance.run_once()
    job = await begin(plane, worker)
    over = await job.ask("wait", 0, "go", 60)
    assert (over.is_over, over.is_timed_out) == (True, True)
    await signal(plane, job_id, "go", "late")
    assert (await job.ask("wait", 0, "go", 60)).is_timed_out
    assert msgspec.json.decode((await job.ask("wait", 1, "go", 60)).value) == "late"


async def test_who_says_that_it_waits_and_does_not_fails(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    await job.suspend()
    detail = await plane.queries.job(NAMESPACE, job_id)
    assert (detail.state, detail.outcome) == (JobState.FAILED, OutcomeKind.FAILED)


async def test_a_waiting_job_can_be_cancelled(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    await job.ask("wait", 0, "go", None)
    await job.suspend()
    await plane.commands.cancel_job(NAMESPACE, job_id)
    with pytest.raises(InvalidTransition):
        await signal(plane, job_id, "go")
    assert await worker.claim() == []


async def test_a_stale_attempt_changes_nothing(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    (job_id,) = await submit(plane, spec=make_spec(retry=RETRIES))
    stale = await begin(plane, worker)
    await worker.finish(stale.ref, failed())
    current = await begin(plane, worker)
    for kind, payload in (
        ("step_done", [0, "a", clock.now(), 1]),
        ("sleep", [0, "sleep", 5]),
        ("wait", [0, "go", None]),
    ):
        with pytest.raises(LeaseLost):
            await stale.call(kind, payload)
    assert (await plane.queries.job(NAMESPACE, job_id)).steps == []
    assert not (await current.ask("step", 0, "a")).is_over


async def test_what_is_wrong_is_refused(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    (job_id,) = await submit(plane)
    job = await begin(plane, worker)
    calls: list[tuple[str, list[object], str]] = [
        ("step", [MAX_STEPS, "x"], "MAX_STEPS"),
        ("step", [-1, "x"], "MAX_STEPS"),
        ("step", [0, ""], "printable"),
        ("step", [0, "a\nb"], "printable"),
        ("sleep", [0, "sleep", -1], "seconds must be between .* got -1"),
        ("sleep", [0, "sleep", 1e12], "seconds must be between .* got 1e"),
        ("wait", [0, "go", -5], "timeout must be between .* got -5"),
        ("step_done", [0, "x", "noon", 1], "payload"),
    ]
    for kind, payload, words in calls:
        with pytest.raises(InvalidRequest, match=words):
            await job.call(kind, payload)
    with pytest.raises(JobNotFound):
        await signal(plane, "nobody", "go")
    with pytest.raises(InvalidRequest, match="printable"):
        await signal(plane, job_id, "")
    with pytest.raises(LimitExceeded, match="MAX_SIGNAL_BYTES"):
        await signal(plane, job_id, "go", "x" * 70_000)
    await worker.finish(job.ref)
    with pytest.raises(InvalidTransition, match="completed"):
        await signal(plane, job_id, "go")


async def test_there_is_a_limit_to_signals(plane: ControlPlane) -> None:
    (job_id,) = await submit(plane)
    fill = Statement(
        "fill",
        "INSERT INTO job_signals (job, key, name, value, created_at) "
        "SELECT (SELECT seq FROM jobs WHERE id = :id), value, 'go', 'null', 1 FROM json_each(:numbers)",
    )
    numbers = msgspec.json.encode([str(n) for n in range(MAX_SIGNALS - 1)]).decode()
    await plane.database.write(fill, {"id": job_id, "numbers": numbers})
    await signal(plane, job_id, "go", key="last")
    with pytest.raises(LimitExceeded, match="MAX_SIGNALS"):
        await signal(plane, job_id, "go")
    assert not await signal(plane, job_id, "go", key="last")
