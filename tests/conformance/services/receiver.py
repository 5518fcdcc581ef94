"""A receiver of webhooks on a real socket that does what the test wants: accepts, fails, hangs, redirects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Self

import msgspec

from blixard.domain.network.webhook import verify

Plan = Callable[[int], bytes | None]
"""What it answers to its n-th message; None: nothing."""
GOOD = b"HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n"


def answer(status: str, body: bytes = b"", **headers: str) -> bytes:
    lines = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *(f"{k}: {v}" for k, v in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode() + body


class Message(msgspec.Struct, frozen=True):
    headers: dict[str, str]
    body: bytes

    @property
    def id(self) -> str:
        return self.headers["webhook-id"]

    @property
    def job(self) -> str:
        return str(msgspec.json.decode(self.body)["data"]["job_id"])

    @property
    def kind(self) -> str:
        return str(msgspec.json.decode(self.body)["type"])

    def is_signed_with(self, secret: str) -> bool:
        head = self.headers
        return verify(secret, self.id, head["webhook-timestamp"], self.body, head["webhook-signature"])


class Receiver:
    """Use as ``async with``. Notes every message whole, also those it does not accept."""

    def __init__(self, plan: Plan = lambda _: GOOD, *, per_connection: int = 1) -> None:
        self.plan = plan
        self.per_connection = per_connection
        """After this many answers, it closes a connection without notice."""
        self.connections = 0
        self.messages: list[Message] = []
        self._server: asyncio.Server | None = None
        self._hanging: set[asyncio.StreamWriter] = set()

    @property
    def port(self) -> int:
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/hook"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *exc: object) -> None:
        assert self._server is not None
        self._server.close()
        for writer in self._hanging:
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._hanging.add(writer)
        self.connections += 1
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            for _ in range(self.per_connection):
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                lines = head.split("\r\n")[1:]
                headers = {k.lower(): v for k, _, v in (line.partition(": ") for line in lines if line)}
                body = await reader.readexactly(int(headers["content-length"]))
                self.messages.append(Message(headers, body))
                said = self.plan(len(self.messages))
                if said is None:
                    return
                writer.write(said)
                await writer.drain()
            writer.close()
