"""What a worker bounds: output buffered, files kept, reports."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from blixard.core.services.clock import SystemClock
from blixard.domain.lease import AttemptRef, UnsizedBounds
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import KIB, MAX_ERROR_BYTES, MAX_REQUEST_BYTES
from blixard.errors import LimitExceeded
from blixard.execution.backends.contract import BackendSettings, Execution, ExecutionObserver, OutputStream
from blixard.execution.worker.attempt_table import AttemptTable
from blixard.execution.worker.local_files import LocalFiles
from blixard.execution.worker.log_shipper import MIN_CALL_BYTES, LogShipper
from blixard.protocol.workers import LogBatch
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import FakeGateway, command_spec, running
from tests.waiting import PATIENCE, until_async


async def test_output_beyond_the_buffer_is_dropped_and_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.execution.worker.log_shipper.MAX_BUFFERED_BYTES", 1000)
    gateway = FakeGateway()
    gateway.session = "s"
    shipper = LogShipper(gateway, "s", SystemClock(), None)  # type: ignore[arg-type]  # nothing expires here
    ref = AttemptRef("default", "a", 1)
    for _ in range(20):
        shipper.write(ref, 1, OutputStream.STDOUT, b"x" * 100)
    run = asyncio.create_task(shipper.run())
    async with asyncio.timeout(PATIENCE):
        await shipper.finish(ref)
    run.cancel()
    stored = sum(len(record.data) for batch in gateway.logs[ref] for record in batch.records)
    assert stored == 900
    assert gateway.logs[ref][-1].dropped == 2000 - stored


class Narrow(FakeGateway):
    """Behind a proxy that takes ``most`` bytes of output in one request."""

    def __init__(self, most: int) -> None:
        super().__init__()
        self.session = "s"
        self.most = most
        self.refused = 0

    async def append_logs(self, session: str, batches: Sequence[LogBatch]) -> None:
        if sum(len(record.data) for batch in batches for record in batch.records) > self.most:
            self.refused += 1
            raise LimitExceeded("a proxy refuses a request of this size")
        await super().append_logs(session, batches)


@pytest.mark.parametrize(("most", "refusals"), [(KIB * KIB, 0), (100 * KIB, 3), (MIN_CALL_BYTES, 10)])
async def test_output_gets_through_a_proxy_whatever_its_limit(most: int, refusals: int) -> None:
    gateway = Narrow(most)
    shipper = LogShipper(gateway, "s", SystemClock(), None)  # type: ignore[arg-type]  # nothing expires here
    refs = [AttemptRef("default", name, 1) for name in "ab"]
    written = {ref: bytes(range(256)) * 4 * KIB for ref in refs}  # more than one request may hold, in one piece
    for ref, data in written.items():
        shipper.write(ref, 1, OutputStream.STDOUT, data[:300])
        shipper.write(ref, 1, OutputStream.STDERR, data[300:])
    run = asyncio.create_task(shipper.run())
    async with asyncio.timeout(PATIENCE):
        await asyncio.gather(*map(shipper.finish, refs))
    run.cancel()
    assert gateway.refused <= refusals
    for ref, data in written.items():
        stored = [record for batch in gateway.logs[ref] for record in batch.records]
        assert b"".join(record.data for record in stored) == data
        assert [record.stream for record in stored] == ["stdout", *["stderr"] * (len(stored) - 1)]
        assert gateway.logs[ref][-1].ended
        assert not gateway.logs[ref][-1].dropped


async def test_output_that_no_request_can_carry_is_counted() -> None:
    gateway = Narrow(0)
    shipper = LogShipper(gateway, "s", SystemClock(), None)  # type: ignore[arg-type]  # nothing expires here
    ref = AttemptRef("default", "a", 1)
    shipper.write(ref, 1, OutputStream.STDOUT, b"x" * 9 * KIB)
    run = asyncio.create_task(shipper.run())
    async with asyncio.timeout(PATIENCE):
        await shipper.finish(ref)
    run.cancel()
    assert gateway.logs[ref][-1].ended
    assert gateway.logs[ref][-1].dropped == 9 * KIB


async def test_files_that_no_job_uses_make_room_for_new_ones(tmp_path: Path) -> None:
    gateway = FakeGateway()
    digests = [gateway.add_blob(bytes([n]) * 100) for n in range(3)]
    files = LocalFiles(gateway, tmp_path, limit=150)
    used = await files.pin(digests[:1], None)
    await files.pin(digests[1:2], None)
    files.unpin(digests[1:2])
    assert files.pin_ready(digests[1:2]) is None, "removed"
    assert files.pin_ready(digests[:1]) == used, "in use"
    await files.close()


async def test_equal_specs_are_one_object_to_backends_and_only_so_many_are_remembered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.execution.worker.attempt_table.MAX_CACHED_SPECS", 3)
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend()) as rig:
        for round_ in range(2):
            for name in "abc":
                gateway.submit(f"{name}{round_}", spec=command_spec(CommandPayload(argv=(name,))))
                await gateway.until_ended(f"{name}{round_}")
        specs = [execution.spec for execution in rig.backend.executed]
        assert all(specs[n] is specs[n + 3] for n in range(3))
        gateway.submit("d", spec=command_spec(CommandPayload(argv=("d",))))
        gateway.submit("a2", spec=command_spec(CommandPayload(argv=("a",))))
        await gateway.until_ended("d", "a2")
        again = next(e.spec for e in rig.backend.executed if e.ref.job_id == "a2")
        assert again == specs[0]
        assert again is not specs[0]


async def test_no_more_jobs_are_taken_than_their_files_can_be_brought_away(tmp_path: Path, monkeypatch) -> None:
    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        assert execution.output is not None
        Path(execution.output).mkdir()
        Path(execution.output, "file").touch()
        return Outcome(kind=OutcomeKind.COMPLETED, left_files=True)

    claimable = []
    finish = AttemptTable.on_attempt_finished

    def finish_and_count(table, held, outcome):
        finish(table, held, outcome)
        claimable.append(table.count_claimable(has_completions=False))

    monkeypatch.setattr(AttemptTable, "on_attempt_finished", finish_and_count)
    gateway = FakeGateway()
    is_fast = asyncio.Event()
    put = gateway.put_blobs

    async def put_slowly(blobs: dict[str, bytes]) -> None:
        await is_fast.wait()
        await put(blobs)

    gateway.put_blobs = put_slowly  # type: ignore[method-assign]  # a slow line
    gateway.submit(*[f"j{n}" for n in range(40)])
    async with running(tmp_path, gateway, FakeBackend(slots=2, script=script), prefetch=0) as rig:
        await gateway.until(
            lambda: rig.backend.executed and gateway.requests[-1].wait and not gateway.requests[-1].want
        )
        assert len(rig.backend.executed) == 4, "one for each slot, and as many that wait to be stored"
        await until_async(lambda: len(claimable) == 4)
        assert claimable[-1] == 0, "a sync can run before the upload's task starts"
        is_fast.set()
        await gateway.until_ended(*gateway.jobs)


async def test_reports_of_many_long_errors_are_requests_that_the_server_takes(tmp_path: Path) -> None:
    def script(execution: Execution, observer: ExecutionObserver) -> Outcome:
        error = AttemptError(type="ValueError", message="\x1b" * (MAX_ERROR_BYTES - 100))  # six bytes of JSON each
        return Outcome(kind=OutcomeKind.FAILED, error=error)

    gateway = FakeGateway()
    gateway.submit(*[f"j{n}" for n in range(100)])
    async with running(tmp_path, gateway, FakeBackend(slots=100, script=script)):
        await gateway.until_ended(*gateway.jobs)
    assert max(len(msgspec.json.encode(request)) for request in gateway.requests) <= MAX_REQUEST_BYTES


async def test_a_quota_holds_jobs_without_a_size_but_reserves_nothing_for_them(tmp_path: Path) -> None:
    gateway = FakeGateway()
    gateway.unsized = UnsizedBounds(cpus=1.0, memory_mb=700)
    async with running(tmp_path, gateway, FakeBackend(held=True, slots=4), cpus=1.0) as rig:
        gateway.submit("a", spec=command_spec(isolation=Isolation.STANDARD))
        gateway.submit("b")
        gateway.submit("c", spec=command_spec(isolation=Isolation.STANDARD, cpus=0.5))
        await gateway.until(lambda: len(rig.backend.attempts) == 3)
        needs = {run.ref.job_id: run.spec.requirements for run in rig.backend.executed}
        assert {job_id: (each.cpus, each.memory_mb) for job_id, each in needs.items()} == {
            "a": (1.0, None),
            "b": (1.0, 700),
            "c": (0.5, None),
        }
        settings = BackendSettings(scratch=tmp_path, memory_mb=1024)
        assert {run.ref.job_id: settings.get_memory_limit(run) for run in rig.backend.executed} == dict.fromkeys(
            "abc", 700
        )
        for job_id in needs:
            rig.backend.finish(job_id)
        gateway.unsized = UnsizedBounds()
        gateway.submit("d")
        await gateway.until(lambda: len(rig.backend.executed) == 4)
        assert rig.backend.executed[-1].spec.requirements.cpus is None
        rig.backend.finish("d")
