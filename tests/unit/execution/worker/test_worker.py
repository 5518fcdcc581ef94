"""The worker against a fake control plane: what it promises about leases, whatever happens to its calls."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest

from blixard.core.services.clock import SystemClock
from blixard.domain.grants import InputFile
from blixard.domain.job_io.job_call import ONE_WAY, JobCall, JobReply
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_CALL_BYTES, MAX_INLINE_RESULT_BYTES, MAX_OPEN_JOB_CALLS, MAX_RESULT_BYTES
from blixard.errors import Forbidden, NotSupportedHere
from blixard.execution.backends.contract import Execution, ExecutionObserver, OutputStream, StopReason
from blixard.execution.bundling.archive import archive_digest, pack
from blixard.execution.worker import session
from blixard.protocol.transport.problems import Problem
from blixard.testing.clock import FakeClock
from blixard.testing.fake_backend import FakeBackend, complete
from tests.unit.execution.worker.fakes import BulkFakeBackend, FakeGateway, Rig, command_spec, make_worker, running
from tests.waiting import PATIENCE


@pytest.fixture(autouse=True, params=[FakeBackend, BulkFakeBackend], ids=["each awaited", "submitted"])
def kind_of_backend(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """All of this holds for both kinds of backends."""
    monkeypatch.setattr(sys.modules[__name__], "FakeBackend", request.param)


def ref(job: str, attempt: int = 1) -> AttemptRef:
    return AttemptRef("default", job, attempt)


async def test_jobs_are_claimed_run_and_reported(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend()) as rig:
        gateway.submit("a", arguments=b"[1]")
        await gateway.until_ended("a")
        gateway.submit(*[f"j{n}" for n in range(500)])
        await gateway.until_ended(*gateway.jobs)
        assert all(gateway.kind(id_) == "completed" for id_ in gateway.jobs)
        ended = gateway.jobs["a"].ended
        assert ended is not None
        assert ended.outcome.result == msgspec.Raw(b"[1]")
        assert len(rig.backend.executed) == 501


async def test_numbers_rise_by_one_and_holding_is_listed_every_third_of_the_lease(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=0.6)
    clock = SystemClock()
    clock.boottime = lambda: 0.0  # type: ignore[method-assign]  # the lease does not lapse while this machine stalls
    async with running(tmp_path, gateway, FakeBackend(held=True), clock=clock) as rig:
        gateway.submit("a")
        await gateway.until(lambda: len([r for r in gateway.requests if r.holding == [ref("a")]]) >= 3)
        assert [r.number for r in gateway.requests] == list(range(1, len(gateway.requests) + 1))
        assert all(r.wait <= 0.2 for r in gateway.requests)
        rig.backend.finish("a")
        await gateway.until_ended("a")


async def test_a_lost_answer_is_asked_for_again_with_the_same_number_and_content(tmp_path: Path) -> None:
    gateway = FakeGateway()
    gateway.submit(*[f"j{n}" for n in range(50)])
    gateway.lose_replies = 5
    async with running(tmp_path, gateway, FakeBackend()):
        await gateway.until_ended(*gateway.jobs)
        await gateway.until(lambda: gateway.lost_replies == 5)
    by_number: dict[int, set[bytes]] = {}
    for request in gateway.requests:
        repeated = bool(by_number.get(request.number))
        assert request.again == repeated
        assert not (repeated and request.wait), "the time without an answer runs already"
        content = msgspec.structs.replace(request, again=False, wait=0.0)
        by_number.setdefault(request.number, set()).add(msgspec.json.encode(content))
    assert all(len(contents) == 1 for contents in by_number.values())
    assert gateway.lost_replies == 5
    assert all(job.attempt == 1 for job in gateway.jobs.values())


async def test_a_report_supersedes_the_parked_sync_at_once(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=300.0)  # a parked call would stay for 100 s
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=2)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: len(gateway.requests) >= 2)
        rig.backend.finish("a")
        await gateway.until_ended("a")
        await gateway.until(lambda: gateway.requests[-1].wait > 0)
        report = next(r for r in gateway.requests if r.finished)
        assert report.wait == 0
        assert report.seen == report.number - 2, "the parked one before it is not answered"


async def test_a_worker_waits_for_the_next_job_as_soon_as_a_short_one_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "LONG_POLL_DELAY", 10 * PATIENCE)
    gateway = FakeGateway(lease_seconds=20 * PATIENCE)
    async with running(tmp_path, gateway, FakeBackend()):
        for job in ("a", "b"):
            gateway.submit(job)
            await gateway.until_ended(job)
            await gateway.until(lambda: gateway.requests[-1].wait > 0)


async def test_started_attempts_are_reported_while_they_run(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: ref("a") in rig.backend.attempts)
        rig.backend.attempts[ref("a")].observer.started(1_234)
        await gateway.until(lambda: gateway.jobs["a"].started_at == 1_234)


async def test_finished_attempts_survive_a_server_that_is_away(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=60.0)
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: ref("a") in rig.backend.attempts)
        gateway.down = True
        gateway.ring()
        rig.backend.finish("a")
        await gateway.until_faults(4)
        gateway.down = False
        await gateway.until_ended("a")
        assert gateway.kind("a") == "completed"
        assert len(gateway.registrations) == 1


async def test_a_lease_that_lapses_by_boot_time_ends_the_jobs_and_opens_a_new_session(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=1.0)
    clock = FakeClock()
    async with running(tmp_path, gateway, FakeBackend(held=True), clock=clock) as rig:
        gateway.submit("a")
        await gateway.until(lambda: ref("a") in rig.backend.attempts)
        gateway.down = True
        clock.advance(1.01)
        await gateway.until(lambda: (ref("a"), StopReason.KILL) in rig.backend.interrupts)
        gateway.down = False
        await gateway.until(lambda: len(gateway.registrations) == 2)
        assert gateway.kind("a") == "lost"
        assert rig.backend.starts == 1
        gateway.submit("b")
        await gateway.until(lambda: gateway.jobs["b"].session == gateway.registrations[1].session)


@pytest.mark.parametrize("stops_first", [True, False])
async def test_stopping_worker_gives_up_with_its_lease(tmp_path, monkeypatch, stops_first):
    monkeypatch.setattr(session, "CLOSE_TIMEOUT", 0.01)
    gateway = FakeGateway(lease_seconds=1.0)
    clock = FakeClock()
    async with running(tmp_path, gateway, FakeBackend(held=True), clock=clock, grace=10 * PATIENCE) as rig:
        gateway.submit("a")
        await gateway.until(lambda: ref("a") in rig.backend.attempts)
        if stops_first:
            rig.worker.stop()
            await gateway.until(lambda: gateway.requests[-1].stopping)
        gateway.down = True
        clock.advance(1.01)
        await gateway.until(lambda: (ref("a"), StopReason.KILL) in rig.backend.interrupts)
        rig.worker.stop()
        await rig.finish()


async def test_jobs_go_on_while_nobody_can_renew_or_take_their_leases(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=1.0)
    clock = FakeClock()
    async with running(tmp_path, gateway, FakeBackend(held=True), clock=clock) as rig:
        gateway.submit("a")
        await gateway.until(lambda: ref("a") in rig.backend.attempts)
        gateway.full = True
        for _ in range(4):
            await gateway.until_faults(gateway.faults + 2)  # the second was sent after the clock was moved
            clock.advance(0.7)
        gateway.full = False
        rig.backend.finish("a")
        await gateway.until_ended("a")
        assert gateway.kind("a") == "completed"
        assert len(gateway.registrations) == 1


async def test_an_expired_session_ends_its_jobs_without_a_report(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: ref("a") in rig.backend.attempts)
        gateway.jobs["a"].session = "somebody else"
        gateway.expire()
        await gateway.until(lambda: len(gateway.registrations) == 2)
        assert (ref("a"), StopReason.KILL) in rig.backend.interrupts
        assert gateway.jobs["a"].ended is None
        assert gateway.registrations[0].session != gateway.registrations[1].session
        assert gateway.closed == []


async def test_a_lost_attempt_is_killed_and_not_reported(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=2)) as rig:
        gateway.submit("a", "b")
        await gateway.until(lambda: len(rig.backend.attempts) == 2)
        gateway.jobs["a"].session = "somebody else"
        gateway.lost = [ref("a")]
        gateway.ring()
        await gateway.until(lambda: (ref("a"), StopReason.KILL) in rig.backend.interrupts)
        rig.backend.finish("b")
        await gateway.until_ended("b")
        assert gateway.jobs["a"].ended is None


async def test_a_cancel_reaches_the_running_job(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, FakeBackend(held=True)):
        gateway.submit("a")
        await gateway.until(lambda: gateway.jobs["a"].session)
        gateway.cancel("a")
        await gateway.until_ended("a")
        assert gateway.kind("a") == "cancelled"


async def test_a_cancel_reaches_a_job_that_waits_for_its_blobs(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=300.0)

    async def never(digest: str, directory: Path) -> Path:
        await asyncio.Event().wait()
        return directory / digest

    gateway.fetch_blob = never  # type: ignore[method-assign]  # a store that hangs
    async with running(tmp_path, gateway, FakeBackend()):
        gateway.submit("a", arguments_blob="0" * 64)
        await gateway.until(lambda: gateway.jobs["a"].session)
        gateway.cancel("a")
        await gateway.until_ended("a")
        assert gateway.kind("a") == "cancelled"


async def test_a_cancel_that_takes_its_time_does_not_make_both_sides_spin(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        rig.backend.interrupt = lambda *_: None  # type: ignore[method-assign]  # a job that ignores SIGTERM
        gateway.cancel("a")
        before = len(gateway.requests)
        await asyncio.sleep(0.5)  # sleep: a window to count in: without pacing there are hundreds
        assert len(gateway.requests) - before < 20
        rig.backend.finish("a")
        await gateway.until_ended("a")


async def test_drain_finishes_what_runs_and_releases_the_rest(tmp_path: Path) -> None:
    gateway = FakeGateway()
    gateway.submit("a", "b")
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        rig.backend.slots = 1
        await gateway.until(lambda: rig.backend.attempts)
        gateway.drain = True
        gateway.ring()
        rig.backend.finish("a")
        await gateway.until_ended("a")
        assert gateway.kind("a") == "completed"
        async with asyncio.timeout(PATIENCE):
            await rig.run
        assert gateway.requests[-1].want == 0
        assert gateway.jobs["b"].ended is None
        assert rig.worker.has_drained
        assert len(gateway.closed) == 1


async def test_stop_releases_what_waits_and_finishes_what_runs(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=3)) as rig:
        gateway.submit("a", "b", "c")
        await gateway.until(lambda: len(rig.backend.attempts) == 3)
        waiting = rig.backend.attempts[ref("c")]
        waiting.is_running = False  # as if only two ran
        rig.worker.stop()
        await gateway.until_ended("c")
        assert gateway.kind("c") == "released"
        assert not rig.run.done()
        rig.backend.finish("a")
        rig.backend.finish("b")
        await rig.finish()
        assert gateway.kind("a") == gateway.kind("b") == "completed"
        assert gateway.closed == [gateway.registrations[0].session]
        assert rig.backend.stops == 1


async def test_stop_kills_what_outlives_the_grace_time(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True), grace=0.05) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        rig.worker.stop()
        await rig.finish()
        assert gateway.kind("a") == "released", "a stop costs the job nothing"


async def test_kill_ends_everything_at_once(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True), grace=3600.0) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        rig.worker.stop()
        rig.worker.stop()
        rig.worker.kill()
        rig.worker.kill()
        await rig.finish()
        assert gateway.kind("a") == "released", "a stop costs the job nothing"


async def test_a_killed_worker_leaves_even_when_the_server_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.execution.worker.session.CLOSE_TIMEOUT", 0.2)
    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        gateway.down = True
        rig.worker.kill()
        await rig.finish()
        assert gateway.faults
        assert gateway.jobs["a"].ended is None


@pytest.mark.parametrize("moment", ["before", "during"])
async def test_stop_before_and_during_start(tmp_path: Path, moment: str) -> None:
    gateway = FakeGateway()
    gateway.down = True
    worker = make_worker(tmp_path, gateway, FakeBackend())
    if moment == "before":
        worker.stop()
    run = asyncio.create_task(worker.run())
    await asyncio.sleep(0)
    worker.stop()
    async with asyncio.timeout(PATIENCE):
        await run
    assert gateway.registrations == []


async def test_registration_is_repeated_until_the_server_is_there_and_its_trouble_told_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    gateway = FakeGateway()
    gateway.down = True
    worker = make_worker(tmp_path, gateway, FakeBackend())
    run = asyncio.create_task(worker.run())
    await gateway.until_faults(3)
    async with asyncio.timeout(PATIENCE):
        gateway.down = False
        await worker.ready.wait()
        worker.stop()
        await run
    assert len(gateway.registrations) == 1
    assert gateway.registrations[0].session == gateway.closed[0]
    assert caplog.text.count("cannot register") == 1


async def test_a_worker_that_the_server_refuses_says_so(tmp_path: Path) -> None:
    gateway = FakeGateway()

    async def refuse(request: object) -> object:
        raise Forbidden("this token is no worker's")

    gateway.sync = refuse  # type: ignore[method-assign,assignment]  # a server that changed its mind
    worker = make_worker(tmp_path, gateway, FakeBackend())
    with pytest.raises(Forbidden, match="no worker's"):
        async with asyncio.timeout(PATIENCE):
            await worker.run()


async def test_a_host_that_can_run_nothing_is_named(tmp_path: Path) -> None:
    with pytest.raises(NotSupportedHere, match="disabled in this fake backend"):
        make_worker(tmp_path, FakeGateway(), FakeBackend(isolations=frozenset()))


async def test_only_isolations_that_the_host_gives_are_offered(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(isolations=frozenset({Isolation.MINIMAL}))):
        (isolations,) = gateway.registrations[0].offer.capabilities.values()
        assert isolations == (Isolation.MINIMAL,)


async def test_results_over_the_inline_limit_become_blobs(tmp_path: Path) -> None:
    sizes = {"at": MAX_INLINE_RESULT_BYTES, "over": MAX_INLINE_RESULT_BYTES + 1, "far": MAX_RESULT_BYTES + 1}

    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        text = b'"' + b"x" * (sizes[execution.ref.job_id] - 2) + b'"'
        return Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(text))

    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(script=script)):
        gateway.submit(*sizes)
        await gateway.until_ended(*sizes)
        at, over, far = (gateway.jobs[id_].ended for id_ in sizes)
        assert at
        assert over
        assert far
        assert at.outcome.result is not None
        assert over.outcome.result is None
        assert len(gateway.blobs[over.outcome.result_blob or ""]) == MAX_INLINE_RESULT_BYTES + 1
        assert far.outcome.kind is OutcomeKind.FAILED
        assert far.outcome.error is not None
        assert far.outcome.error.type == "ResultTooLarge"


async def test_a_bundle_is_fetched_and_unpacked_once_and_shared(tmp_path: Path) -> None:
    gateway = FakeGateway()
    bundle = pack({"code.py": b"def f(): ...\n"})
    digest = archive_digest(bundle)
    gateway.blobs[digest] = bundle
    large = gateway.add_blob(b"[1, 2, 3]")
    spec = command_spec(FunctionPayload(function="code:f", bundle=digest))
    seen: list[Path] = []

    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        path = execution.blobs[digest]
        assert (path / "code.py").read_text() == "def f(): ...\n"
        assert all(execution.blobs[i.digest].read_bytes() == b"[1, 2, 3]" for i in execution.inputs)
        seen.append(path)
        return Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(execution.arguments))

    async with running(tmp_path, gateway, FakeBackend(script=script)):
        gateway.submit(*[f"j{n}" for n in range(50)], spec=spec)
        gateway.submit("large", spec=spec, arguments_blob=large, inputs=(InputFile(path="in.json", digest=large),))
        await gateway.until_ended(*gateway.jobs)
        assert all(gateway.kind(id_) == "completed" for id_ in gateway.jobs)
        ended = gateway.jobs["large"].ended
        assert ended is not None
        assert ended.outcome.result == msgspec.Raw(b"[1, 2, 3]")
    assert len(set(seen)) == 1
    assert sorted(gateway.fetches) == sorted([digest, large])


async def test_a_missing_blob_fails_the_job_and_says_which(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend()):
        gateway.submit("a", arguments_blob="7" * 64)
        await gateway.until_ended("a")
        ended = gateway.jobs["a"].ended
        assert ended is not None
        assert ended.outcome.error is not None
        assert (ended.outcome.kind, ended.outcome.error.type) == (OutcomeKind.FAILED, "BlobNotFound")
        assert "7" * 64 in ended.outcome.error.message
        assert not ended.outcome.error.retryable


async def test_oversized_arguments_fail_the_job(tmp_path):
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend()):
        digest = await gateway.put_blob(b" " * MAX_CALL_BYTES + b"[]")
        gateway.submit("a", arguments_blob=digest)
        await gateway.until_ended("a")
    error = gateway.jobs["a"].ended.outcome.error
    assert (error.type, error.retryable) == ("LimitExceeded", False)


@pytest.mark.parametrize("is_cached", [False, True])
async def test_oversized_results_are_not_loaded(tmp_path, monkeypatch, is_cached):
    gateway = FakeGateway()
    digest = gateway.add_blob(b"1" * (MAX_CALL_BYTES // 30))
    results = [{"job": "part", "path": (0, index), "blob": digest} for index in range(31)]
    async with running(tmp_path, gateway, FakeBackend()):
        if is_cached:
            gateway.submit("fits", results=results[:2])
            await gateway.until_ended("fits")
            assert gateway.jobs["fits"].ended.outcome.error is None
        monkeypatch.setattr("blixard.execution.worker.attempt_runner.bind_results", lambda *_: b"[]")
        gateway.submit("merge", results=results)
        await gateway.until_ended("merge")
    assert "MAX_CALL_BYTES" in gateway.jobs["merge"].ended.outcome.error.message
    assert len(gateway.fetches) == is_cached


async def test_a_backend_that_breaks_costs_one_job_only(tmp_path: Path) -> None:
    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        if execution.ref.job_id == "bad":
            raise RuntimeError("our bug")
        return Outcome(kind=OutcomeKind.COMPLETED)

    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(script=script)):
        gateway.submit("bad", "good")
        await gateway.until_ended("bad", "good")
        assert (gateway.kind("bad"), gateway.kind("good")) == ("lost", "completed")


async def test_output_is_stored_before_the_end_is_reported(tmp_path: Path) -> None:
    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        observer.output(1, OutputStream.STDOUT, b"one\n")
        observer.output(2, OutputStream.STDERR, b"two\n")
        return Outcome(kind=OutcomeKind.COMPLETED, output_bytes=8)

    gateway = FakeGateway()
    gateway.lose_log_replies = 3
    async with running(tmp_path, gateway, FakeBackend(script=script)):
        gateway.submit("a", "b")
        await gateway.until_ended("a", "b")
    for id_ in ("a", "b"):
        records = [r for batch in gateway.logs[ref(id_)] for r in batch.records]
        assert [(r.stream, r.data) for r in records] == [("stdout", b"one\n"), ("stderr", b"two\n")]
        assert gateway.logs[ref(id_)][-1].ended
        assert gateway.history.index(f"log {id_}") < gateway.history.index(f"finish {id_}")
    assert gateway.faults == 3


async def test_sized_jobs_do_not_run_together_beyond_the_workers_size(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=4), cpus=2.0) as rig:
        gateway.submit("a", "b", spec=command_spec(cpus=1.5))
        gateway.submit("c")
        await gateway.until(lambda: {r.job_id for r in rig.backend.attempts} == {"a", "c"})
        rig.backend.finish("a")
        await gateway.until(lambda: ref("b") in rig.backend.attempts)
        rig.backend.finish("b")
        await gateway.until_ended("a", "b")


def speaks(*calls: JobCall) -> Callable[[Execution, ExecutionObserver], Outcome]:
    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        for call in calls:
            observer.called(call)
        return complete(execution, observer)

    return script


async def until_replied(rig: Rig, count: int) -> dict[int, JobReply]:
    async with asyncio.timeout(PATIENCE):
        await rig.backend.until(lambda: len(rig.backend.replies) >= count)
    return {reply.number: reply for _, reply in rig.backend.replies}


async def observer_of(rig: Rig) -> ExecutionObserver:
    """Return who listens to the job "a", as soon as it runs."""
    async with asyncio.timeout(PATIENCE):
        await rig.backend.until(lambda: ref("a") in rig.backend.attempts)
    return rig.backend.attempts[ref("a")].observer


def problem_from_error(reply: JobReply) -> Problem:
    assert reply.problem is not None
    return msgspec.json.decode(reply.problem, type=Problem)


async def test_what_a_job_asks_is_passed_on_and_answered(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        observer = await observer_of(rig)
        gateway.down = True
        observer.called(JobCall(1, "store", b'{"x":1}'))
        await gateway.until_faults(1)
        gateway.down = False
        observer.called(JobCall(2, "extend", b"5"))
        observer.called(JobCall(3, "extend", b'"x"'))
        replies = await until_replied(rig, 3)
        assert replies[1] == JobReply(1, b'{"x":1}')
        assert replies[2] == JobReply(2, b"null")
        assert problem_from_error(replies[3]).code == "invalid_request"
        assert rig.backend.extensions == [(ref("a"), 5.0)]
        assert [(call.number, call.kind) for call in gateway.calls] == [(1, "store")]
        rig.backend.finish("a")
        await gateway.until_ended("a")


async def test_no_workflow_waits_in_place_on_a_stopping_worker(tmp_path: Path) -> None:
    gateway = FakeGateway()
    poll = b'{"ids":["child"],"seconds":0.5}'
    async with running(tmp_path, gateway, FakeBackend(held=True), grace=PATIENCE) as rig:
        gateway.submit("a")
        observer = await observer_of(rig)
        observer.called(JobCall(1, "workflow_poll", poll))
        await until_replied(rig, 1)
        rig.worker.stop()
        observer.called(JobCall(2, "workflow_poll", poll))
        observer.called(JobCall(3, "workflow_poll", b"7"))
        await until_replied(rig, 3)
        rig.backend.finish("a")
        await gateway.until_ended("a")
    assert [bytes(call.payload) for call in gateway.calls] == [poll, b'{"ids":["child"],"seconds":0.0}', b"7"]


@pytest.mark.parametrize(
    ("options", "can_pause"),
    [
        ({}, True),
        ({"timeout": PATIENCE * 3}, True),
        ({"timeout": PATIENCE / 2}, False),
        ({"total_timeout": 3600}, False),
        ({"at_most_once": True}, False),
        ({"heartbeat_timeout": 60}, False),
    ],
    ids=str,
)
async def test_replies_announce_a_shutdown(tmp_path, options, can_pause):
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True), grace=PATIENCE) as rig:
        gateway.submit("a", spec=msgspec.structs.replace(command_spec(), **options))
        observer = await observer_of(rig)
        rig.worker.stop()
        observer.called(JobCall(1, "store"))
        reply = (await until_replied(rig, 1))[1]
        rig.backend.finish("a")
    assert (reply.shutdown is not None) == can_pause


async def test_a_reply_frees_the_place_of_its_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        observer = await observer_of(rig)
        store_reply = rig.backend.reply

        def call_again(attempt, reply):
            store_reply(attempt, reply)
            if reply.number <= MAX_OPEN_JOB_CALLS:
                call = JobCall(reply.number + MAX_OPEN_JOB_CALLS, "store")
                asyncio.get_running_loop().call_soon(observer.called, call)

        monkeypatch.setattr(rig.backend, "reply", call_again)
        for number in range(1, MAX_OPEN_JOB_CALLS + 1):
            observer.called(JobCall(number, "store"))
        replies = await until_replied(rig, 2 * MAX_OPEN_JOB_CALLS)
        assert not any(reply.problem for reply in replies.values())
        rig.backend.finish("a")


async def test_only_so_many_calls_of_a_job_are_open(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        observer = await observer_of(rig)
        for number in range(1, MAX_OPEN_JOB_CALLS + 3):
            observer.called(JobCall(number, "store"))
        replies = await until_replied(rig, MAX_OPEN_JOB_CALLS + 2)
        refused = [number for number, reply in replies.items() if reply.problem is not None]
        assert refused == [MAX_OPEN_JOB_CALLS + 1, MAX_OPEN_JOB_CALLS + 2]
        assert problem_from_error(replies[refused[0]]).code == "limit_exceeded"
        rig.backend.finish("a")
        await gateway.until_ended("a")


async def test_what_a_job_has_told_is_through_before_its_end_is_reported(tmp_path: Path) -> None:
    gateway = FakeGateway()
    backend = FakeBackend(script=speaks(JobCall(ONE_WAY, "one"), JobCall(7, "asked in vain"), JobCall(ONE_WAY, "two")))
    async with running(tmp_path, gateway, backend):
        gateway.submit("a")
        await gateway.until_ended("a")
        assert gateway.kind("a") == "completed"
        assert {"one", "two"} <= {call.kind for call in gateway.calls}
        assert not backend.replies


async def test_calls_of_a_lost_attempt_are_dropped(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        observer = await observer_of(rig)
        observer.called(JobCall(1, "store"))
        assert (await until_replied(rig, 1))[1].problem is None
        gateway.jobs["a"].session = None  # it belongs to somebody else, and nobody has told us yet
        observer.called(JobCall(2, "store"))
        assert problem_from_error((await until_replied(rig, 2))[2]).code == "lease_lost"
        gateway.lost.append(ref("a"))
        gateway.ring()
        await gateway.until(lambda: not rig.backend.attempts)
        observer.called(JobCall(3, "store"))
    assert len(rig.backend.replies) == 2


def has_reported(gateway: FakeGateway, done: float) -> bool:
    return done in [report.done for request in gateway.requests for report in request.progress]


async def test_progress_is_reported_about_once_a_second_and_only_the_newest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "PROGRESS_SECONDS", 0.2)
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        observer = await observer_of(rig)
        began = time.monotonic()
        for round_ in range(3):
            for n in range(500):
                observer.called(JobCall(ONE_WAY, "progress", f'{{"done":{round_ * 500 + n}}}'.encode()))
            await gateway.until(partial(has_reported, gateway, round_ * 500 + 499.0))
        reports = [p.done for r in gateway.requests for p in r.progress]
        assert len(reports) <= 2 + (time.monotonic() - began) / 0.2
        observer.called(JobCall(ONE_WAY, "progress", b'{"done":-1}'))  # not of our code: changes nothing
        observer.called(JobCall(ONE_WAY, "progress", b'{"done":"x"}'))
        observer.called(JobCall(ONE_WAY, "progress", b'{"done":2000,"note":"last"}'))
        rig.backend.finish("a")
        await gateway.until_ended("a")
        last = [p for r in gateway.requests for p in r.progress][-1]
        assert (last.done, last.note) == (2000.0, "last")
        with_end = next(r for r in gateway.requests if r.finished)
        assert last in with_end.progress or last.done in [
            p.done for r in gateway.requests[: gateway.requests.index(with_end)] for p in r.progress
        ]


async def test_the_total_timeout_ends_what_runs_by_the_workers_own_clock(tmp_path: Path) -> None:
    gateway = FakeGateway()
    clock = FakeClock()
    spec = msgspec.structs.replace(command_spec(), total_timeout=60.0)
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=2), clock=clock) as rig:
        gateway.submit("long", spec=spec, time_left=60.0)
        async with asyncio.timeout(PATIENCE):
            await rig.backend.until(lambda: ref("long") in rig.backend.attempts)
        clock.jump(24 * 3600)  # the time of day says nothing about how long a job has run
        gateway.submit("short", spec=spec, time_left=0.05)
        await gateway.until_ended("short")
        ended = gateway.jobs["short"].ended
        assert ended is not None
        assert ended.outcome.kind is OutcomeKind.TIMED_OUT
        assert ended.outcome.error is not None
        assert (ended.outcome.error.type, ended.outcome.error.retryable) == ("TotalTimedOut", False)
        assert gateway.jobs["long"].ended is None
        rig.backend.finish("long")
        await gateway.until_ended("long")
        assert gateway.kind("long") == "completed"


async def test_what_has_no_time_left_ends_unstarted_and_is_not_given_back(tmp_path: Path) -> None:
    """Given back it would be claimed again at once, by one worker after the other."""
    gateway = FakeGateway()
    spec = msgspec.structs.replace(command_spec(cpus=1.0), total_timeout=60.0)
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=3), cpus=1.0) as rig:
        gateway.submit("first", spec=spec, time_left=60.0)
        gateway.submit("late", spec=spec, time_left=-1.0)
        gateway.submit("waiting", spec=spec, time_left=0.05)  # for the cpu
        await gateway.until_ended("late", "waiting")
        assert {gateway.kind("late"), gateway.kind("waiting")} == {"timed_out"}
        assert [execution.ref for execution in rig.backend.executed] == [ref("first")]


@pytest.mark.parametrize(("kind", "retryable"), [("Busy", True), ("ValueError", False)])
async def test_a_failure_is_judged_by_the_jobs_policy(tmp_path: Path, kind: str, *, retryable: bool) -> None:
    def fail(execution: Execution, observer: ExecutionObserver) -> Outcome:
        error = AttemptError(type=kind, message="no", classes=(f"jobs.{kind}", "Exception"))
        return msgspec.structs.replace(
            complete(execution, observer), kind=OutcomeKind.FAILED, exit_code=1, result=None, error=error
        )

    gateway = FakeGateway()
    spec = msgspec.structs.replace(command_spec(), retry=RetryPolicy(retries=3, retry_on=("Busy",)))
    async with running(tmp_path, gateway, FakeBackend(script=fail)):
        gateway.submit("a", spec=spec)
        await gateway.until_ended("a")
        ended = gateway.jobs["a"].ended
        assert ended is not None
        assert ended.outcome.error is not None
        assert ended.outcome.error.retryable is retryable


async def test_a_worker_that_lives_takes_work_after_every_kind_of_trouble(tmp_path: Path) -> None:
    """Hatchet 1796: a worker that heartbeats and takes no work, since it believes that its slots are taken."""
    gateway = FakeGateway(lease_seconds=60.0)
    async with running(tmp_path, gateway, FakeBackend(slots=2), prefetch=4) as rig:

        async def works(trouble: str) -> None:
            ids = [f"{trouble}-{number}" for number in range(20)]
            gateway.submit(*ids)
            await gateway.until_ended(*ids)

        await works("none")
        for _ in range(3):  # claims whose answers are lost count as wanted until they are repeated
            gateway.lose_replies = 2
            await works(f"lost-answers-{gateway.lost_replies}")
        assert gateway.lost_replies >= 2
        faults = gateway.faults
        gateway.down = True
        gateway.submit(*[f"away-{number}" for number in range(5)])
        await gateway.until_faults(faults + 2)
        gateway.down = False
        await works("server-away")
        gateway.expire()
        await works("session-expired")
        assert len(gateway.registrations) == 2
        for index, id_ in enumerate(gateway.jobs):  # one that is cancelled while it is claimed gives its slot back, too
            assert gateway.kind(id_) == "completed", index
        rig.backend.held = True
        gateway.submit("cancelled", "lost")
        async with asyncio.timeout(PATIENCE):
            await rig.backend.until(lambda: {"cancelled", "lost"} <= {ref.job_id for ref in rig.backend.attempts})
        gateway.cancel("cancelled")
        await gateway.until_ended("cancelled")
        gateway.lost.append(ref("lost"))
        gateway.jobs["lost"].session = None
        gateway.jobs["lost"].ended = gateway.jobs["cancelled"].ended
        gateway.ring()
        async with asyncio.timeout(PATIENCE):
            await rig.backend.until(lambda: not rig.backend.attempts)
        rig.backend.held = False
        await works("cancelled-and-lost")
