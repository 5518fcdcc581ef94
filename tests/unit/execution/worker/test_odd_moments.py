"""A worker whose jobs are lost or cancelled at odd moments, and whose server is away meanwhile."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from blixard.domain.job_io.job_call import ONE_WAY, JobCall
from blixard.domain.lease import AttemptRef, SyncReply, SyncRequest
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.rules.limits import MAX_INLINE_RESULT_BYTES
from blixard.execution.backends.contract import Execution, ExecutionObserver
from blixard.execution.worker import session
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import BulkFakeBackend, FakeGateway, command_spec, make_worker, running
from tests.waiting import PATIENCE


def ref(job: str) -> AttemptRef:
    return AttemptRef("default", job, 1)


async def test_progress_of_a_job_that_is_lost_meanwhile_does_not_make_both_sides_spin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "PROGRESS_SECONDS", 0.01)
    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=2)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        observer = rig.backend.attempts[ref("a")].observer
        gateway.down = True
        observer.started(1_234)  # its report is on its way while progress comes
        await gateway.until_faults(1)
        observer.called(JobCall(ONE_WAY, "progress", b'{"done":1}'))
        await asyncio.sleep(0.1)  # sleep: until it is due; the report on its way holds it up
        gateway.jobs["a"].session = None
        gateway.jobs["a"].cancelled = True
        gateway.lost.append(ref("a"))
        gateway.down = False
        await gateway.until(lambda: not rig.backend.attempts)
        before = len(gateway.requests)
        await asyncio.sleep(0.5)  # sleep: a window to count in: without a pause there are hundreds
        assert len(gateway.requests) - before < 20


async def test_a_killed_worker_leaves_what_a_talkative_job_has_left_when_the_server_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.execution.worker.session.CLOSE_TIMEOUT", 0.2)

    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        gateway.down = True
        observer.called(JobCall(ONE_WAY, "one"))
        result = msgspec.Raw(b'"' + b"x" * MAX_INLINE_RESULT_BYTES + b'"')
        return Outcome(kind=OutcomeKind.COMPLETED, result=result)

    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, FakeBackend(script=script)) as rig:
        gateway.submit("a")
        await gateway.until_faults(2)
        rig.worker.kill()
        await rig.finish()


async def test_a_sized_job_starts_when_the_one_before_it_that_did_not_fit_is_cancelled(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=4), cpus=2.0) as rig:
        gateway.submit("runs", spec=command_spec(cpus=1.0))
        gateway.submit("large", spec=command_spec(cpus=2.0))
        gateway.submit("small", spec=command_spec(cpus=1.0))
        await gateway.until(lambda: gateway.jobs["small"].session and ref("runs") in rig.backend.attempts)
        assert ref("small") not in rig.backend.attempts
        gateway.cancel("large")
        await gateway.until_ended("large")
        async with asyncio.timeout(PATIENCE):
            await rig.backend.until(lambda: ref("small") in rig.backend.attempts)


async def test_a_fault_of_ours_ends_the_worker_instead_of_leaving_it_there_for_ever(tmp_path: Path) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=2)) as rig:
        gateway.submit("a", "b")
        await gateway.until(lambda: len(rig.backend.attempts) == 2)

        async def break_down(request: SyncRequest) -> SyncReply:
            raise RuntimeError("a bug")

        gateway.sync = break_down  # type: ignore[method-assign]  # what nobody has thought of
        rig.backend.finish("a")
        await asyncio.wait([rig.run], timeout=PATIENCE)
        assert rig.run.done()
        assert isinstance(rig.run.exception(), ExceptionGroup)


async def test_a_backend_that_cannot_tidy_up_does_not_keep_the_others_from_it(tmp_path: Path) -> None:
    class Stuck(FakeBackend):
        async def stop(self) -> None:
            raise OSError("a process does not go away")

    class Slow(FakeBackend):
        async def stop(self) -> None:
            await asyncio.sleep(0.05)  # sleep: longer than the other one takes
            await super().stop()

    stuck, slow = Stuck(), Slow()
    worker = make_worker(tmp_path, FakeGateway(), stuck)
    worker._backends = {(WorkerType.PROCESS, Isolation.MINIMAL): stuck, (WorkerType.PROCESS, Isolation.STANDARD): slow}
    worker.stop()
    with pytest.raises(OSError, match="does not go away"):
        await worker.run()
    assert slow.stops == 1


async def test_backends_start_concurrently_and_none_is_stopped_while_it_starts(tmp_path):
    failed, events = asyncio.Event(), []

    class Slow(FakeBackend):
        async def start(self):
            async with asyncio.timeout(PATIENCE):
                await failed.wait()
            await asyncio.to_thread(events.append, "started")

        async def stop(self):
            events.append("stopped")

    class Broken(FakeBackend):
        async def start(self):
            failed.set()
            raise OSError("cannot start")

    slow, broken = Slow(), Broken()
    worker = make_worker(tmp_path, FakeGateway(), slow)
    worker._backends = {(WorkerType.PROCESS, Isolation.MINIMAL): slow, (WorkerType.PROCESS, Isolation.STANDARD): broken}
    with pytest.raises(OSError, match="cannot start"):
        await worker.run()
    assert events == ["started", "stopped"]


async def test_a_job_that_never_stops_telling_nonsense_does_not_fill_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        observer = rig.backend.attempts[ref("a")].observer
        for _ in range(500):
            observer.called(JobCall(ONE_WAY, "store"))
            observer.called(JobCall(ONE_WAY, "progress", b'{"done":"x"}'))
        rig.backend.finish("a")
        await gateway.until_ended("a")
    assert 1 <= len([record for record in caplog.records if "job a " in record.getMessage()]) <= 10


async def test_a_job_that_comes_with_the_word_to_drain_is_given_back_before_its_files_are_there(tmp_path: Path) -> None:
    gateway = FakeGateway(lease_seconds=300.0)
    look = gateway._look

    def look_and_drain(request: SyncRequest) -> SyncReply:
        reply = look(request)
        return msgspec.structs.replace(reply, drain=bool(reply.claimed))

    async def never(digest: str, directory: Path) -> Path:
        await asyncio.Event().wait()
        return directory / digest

    gateway._look = look_and_drain  # type: ignore[method-assign]  # somebody drains the worker while it claims
    gateway.fetch_blob = never  # type: ignore[method-assign]  # a store that hangs
    async with running(tmp_path, gateway, FakeBackend()) as rig:
        gateway.submit("a", arguments_blob="0" * 64)
        await rig.finish()
        assert gateway.kind("a") == "released"
        assert rig.worker.has_drained


async def test_a_session_outlasts_its_jobs(tmp_path, monkeypatch):
    run = session.Session.run
    left = asyncio.Queue()

    class SlowToStop(BulkFakeBackend):
        async def execute(self, execution, observer):
            outcome = await super().execute(execution, observer)
            for _ in range(100):  # The rest of a session's shutdown takes fewer turns of the loop.
                await asyncio.sleep(0)
            return outcome

    async def run_and_record(self, *arguments):
        ending = await run(self, *arguments)
        left.put_nowait(bool(self._attempts.active))
        return ending

    monkeypatch.setattr(session.Session, "run", run_and_record)
    gateway = FakeGateway(lease_seconds=300.0)
    async with running(tmp_path, gateway, SlowToStop(held=True)) as rig:
        gateway.submit("a")
        await gateway.until(lambda: rig.backend.attempts)
        gateway.expire()
        assert not await asyncio.wait_for(left.get(), PATIENCE)
