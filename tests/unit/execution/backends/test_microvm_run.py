"""A job's life on a machine whose agent says what a test wants."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from blixard.domain.grants import Grants
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload, WasmPayload
from blixard.domain.requirements import Isolation, JobRequirements, VmMode
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError, NotEnoughMemory, VmUnavailable
from blixard.execution.backends.contract import BackendSettings, Execution, OutputStream, StopReason
from blixard.execution.guest.protocol import (
    CHUNK_BYTES,
    WINDOW,
    WINDOW_BYTES,
    DataStream,
    EntryKind,
    FileEntry,
    FrameKind,
)
from blixard.execution.vm.agent_link import AgentLink
from blixard.execution.vm.backend import MicroVmBackend, backend
from blixard.execution.vm.backend import run as run_module
from blixard.execution.vm.backend.files import ChangedFileWriter
from blixard.execution.vm.backend.modules import ModuleSource
from blixard.execution.vm.lease import TooLarge, VmLease, VmRequirements
from tests.support.guest_agent import Agent, make_world
from tests.waiting import PATIENCE

Script = Callable[[Agent, int], Awaitable[None]]


class Lease:
    def __init__(self, link: AgentLink) -> None:
        self.id = "vm_1"
        self.pid = 0
        self.link = link
        self.lost = link.lost


class Leaser:
    """Every machine's agent follows ``script`` once it is given a job."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.returned: list[bool] = []
        """Whether each was given back as broken."""
        self.refusals: list[BlixardError] = []
        """Raised by the next calls, one each."""
        self._agents: list[asyncio.Task[None]] = []

    async def acquire(self, need: VmRequirements) -> VmLease:
        del need
        if self.refusals:
            raise self.refusals.pop(0)
        world = await make_world()
        self._agents.append(asyncio.create_task(self._play(world.agent)))
        return Lease(world.link)

    async def _play(self, agent: Agent) -> None:
        kind, number, _ = await agent.hear()
        assert kind == FrameKind.OPEN
        agent.say(FrameKind.EVENT, number, {"event": "started"})
        await self.script(agent, number)
        agent.writer.close()

    async def release(self, lease: VmLease, *, broken: bool) -> None:
        self.returned.append(broken)
        await lease.link.close()
        await asyncio.gather(*self._agents, return_exceptions=True)


class Deaf:
    def started(self, at: int) -> None:
        pass

    def called(self, call: JobCall) -> None:
        pass

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        pass


SPEC = JobSpec(
    name="true",
    payload=CommandPayload(argv=("true",)),
    requirements=JobRequirements(isolation=Isolation.STANDARD, vm_mode=VmMode.SERVICE),
)


async def run(directory: Path, leaser: Leaser, output: str | None = None, spec: JobSpec = SPEC) -> Outcome:
    runner = MicroVmBackend(BackendSettings(scratch=directory), leaser)
    await runner.start()
    try:
        async with asyncio.timeout(PATIENCE):
            execution = Execution(ref=AttemptRef("default", "job_1", 1), spec=spec, output=output)
            return await runner.execute(execution, Deaf())
    finally:
        await runner.stop()


async def end(agent: Agent, number: int) -> None:
    agent.say(FrameKind.EVENT, number, {"event": "exited", "code": 0})


async def test_a_job_waits_for_a_machine_as_long_as_there_is_hope(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "RETRY_DELAY", 0.01)
    leaser = Leaser(end)
    leaser.refusals = [NotEnoughMemory("for a moment"), VmUnavailable("the last 3 failed"), NotEnoughMemory("again")]
    assert (await run(tmp_path, leaser)).kind is OutcomeKind.COMPLETED
    leaser.refusals = [TooLarge("for ever"), TooLarge("for ever")]
    assert (await run(tmp_path, leaser)).kind is OutcomeKind.LOST
    assert len(leaser.refusals) == 1
    monkeypatch.setattr(backend, "ACQUIRE_TIMEOUT", 0.03)
    leaser.refusals = [NotEnoughMemory("for long") for _ in range(1000)]
    assert (await run(tmp_path, leaser)).kind is OutcomeKind.LOST


async def test_a_job_that_has_completed_stays_so_when_its_machine_dies_behind_it(tmp_path: Path) -> None:
    leaser = Leaser(end)
    assert (await run(tmp_path, leaser)).kind is OutcomeKind.COMPLETED
    assert leaser.returned == [True]


async def test_a_conflict_fails_the_job_and_names_both_versions(tmp_path: Path) -> None:
    file = tmp_path / "granted/results"
    file.parent.mkdir()

    async def write(agent: Agent, number: int) -> None:
        file.write_text("host")
        entry = FileEntry(EntryKind.FILE, "binds/0/results", 0o644, 3).encode()
        agent.say(FrameKind.DATA, number, bytes([DataStream.FILES]) + entry + b"job")
        await end(agent, number)
        agent.say(FrameKind.CLOSED, number)
        while await agent.reader.read(65536):
            pass

    spec = msgspec.structs.replace(SPEC, grants=Grants(write=(str(file.parent),)))
    outcome = await run(tmp_path, Leaser(write), spec=spec)
    [copy] = file.parent.glob("results.conflict-*")
    assert (file.read_text(), copy.read_text()) == ("host", "job")
    assert outcome.error is not None
    assert outcome.error.type == "FilesNotWritten"
    assert f"{file} (the job's version is {copy})" in outcome.error.message


