"""A backend whose sandbox keeper is scripted by the test."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.execution.backends.contract import Execution, ExecutionObserver, StopReason
from blixard.sandboxes.agent import messages
from blixard.system.unix_sockets import short_path
from blixard.testing.fake_backend import FakeBackend

Talk = Callable[[messages.AgentCommand], bytes]
"""What the keeper sends when it hears an order."""


def reply_without_tmp(command: messages.AgentCommand, other: object = None) -> bytes:
    """Reply as an agent whose /tmp is empty, and with ``other`` to the commands that are no part of a pause."""
    values = {messages.StopAll: None, messages.PackTmp: b"", messages.ReportTmp: messages.TmpReport()}
    return messages.encode_frame(messages.AgentReply(command.number, messages.encode(values.get(type(command), other))))


class Possessed(FakeBackend):
    """Its jobs connect as a keeper does, and say what the test wants."""

    def __init__(self, talk: Talk | None) -> None:
        super().__init__()
        self._talk = talk
        self._killed = asyncio.Event()

    async def execute(self, execution: Execution, observer: ExecutionObserver) -> Outcome:
        del observer
        if self._talk is None:
            error = AttemptError(type="GrantRefused", message="there is no such file")
            return Outcome(kind=OutcomeKind.FAILED, error=error)
        with short_path(Path(execution.spec.grants.read[-1]) / "socket") as path:
            reader, writer = await asyncio.open_unix_connection(path)
        speaking = asyncio.create_task(self._speak(self._talk, reader, writer))
        await self._killed.wait()
        speaking.cancel()
        await asyncio.gather(speaking, return_exceptions=True)
        writer.close()
        return Outcome(kind=OutcomeKind.LOST)

    async def _speak(self, talk: Talk, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            length = messages.decode_length(await reader.readexactly(4))
            writer.write(talk(messages.decode_command(await reader.readexactly(length))))

    def interrupt(self, ref: AttemptRef, reason: StopReason) -> None:
        del ref, reason
        self._killed.set()
