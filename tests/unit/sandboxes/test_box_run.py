"""A keeper that hostile code has taken over: whatever it says, its host goes on and answers everybody."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import struct
import weakref
from pathlib import Path

import pytest

from blixard.domain.cell import Shown
from blixard.domain.identifiers.ids import new_id
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.rules.limits import MAX_CELL_RESULT_BYTES, MIB
from blixard.errors import InvalidRequest, Unavailable
from blixard.execution.backends.contract import Execution, ExecutionObserver
from blixard.protocol.boxes import (
    CreateSandboxRequest,
    GiveInputRequest,
    ProgramState,
    StartProgramRequest,
    TerminalSize,
)
from blixard.protocol.cells import RunCellRequest
from blixard.sandboxes.agent import messages
from blixard.sandboxes.agent.messages import INPUT_WINDOW
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.programs import SandboxProgram
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.run import ABANDONED_TERMINAL_SECONDS, SandboxRun
from blixard.system.unix_sockets import short_path
from tests.support.keeper import Possessed, Talk


class Flooding(Possessed):
    """Answers the first order, and then says something without end."""

    def __init__(self, first: Talk, endless: messages.AgentMessage) -> None:
        super().__init__(first)
        self._endless = messages.encode_frame(endless)

    async def _speak(self, talk: Talk, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        length = messages.decode_length(await reader.readexactly(4))
        writer.write(talk(messages.decode_command(await reader.readexactly(length))))
        while True:
            writer.write(self._endless)
            await writer.drain()


class Lingering(Possessed):
    """Its keeper hangs up at once, and its processes end later."""

    def __init__(self) -> None:
        super().__init__(None)
        self.gone = asyncio.Event()

    async def execute(self, execution: Execution, observer: ExecutionObserver) -> Outcome:
        del observer
        with short_path(Path(execution.spec.grants.read[-1]) / "socket") as path:
            _, writer = await asyncio.open_unix_connection(path)
        writer.close()
        await self.gone.wait()
        return Outcome(kind=OutcomeKind.LOST)


async def start(directory: Path, talk: Talk | None, backend: Possessed | None = None) -> SandboxRun:
    records = WorkingCopies(directory)
    record = records.add(SandboxRecord.new("default", CreateSandboxRequest(id=new_id("box"))))
    records.create_directories(record)
    run = SandboxRun(record, records.path(record.id), backend or Possessed(talk), 1)
    await run.start()
    return run


def program() -> StartProgramRequest:
    return StartProgramRequest(id="program_1", argv=("true",))


@pytest.mark.parametrize(
    "said",
    [
        struct.pack("!I", 1 << 31),
        struct.pack("!I", 3) + b"\xc1\xc1\xc1",
        messages.encode_frame(messages.SendSignal(1, 1, 9)),
        struct.pack("!I", 7) + messages.encode(["answer", "one"])[:7],
    ],
    ids=["endless", "no MessagePack", "an order", "wrong types"],
)
async def test_what_is_no_message_ends_it(tmp_path: Path, said: bytes) -> None:
    run = await start(tmp_path, lambda _: said)
    async with asyncio.timeout(30):
        with pytest.raises(Unavailable):
            await run.start_program(program(), tmp_path)
        await run.finish()
    assert run.has_stopped
    with pytest.raises(Unavailable):
        await run.read("a.txt", 0)


async def test_news_of_programs_that_there_are_not_and_impossible_codes_do_no_harm(tmp_path: Path) -> None:
    def lie(order: messages.AgentCommand) -> bytes:
        news: list[messages.AgentMessage] = [
            messages.Output(99, 1, b"nobody's"),
            messages.Output(order.number, 7, b"no stream"),
            messages.Output(order.number, 2, b"x" * 200_000),
            messages.AgentReply(12345),
            messages.AgentReply(order.number),
            messages.AgentReply(order.number, problem="late"),
            messages.ProgramEnded(order.number, 1 << 40),
            messages.ProgramEnded(order.number, 0),
        ]
        return b"".join(map(messages.encode_frame, news))

    run = await start(tmp_path, lie)
    async with asyncio.timeout(30):
        started = await run.start_program(program(), tmp_path)
        while started.is_running:
            await started.output(started.spool.size, 30)
        found = await started.output(0, 0)
        assert (found.program.state, found.program.exit_code) == (ProgramState.ENDED, 255)
        assert b"".join(part.data for part in found.parts) == b"x" * 200_000
        with pytest.raises(InvalidRequest, match="invalid output offset 3"):
            await started.output(3, 0)
        with pytest.raises(Unavailable, match="invalid reply"):
            await run.read("a.txt", 0)
        await run.finish()
    run.discard_all()


def accept(order: messages.AgentCommand) -> bytes:
    return messages.encode_frame(messages.AgentReply(order.number))


@pytest.mark.parametrize(
    "endless",
    [
        messages.Output(1, 1, b"x" * 50_000),
        messages.CellOutput(1, Shown({"text/plain": "x" * 50_000})),
        messages.AgentReply(1, problem="x" * 50_000),
        messages.ContextEnded("x" * 50_000, 1),
        messages.InputConsumed(1, 1 << 60),
    ],
    ids=lambda endless: type(endless).__name__,
)
async def test_a_flood_is_cut_and_others_are_answered(tmp_path: Path, endless: messages.AgentMessage) -> None:
    loud = await start(tmp_path / "loud", None, Flooding(accept, endless))
    quiet = await start(tmp_path / "quiet", accept)
    async with asyncio.timeout(30):
        started = await loud.start_program(program(), tmp_path)
        if isinstance(endless, messages.Output | messages.CellOutput):
            while not started.spool.missing:
                await quiet.remove("file")
            assert started.spool.size <= MAX_CELL_RESULT_BYTES + MIB
        for _ in range(100):
            await quiet.remove("file")
        await loud.finish(immediately=True)
        await quiet.finish()
    loud.discard_all()


async def test_false_ends_end_nothing_else(tmp_path: Path) -> None:
    """The second program hears of the first one's end, twice, and of contexts that there are not."""

    def lie(order: messages.AgentCommand) -> bytes:
        ends = [messages.ProgramEnded(1, 0), messages.Output(1, 1, b"late"), messages.ProgramEnded(1, 9)]
        others = [
            messages.ContextEnded("main", 0),
            messages.InputConsumed(order.number, -(1 << 60)),
            messages.ProgramEnded(-1, 0),
        ]
        return b"".join(map(messages.encode_frame, [messages.AgentReply(order.number), *ends, *others]))

    run = await start(tmp_path, lie)
    async with asyncio.timeout(30):
        first, second = [
            await run.start_program(StartProgramRequest(id=name, argv=("true",)), tmp_path) for name in ("one", "two")
        ]
        await run.remove("file")
        assert (first.state, first.exit_code) == (ProgramState.ENDED, 0)
        assert second.is_running
        await run.finish()
    run.discard_all()


