"""The host enforces disk limits and timeouts, and makes room for new sandboxes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from blixard.domain.event import SandboxEvent
from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.limits import MIB
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.protocol.boxes import CreateSandboxRequest, StartProgramRequest
from blixard.sandboxes.agent import messages
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.records import SandboxRecord
from tests.support.keeper import Possessed, reply_without_tmp
from tests.unit.sandboxes.fake_job_store import FakeJobStore, make_host
from tests.waiting import PATIENCE


def make(directory: Path) -> tuple[SandboxHost, SandboxRecord]:
    records = WorkingCopies(directory)
    record = records.add(SandboxRecord.new("default", CreateSandboxRequest(id=new_id("box"))))
    records.create_directories(record)
    backend = Possessed(lambda order: messages.encode_frame(messages.AgentReply(order.number)))
    return make_host(records, backend, directory, MIB, FakeJobStore()), record


def told(host: SandboxHost) -> list[SandboxEvent]:
    assert isinstance(host.job_store, FakeJobStore)
    return host.job_store.events


async def test_uploads_count(tmp_path: Path) -> None:
    host, record = make(tmp_path)
    await host.reserve_disk(record, 0)
    await host.reserve_disk(record, MIB // 2)
    (host.records.path(record.id) / "work/a").write_bytes(b"x" * (MIB // 2))
    with pytest.raises(LimitExceeded):
        await host.reserve_disk(record, MIB)


async def test_a_box_that_grows_while_no_program_is_known_pauses(tmp_path: Path) -> None:
    host, record = make(tmp_path)
    async with host.use_run(record) as run:
        pass
    (host.records.path(record.id) / "work/a").write_bytes(b"x" * (2 * MIB))
    await host._check(run)
    assert run.has_stopped
    assert "exceeded its disk limit" in record.pause


async def test_files_that_are_deleted_and_open_count(tmp_path: Path) -> None:
    host, record = make(tmp_path)
    answer = messages.encode(2 * MIB)
    host._backend = Possessed(lambda order: messages.encode_frame(messages.AgentReply(order.number, answer)))
    async with host.use_run(record) as run:
        await host._check(run)
    assert run.has_stopped
    assert "exceeded its disk limit" in record.pause


async def test_one_that_does_not_answer_holds_up_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program can stop the keeper of its box."""
    monkeypatch.setattr("blixard.sandboxes.run.MEASURE_SECONDS", 0.5)
    asked: list[messages.AgentCommand] = []

    def talk(order: messages.AgentCommand) -> bytes:
        if not isinstance(order, messages.MeasureCpuTime):
            return reply_without_tmp(order)
        asked.append(order)
        return messages.encode_frame(messages.AgentReply(order.number, messages.encode(0.0))) if len(asked) > 1 else b""

    host = make_host(WorkingCopies(tmp_path), Possessed(talk), tmp_path, MIB, FakeJobStore())
    for _ in range(2):
        await host.create("default", CreateSandboxRequest(id=new_id("box"), idle_timeout=1), "")
    paused = asyncio.Event()
    host.job_store.add_event = lambda event: event.reason == "the sandbox was idle for 1 s" and paused.set()
    watching = asyncio.create_task(host.watch())
    await asyncio.wait_for(paused.wait(), PATIENCE)
    watching.cancel()
    await host.stop()


@pytest.mark.parametrize("seen_time", [None, 0.0])
async def test_one_that_is_used_while_the_clock_looks_at_it_runs_on(tmp_path: Path, seen_time: float | None) -> None:
    host, record = make(tmp_path)
    async with host.use_run(record) as run:
        pass

    async def measure() -> float:
        async with host.use_run(record):
            return 0.0

    run.cpu_seconds = measure
    run.used, run.last_cpu_seconds = run.used - record.asked.idle_timeout, seen_time
    await host._check(run)
    assert not run.has_stopped
    assert run.last_cpu_seconds is None
    await host.stop()


async def test_a_program_in_the_background_keeps_it_awake_for_a_time(tmp_path: Path) -> None:
    host, record = make(tmp_path)
    idle = record.asked.idle_timeout
    host._max_awake = 10 * idle
    async with host.use_run(record) as run:
        program = run.add_program(StartProgramRequest(id="program_1", argv=("serve",)), tmp_path)
    looks = []
    run.cpu_seconds = lambda: looks.append(run.used) or asyncio.sleep(0, 0.0)
    run.used -= 9 * idle
    await host._check(run)
    assert (looks, host.view(record).reason.endswith("background programs are running")) == ([], True)
    run.used -= 2 * idle
    for _ in range(2):
        await host._check(run)
    assert (len(looks), run.has_stopped, program.is_running) == (2, True, False)
    run.discard_all()


