"""A scripted guest agent and the host's link to it."""

from __future__ import annotations

import asyncio
import json
import mmap
import socket
from typing import Any

from blixard.execution.guest.protocol import (
    INBOX_BYTES,
    MAX_TO_GUEST_BYTES,
    VERSION,
    FrameKind,
    FrameReader,
    encode_frame,
)
from blixard.execution.vm.agent_link import (
    AgentLink,
    GuestChannel,
    JobOrder,
)
from tests.waiting import PATIENCE


class Agent:
    """The guest's end, in a test's hands."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._frames = FrameReader(MAX_TO_GUEST_BYTES)
        self._heard: list[tuple[int, int, bytes]] = []

    async def hear(self) -> tuple[int, int, bytes]:
        async with asyncio.timeout(PATIENCE):
            while not self._heard:
                data = await self.reader.read(65536)
                assert data, "the host hung up"
                self._heard.extend(self._frames.feed(data))
        return self._heard.pop(0)

    async def hear_request(self) -> dict[str, Any]:
        kind, number, body = await self.hear()
        assert (kind, number) == (FrameKind.REQUEST, 0)
        found: dict[str, Any] = json.loads(body)
        return found

    def say(self, kind: int, number: int, body: bytes | dict[str, Any] = b"") -> None:
        self.writer.write(encode_frame(kind, number, body if isinstance(body, bytes) else json.dumps(body).encode()))

    async def answer(self, **fields: Any) -> dict[str, Any]:
        request = await self.hear_request()
        self.say(FrameKind.REPLY, 0, {"id": request["id"], **fields})
        return request


class Ears:
    """A listener that keeps what it hears; ``takes`` False: it does not consume."""

    def __init__(self, *, takes: bool = True) -> None:
        self.is_started = False
        self.heard: list[tuple[int, bytes]] = []
        self._takes = takes

    def started(self) -> None:
        self.is_started = True

    def data(self, stream: int, data: bytes) -> bool:
        self.heard.append((stream, data))
        return self._takes


class World:
    def __init__(self, link: AgentLink, agent: Agent, inbox: mmap.mmap) -> None:
        self.link, self.agent, self.inbox = link, agent, inbox

    async def handshake(self, **fields: Any) -> None:
        greeting = asyncio.create_task(self.link.handshake())
        await self.agent.answer(version=VERSION, **fields)
        await greeting

    async def open(self, ears: Ears | None = None) -> GuestChannel:
        channel = self.link.open(JobOrder(entry="python"), ears or Ears())
        kind, number, _ = await self.agent.hear()
        assert (kind, number) == (FrameKind.OPEN, channel.number)
        return channel

    async def cause(self) -> str:
        async with asyncio.timeout(PATIENCE):
            return await self.link.lost


async def make_world() -> World:
    ours, theirs = socket.socketpair()
    inbox = mmap.mmap(-1, INBOX_BYTES)
    link = AgentLink(*await asyncio.open_unix_connection(sock=ours), inbox)
    agent = Agent(*await asyncio.open_unix_connection(sock=theirs))
    link.start()
    return World(link, agent, inbox)