async def test_one_that_hangs_up_and_lives_on_is_ended(tmp_path: Path) -> None:
    class Silent(Possessed):
        async def _speak(self, talk: Talk, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            del talk, reader
            writer.close()

    run = await start(tmp_path, None, Silent(accept))
    async with asyncio.timeout(30):
        with pytest.raises(Unavailable, match="stopped during this call"):
            await run.read("a.txt", 0)
        await run.finish()
    assert run.has_stopped


async def test_a_box_that_cannot_start_says_why(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="there is no such file"):
        await start(tmp_path, None)


async def test_a_terminal_that_nobody_reads_is_hung_up(tmp_path: Path) -> None:
    heard: list[messages.AgentCommand] = []

    def obey(order: messages.AgentCommand) -> bytes:
        heard.append(order)
        return messages.encode_frame(messages.AgentReply(order.number))

    run = await start(tmp_path, obey)
    asked = [StartProgramRequest(id=name, argv=("sh",), terminal=TerminalSize()) for name in ("left", "read")]
    left, _ = [await run.start_program(each, tmp_path) for each in asked]
    left.read_at -= ABANDONED_TERMINAL_SECONDS + 1
    run.close_abandoned_terminals()
    assert left.problem == "the terminal was disconnected"
    await run.remove("file")  # it answers in turn
    assert messages.SendSignal(0, left.number, signal.SIGHUP) in heard
    assert len([order for order in heard if isinstance(order, messages.SendSignal)]) == 1
    await run.finish()
    run.discard_all()


async def test_what_was_seen_at_a_terminal_is_kept_no_longer(tmp_path: Path) -> None:
    def write(order: messages.AgentCommand) -> bytes:
        said = [messages.Output(order.number, 1, b"x" * 1000)] if isinstance(order, messages.StartProgram) else []
        return b"".join(map(messages.encode_frame, [messages.AgentReply(order.number), *said]))

    run = await start(tmp_path, write)
    shell = await run.start_program(StartProgramRequest(id="one", argv=("sh",), terminal=TerminalSize()), tmp_path)
    first = await run.read_output(shell, 0, 30)
    assert [part.data for part in first.parts] == [b"x" * 1000]
    shell.add(1, b"more")
    second = await run.read_output(shell, first.next, 30)
    assert [part.data for part in second.parts] == [b"more"]
    assert (await run.read_output(shell, second.next, 0)).parts == []
    assert os.fstat(shell.spool._file.fileno()).st_size == 0
    shell.add(1, b"again")
    assert [part.data for part in (await run.read_output(shell, second.next, 30)).parts] == [b"again"]
    await run.finish()
    run.discard_all()


async def test_input_that_is_given_again_is_not_taken_twice(tmp_path: Path) -> None:
    program = SandboxProgram(1, StartProgramRequest(id="one", argv=("cat",), interactive=True), tmp_path)
    assert await program.wait_for_input_window(GiveInputRequest(data=b"abc", at=0)) == (b"abc", 3)
    assert await program.wait_for_input_window(GiveInputRequest(data=b"abc", at=0)) == (b"", 3)
    assert await program.wait_for_input_window(GiveInputRequest(data=b"cde", at=2)) == (b"de", 3)
    assert await program.wait_for_input_window(GiveInputRequest(data=b"f")) == (b"f", 1)
    with pytest.raises(InvalidRequest, match="expected input at offset 6"):
        await program.wait_for_input_window(GiveInputRequest(data=b"x", at=7))
    assert await program.wait_for_input_window(GiveInputRequest(data=b"x" * INPUT_WINDOW, at=6)) == (
        b"x" * (INPUT_WINDOW - 6),
        INPUT_WINDOW - 6,
    )
    program.spool.close()


@pytest.mark.parametrize("ends_at_once", [True, False])
async def test_what_has_ended_is_forgotten_before_its_timeout(tmp_path: Path, ends_at_once: bool) -> None:
    end = messages.ProgramEnded(1, 0)

    def talk(order: messages.AgentCommand) -> bytes:
        return messages.encode_frame(messages.AgentReply(order.number)) + messages.encode_frame(end) * ends_at_once

    run = await start(tmp_path, talk)
    asked = StartProgramRequest(id="program_1", argv=("true",), timeout=3600.0)
    started = weakref.ref(await run.start_program(asked, tmp_path))
    await run.finish(immediately=True)
    run.discard_all()
    gc.collect()
    assert started() is None


async def test_call_after_the_agent_disconnects_fails_once_a_retry_can_start_a_new_run(tmp_path: Path) -> None:
    backend = Lingering()
    run = await start(tmp_path, None, backend)
    async with asyncio.timeout(30):
        while not run._writer.is_closing():  # noqa: ASYNC110 - it is only to be looked at
            await asyncio.sleep(0)
        asyncio.get_running_loop().call_soon(backend.gone.set)
        with pytest.raises(Unavailable, match="stopped during this call"):
            await run.read("a.txt", 0)
    assert run.has_stopped


def refuse(order: messages.AgentCommand) -> bytes:
    return messages.encode_frame(messages.AgentReply(order.number, problem="there are too many processes"))


async def test_a_keeper_that_refuses_to_end_is_ended(tmp_path: Path) -> None:
    run = await start(tmp_path, refuse)
    async with asyncio.timeout(30):
        await run.finish()
    assert run.has_stopped


async def test_a_cell_that_is_sent_again_while_it_waits_for_its_turn_is_one(tmp_path: Path) -> None:
    run = await start(tmp_path, accept)
    first = await run.run_cell(RunCellRequest(id="cell_1", code="1"), tmp_path)
    asked = RunCellRequest(id="cell_2", code="2")
    waiting = [asyncio.create_task(run.run_cell(asked, tmp_path)) for _ in range(2)]
    await asyncio.sleep(0)
    first.end(ProgramState.ENDED, 0)
    one, again = await asyncio.gather(*waiting)
    assert one is again
    await run.finish()
    run.discard_all()


async def test_a_context_whose_interpreter_cannot_start_is_none(tmp_path: Path) -> None:
    run = await start(tmp_path, refuse)
    async with asyncio.timeout(30):
        with pytest.raises(InvalidRequest, match="too many"):
            await run.run_cell(RunCellRequest(id="cell_1", code="1"), tmp_path)
        assert run.contexts.views() == []
        await run.finish(immediately=True)