async def test_if_room_is_short_those_that_work_in_the_background_pause_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.sandboxes.host.MAX_RUNNING_SANDBOXES", 3)

    def talk(order: messages.AgentCommand) -> bytes:
        return messages.encode_frame(messages.AgentReply(order.number))

    host, records = (
        make_host(WorkingCopies(tmp_path), Possessed(talk), tmp_path, MIB, FakeJobStore()),
        [],
    )
    for wait in (8.0, 0.0, None):
        host._backend = Possessed(talk)
        record = await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
        records.append(record)
        if wait is not None:
            async with host.use_run(record) as run:
                run.add_program(StartProgramRequest(id="program_1", argv=("work",), wait=wait), tmp_path)
    followed, background, idle = records
    for paused in (idle, background):
        host._backend = Possessed(talk)
        record = await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
        async with host.use_run(record) as run:
            run.add_program(StartProgramRequest(id="program_1", argv=("work",), wait=8.0), tmp_path)
        assert paused.pause == "the sandbox was evicted to make room for another sandbox"
    host._backend = Possessed(talk)
    with pytest.raises(LimitExceeded, match="all of them are busy"):
        await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
    assert host.view(followed).programs == 1
    for record in host.records.list_all():
        await host.end(record, "the test is over")


async def test_programs_that_compute_in_the_background_are_not_ended_for_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.sandboxes.host.MAX_RUNNING_SANDBOXES", 2)
    monkeypatch.setattr("blixard.sandboxes.host.MEASURE_SECONDS", 0.01)
    used = itertools.count(1.0)

    def answer(seconds: Callable[[], float]) -> Possessed:
        def talk(order: messages.AgentCommand) -> bytes:
            value = messages.encode(seconds() if isinstance(order, messages.MeasureCpuTime) else None)
            return messages.encode_frame(messages.AgentReply(order.number, value))

        return Possessed(talk)

    host, records = (
        make_host(WorkingCopies(tmp_path), answer(float), tmp_path, MIB, FakeJobStore()),
        [],
    )
    for seconds in (lambda: next(used), lambda: 7.0):
        host._backend = answer(seconds)
        record = await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
        records.append(record)
        async with host.use_run(record) as run:
            run.add_program(StartProgramRequest(id="program_1", argv=("work",)), tmp_path)
    computing, waiting = records
    host._backend = answer(lambda: next(used))
    newcomer = await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
    assert waiting.pause == "the sandbox was evicted to make room for another sandbox"
    async with host.use_run(newcomer) as run:
        run.add_program(StartProgramRequest(id="program_1", argv=("work",)), tmp_path)
    with pytest.raises(LimitExceeded, match="all of them are busy"):
        await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
    assert [host.view(record).programs for record in (computing, newcomer)] == [1, 1]
    for record in host.records.list_all():
        await host.end(record, "the test is over")


async def test_one_that_cannot_start_is_not_told_of(tmp_path: Path) -> None:
    host = make_host(WorkingCopies(tmp_path), Possessed(None), tmp_path, MIB, FakeJobStore())
    with pytest.raises(InvalidRequest, match="cannot start"):
        await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
    assert told(host) == []
    assert host.records.list_all() == []


async def test_a_label_that_this_machine_lacks_is_named(tmp_path: Path) -> None:
    host, _ = make(tmp_path)
    with pytest.raises(InvalidRequest, match="lacks the label zone=a"):
        await host.create("default", CreateSandboxRequest(id=new_id("box"), labels={"zone": "a"}), "")


async def test_an_untracked_process_that_uses_cpu_is_not_evicted(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.sandboxes.host.MEASURE_SECONDS", 0.01)
    host, record = make(tmp_path)
    host.capacity = 1
    async with host.use_run(record) as run:
        run.count_processes = mock.AsyncMock(return_value=1)
        run.cpu_seconds = mock.AsyncMock(side_effect=itertools.count(1.0))
    with pytest.raises(LimitExceeded, match="all of them are busy"):
        await host.create("default", CreateSandboxRequest(id=new_id("box")), "")
    await host.stop()