async def test_files_that_nobody_has_asked_for_lose_the_machine(tmp_path: Path) -> None:
    async def flood(agent: Agent, number: int) -> None:
        for _ in range(1000):
            agent.say(FrameKind.DATA, number, bytes([DataStream.FILES]) + bytes(CHUNK_BYTES))
            await agent.writer.drain()
        agent.say(FrameKind.EVENT, number, {"event": "exited", "code": 0})
        agent.say(FrameKind.CLOSED, number)
        while await agent.reader.read(65536):
            pass

    leaser = Leaser(flood)
    outcome = await run(tmp_path, leaser)
    assert outcome.kind is OutcomeKind.LOST
    assert outcome.error is not None
    assert "protocol" in outcome.error.message


async def test_a_lost_machine_s_files_are_closed_when_nobody_writes_to_them_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a slow disk's thread writes into whatever has got the descriptor next."""
    done: list[str] = []
    begun = asyncio.Event()
    loop = asyncio.get_running_loop()

    def feed(files: ChangedFileWriter, data: bytes) -> None:
        del files, data
        loop.call_soon_threadsafe(begun.set)
        time.sleep(0.3)  # sleep: a slow disk
        done.append("written")

    async def die(agent: Agent, number: int) -> None:
        agent.say(FrameKind.DATA, number, bytes([DataStream.FILES]) + b"x")
        await begun.wait()

    monkeypatch.setattr(ChangedFileWriter, "feed", feed)
    monkeypatch.setattr(ChangedFileWriter, "close", lambda _: done.append("closed"))
    assert (await run(tmp_path, Leaser(die), str(tmp_path / "out"))).kind is OutcomeKind.LOST
    assert done == ["written", "closed"]


@pytest.mark.parametrize(
    ("reason", "kind"), [(StopReason.CANCEL, OutcomeKind.CANCELLED), (StopReason.KILL, OutcomeKind.RELEASED)]
)
async def test_a_job_that_is_ended_while_its_lost_machine_is_given_back_is_not_begun_again(
    tmp_path: Path, reason: StopReason, kind: OutcomeKind
) -> None:
    class Dying(Leaser):
        """Its machines end before they begin a job."""

        async def _play(self, agent: Agent) -> None:
            await agent.hear()
            agent.writer.close()

        async def release(self, lease: VmLease, *, broken: bool) -> None:
            runner.interrupt(ref, reason)
            await super().release(lease, broken=broken)

    leaser, ref = Dying(end), AttemptRef("default", "job_1", 1)
    runner = MicroVmBackend(BackendSettings(scratch=tmp_path), leaser)
    await runner.start()
    async with asyncio.timeout(PATIENCE):
        outcome = await runner.execute(Execution(ref=ref, spec=SPEC), Deaf())
    await runner.stop()
    assert outcome.kind is kind
    assert leaser.returned == [True]


async def test_a_worker_that_stops_does_not_wait_for_a_module_to_be_compiled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = asyncio.Event()

    async def compile_for_ever(*_: object) -> None:
        begun.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(ModuleSource, "plan", compile_for_ever)
    spec = JobSpec(
        name="module", payload=WasmPayload(module="m"), requirements=JobRequirements(isolation=Isolation.MAXIMUM)
    )
    runner = MicroVmBackend(BackendSettings(scratch=tmp_path), Leaser(end))
    await runner.start()
    running = asyncio.create_task(runner.execute(Execution(ref=AttemptRef("default", "job_1", 1), spec=spec), Deaf()))
    async with asyncio.timeout(PATIENCE):
        await begun.wait()
        await runner.stop()
    assert (await running).kind is OutcomeKind.RELEASED


async def test_a_job_that_is_cancelled_while_its_files_are_copied_gets_no_more_of_them(tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(bytes(16 * WINDOW_BYTES))
    copied = 0

    class Copying(Leaser):
        async def _play(self, agent: Agent) -> None:
            nonlocal copied
            kind, number, body = await agent.hear()
            while kind != FrameKind.END:
                kind, _, body = await agent.hear()
                if kind == FrameKind.DATA:
                    copied += len(body) - 1
                    runner.interrupt(ref, StopReason.CANCEL)
                    agent.say(FrameKind.WINDOW, number, WINDOW.pack(len(body) - 1))
            agent.say(FrameKind.EVENT, number, {"event": "exited", "code": -9})
            agent.say(FrameKind.CLOSED, number)
            agent.writer.close()

    ref = AttemptRef("default", "job_1", 1)
    spec = msgspec.structs.replace(SPEC, grants=Grants(read=(str(tmp_path / "large"),)))
    runner = MicroVmBackend(BackendSettings(scratch=tmp_path), Copying(end))
    await runner.start()
    async with asyncio.timeout(PATIENCE):
        assert (await runner.execute(Execution(ref=ref, spec=spec), Deaf())).kind is OutcomeKind.CANCELLED
    await runner.stop()
    assert copied < 8 * WINDOW_BYTES


async def test_a_guest_that_hangs_on_a_job_that_was_killed_as_it_began_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Hanging(Leaser):
        async def _play(self, agent: Agent) -> None:
            kind, number, _ = await agent.hear()
            runner.interrupt(ref, StopReason.KILL)
            while kind != FrameKind.SIGNAL:
                kind, _, _ = await agent.hear()
            agent.say(FrameKind.EVENT, number, {"event": "started"})
            while await agent.reader.read(65536):
                pass
            agent.writer.close()

    monkeypatch.setattr(run_module, "KILL_SECONDS", 0.2)
    leaser, ref = Hanging(end), AttemptRef("default", "job_1", 1)
    runner = MicroVmBackend(BackendSettings(scratch=tmp_path), leaser)
    await runner.start()
    async with asyncio.timeout(PATIENCE):
        assert (await runner.execute(Execution(ref=ref, spec=SPEC), Deaf())).kind is OutcomeKind.LOST
    await runner.stop()
    assert leaser.returned == [True]
