"""The host's end of the link, against an agent that says whatever a test wants."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from blixard.errors import MachineLost, WrongPhase
from blixard.execution.guest.protocol import (
    INBOX,
    INBOX_BYTES,
    MAX_TO_HOST_BYTES,
    VERSION,
    WINDOW,
    WINDOW_BYTES,
    DataStream,
    FrameKind,
    encode_frame,
)
from blixard.execution.vm.agent_link import (
    INBOX_MIN_BYTES,
    MAX_CHANNELS,
    AgentLink,
    GuestProgram,
    JobOrder,
    ProgramOrder,
    connect,
    new_identity,
    run_program,
)
from blixard.execution.vm.hypervisor.contract import Machine
from tests.support.guest_agent import Ears, World, make_world
from tests.waiting import PATIENCE


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = await make_world()
    yield made
    await made.link.close()
    made.agent.writer.close()


async def test_it_greets_and_reseeds(world: World) -> None:
    greeting = asyncio.create_task(world.link.handshake())
    assert (await world.agent.answer(version=VERSION, python="3.11"))["op"] == "hello"
    assert (await greeting).python == "3.11"
    reseeding = asyncio.create_task(world.link.reseed(new_identity("vm-1")))
    request = await world.agent.answer()
    await reseeding
    assert request["op"] == "reseed"
    assert request["host_name"] == "vm-1"
    assert len(bytes.fromhex(request["seed"])) >= 64
    assert request["time_ns"] > 1_700_000_000 * 10**9


async def test_two_identities_differ() -> None:
    assert new_identity("a").machine_id != new_identity("a").machine_id


async def test_another_version_is_refused(world: World) -> None:
    greeting = asyncio.create_task(world.link.handshake())
    await world.agent.answer(version=VERSION + 1)
    with pytest.raises(MachineLost, match="version"):
        await greeting
    with pytest.raises(MachineLost):
        world.link.check()


async def test_no_answer_within_the_time_leaves_the_link_as_it_is(world: World) -> None:
    with pytest.raises(MachineLost, match="'ping'"):
        await world.link.ping(0.05)
    late = await world.agent.hear_request()
    world.agent.say(FrameKind.REPLY, 0, {"id": late["id"]})
    pinging = asyncio.create_task(world.link.ping())
    await world.agent.answer()
    await pinging
    assert not world.link.lost.done()


async def test_a_job_from_order_to_end(world: World) -> None:
    ears = Ears()
    channel = await world.open(ears)
    agent = world.agent
    agent.say(FrameKind.EVENT, channel.number, {"event": "started"})
    agent.say(FrameKind.DATA, channel.number, bytes([DataStream.STDOUT]) + b"hello")
    agent.say(FrameKind.EVENT, channel.number, {"event": "exited", "code": 3})
    agent.say(FrameKind.CLOSED, channel.number)
    async with asyncio.timeout(PATIENCE):
        assert (await channel.exited).code == 3
        await channel.closed
    assert ears.is_started
    assert ears.heard == [(DataStream.STDOUT, b"hello")]


async def test_sending_stops_at_the_window_until_the_guest_returns_some(world: World) -> None:
    channel = await world.open()
    sending = asyncio.create_task(channel.send(DataStream.FILES, bytes(WINDOW_BYTES + 10)))
    got = 0
    while got < WINDOW_BYTES:
        _, _, body = await world.agent.hear()
        got += len(body) - 1
    assert got == WINDOW_BYTES
    assert not sending.done()
    world.agent.say(FrameKind.WINDOW, channel.number, WINDOW.pack(10))
    _, _, body = await world.agent.hear()
    assert len(body) == 11
    async with asyncio.timeout(PATIENCE):
        await sending


async def test_much_lies_in_the_inbox_until_the_guest_has_taken_it(world: World) -> None:
    await world.handshake(inbox=True)
    channel = await world.open()
    data = b"first" + bytes(INBOX_BYTES - 5) + b"second" + bytes(INBOX_MIN_BYTES) + b"!"
    sending = asyncio.create_task(channel.load(DataStream.FILES, data))
    for begin in (b"first", b"second"):
        kind, number, body = await world.agent.hear()
        assert (kind, number, body[0]) == (FrameKind.DATA, channel.number, DataStream.INBOX)
        stream, length = INBOX.unpack(body[1:])
        assert stream == DataStream.FILES
        assert world.inbox[:length] == data[data.index(begin) :][:INBOX_BYTES]
        done, _ = await asyncio.wait({sending}, timeout=0.05)
        assert bool(done) is (begin == b"second"), "what comes next must not lie over it"
        world.agent.say(FrameKind.WINDOW, number, WINDOW.pack(len(body) - 1))
    async with asyncio.timeout(PATIENCE):
        await sending


async def test_little_and_what_a_guest_without_an_inbox_gets_comes_through_the_port(world: World) -> None:
    await world.handshake(inbox=True)
    channel = await world.open()
    await channel.load(DataStream.FILES, b"little")
    assert (await world.agent.hear())[2] == bytes([DataStream.FILES]) + b"little"
    await world.handshake()  # as an image of an earlier release answers
    await channel.load(DataStream.FILES, b"x" * INBOX_MIN_BYTES)
    assert (await world.agent.hear())[2][:2] == bytes([DataStream.FILES]) + b"x"


async def test_a_machine_that_was_ended_takes_nothing_more(world: World) -> None:
    await world.handshake(inbox=True)
    channel = await world.open()
    world.inbox.close()
    with pytest.raises(MachineLost):
        await channel.load(DataStream.FILES, bytes(INBOX_MIN_BYTES))


async def test_what_is_consumed_is_returned_to_the_guest(world: World) -> None:
    channel = await world.open()
    for _ in range(WINDOW_BYTES // 2 // 1024):
        world.agent.say(FrameKind.DATA, channel.number, bytes([DataStream.STDOUT]) + bytes(1024))
    kind, number, body = await world.agent.hear()
    assert (kind, number) == (FrameKind.WINDOW, channel.number)
    assert WINDOW.unpack(body)[0] == WINDOW_BYTES // 2


async def test_a_guest_that_sends_beyond_its_window_is_lost(world: World) -> None:
    ears = Ears(takes=False)
    channel = await world.open(ears)
    for _ in range(WINDOW_BYTES // 1024 + 1):
        world.agent.say(FrameKind.DATA, channel.number, bytes([DataStream.STDOUT]) + bytes(1024))
    assert "protocol" in await world.cause()
    assert sum(len(data) for _, data in ears.heard) == WINDOW_BYTES
    with pytest.raises(MachineLost):
        await channel.exited


BREACHES: list[tuple[str, list[tuple[int, int, bytes]]]] = [
    ("unknown channel", [(FrameKind.DATA, 77, b"\x01x")]),
    ("a reply nobody asked for", [(FrameKind.REPLY, 0, b'{"id":12345}')]),
    ("a reply that is no JSON", [(FrameKind.REPLY, 0, b"\xff")]),
    ("an event on the link", [(FrameKind.EVENT, 0, b"{}")]),
    ("a host's frame", [(FrameKind.OPEN, 1, b"{}")]),
    ("empty data", [(FrameKind.DATA, 1, b"\x01")]),
    ("data without a stream", [(FrameKind.DATA, 1, b"")]),
    ("an unknown stream", [(FrameKind.DATA, 1, b"\x09x")]),
    ("started twice", [(FrameKind.EVENT, 1, b'{"event":"started"}')] * 2),
    ("an unknown event", [(FrameKind.EVENT, 1, b'{"event":"danced"}')]),
    ("an exit without a code", [(FrameKind.EVENT, 1, b'{"event":"exited"}')]),
    ("exited twice", [(FrameKind.EVENT, 1, b'{"event":"exited","code":0}')] * 2),
    ("data after the exit", [(FrameKind.EVENT, 1, b'{"event":"exited","code":0}'), (FrameKind.DATA, 1, b"\x01x")]),
    ("closed before it exited", [(FrameKind.CLOSED, 1, b"")]),
    ("a window larger than the first", [(FrameKind.WINDOW, 1, WINDOW.pack(1))]),
    ("a window without a size", [(FrameKind.WINDOW, 1, b"")]),
]


@pytest.mark.parametrize(("what", "frames"), BREACHES, ids=[what for what, _ in BREACHES])
async def test_a_breach_of_the_protocol_loses_the_machine_and_nothing_else(
    world: World, what: str, frames: list[tuple[int, int, bytes]]
) -> None:
    channel = await world.open()
    assert channel.number == 1
    for item in frames:
        world.agent.say(*item)
    assert "protocol" in await world.cause(), what
    with pytest.raises(MachineLost):
        world.link.check()


async def test_a_frame_over_the_limit_is_refused(world: World) -> None:
    world.agent.say(FrameKind.REPLY, 0, bytes(MAX_TO_HOST_BYTES + 1))
    assert str(MAX_TO_HOST_BYTES) in await world.cause()


@settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(
    st.lists(st.one_of(st.binary(max_size=100), st.sampled_from([encode_frame(*f) for _, fs in BREACHES for f in fs])))
)
def test_whatever_a_guest_sends_the_host_hears_a_cause(pieces: list[bytes]) -> None:
    async def play() -> None:
        world = await make_world()
        channel = await world.open()
        for piece in pieces:
            world.agent.writer.write(piece)
        world.agent.writer.close()
        assert await world.cause()
        assert channel.exited.done()
        await world.link.close()

    asyncio.run(play())


async def test_an_agent_that_hangs_up_ends_everything_that_waits(world: World) -> None:
    channel = await world.open()
    pinging = asyncio.create_task(world.link.ping())
    sending = asyncio.create_task(channel.send(DataStream.STDIN, bytes(2 * WINDOW_BYTES)))
    await world.agent.hear()
    world.agent.writer.close()
    for task in (pinging, sending, channel.exited, channel.closed):
        with pytest.raises(MachineLost):
            async with asyncio.timeout(PATIENCE):
                await task


async def test_no_more_channels_than_the_limit(world: World) -> None:
    for _ in range(MAX_CHANNELS):
        world.link.open(JobOrder(entry="python"), Ears())
    with pytest.raises(WrongPhase, match=str(MAX_CHANNELS)):
        world.link.open(JobOrder(entry="python"), Ears())


async def test_a_program_s_output_is_returned_only_as_it_is_read(world: World) -> None:
    program = GuestProgram(world.link, ProgramOrder(argv=("cat",)))
    await world.agent.hear()
    for _ in range(WINDOW_BYTES // 2 // 1024):
        world.agent.say(FrameKind.DATA, program.channel.number, bytes([DataStream.STDOUT]) + bytes(1024))
    async with asyncio.timeout(PATIENCE):
        for _ in range(WINDOW_BYTES // 2 // 1024):
            piece = await program.read()
            assert piece is not None
    assert (await world.agent.hear())[0] == FrameKind.WINDOW


async def test_a_program_is_run_to_its_end(world: World) -> None:
    running = asyncio.create_task(run_program(world.link, ("true",), stdin=b"in"))
    kinds = [(await world.agent.hear())[0] for _ in range(3)]
    assert kinds == [FrameKind.OPEN, FrameKind.DATA, FrameKind.END]
    world.agent.say(FrameKind.DATA, 1, bytes([DataStream.STDERR]) + b"oh")
    world.agent.say(FrameKind.EVENT, 1, {"event": "exited", "code": 1})
    async with asyncio.timeout(PATIENCE):
        end, out, err = await running
    assert (end.code, out, err) == (1, b"", b"oh")


class DeadMachine(Machine):
    inbox = None

    def __init__(self, port: socket.socket) -> None:
        self.port = port

    async def open_agent(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_unix_connection(sock=self.port)


async def test_connecting_gives_up_with_the_cause_when_the_agent_is_dead() -> None:
    ours, theirs = socket.socketpair()
    theirs.close()
    with pytest.raises(MachineLost):
        await connect(DeadMachine(ours))


async def test_closing_is_harmless_at_any_time(world: World) -> None:
    await world.link.close()
    await world.link.close()
    with pytest.raises(MachineLost):
        await world.link.ping()


async def test_closing_does_not_wait_for_a_guest_that_reads_nothing() -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        link = AgentLink(*await asyncio.open_unix_connection(sock=ours))
        link.start()
        link.post(bytes(4 * 1024 * 1024))  # more than the kernel takes for it
        async with asyncio.timeout(PATIENCE):
            await link.close()
