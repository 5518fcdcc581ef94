"""HTTP responses, buffered or streamed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from http.client import responses

import msgspec

from blixard.errors import Unavailable
from blixard.protocol.routes import JSON, PROBLEM_JSON
from blixard.protocol.transport.problems import Problem
from blixard.server.api.http.asgi import HTTPScope, Receive, ResponseStart, Send
from blixard.server.api.waits import ClientDisconnected
from blixard.telemetry import Logger

Header = tuple[bytes, bytes]
_STATUS_LINES = {status: f"HTTP/1.1 {status} {responses.get(status, '')}\r\n".encode() for status in range(100, 600)}
_encoder = msgspec.json.Encoder()
_log = Logger("blixard.api")


class Response:
    """An HTTP response, callable as an ASGI application.

    To stream the body, pass ``chunks`` instead of ``body``, and their total size as ``length`` if it is known.
    """

    __slots__ = ("body", "chunks", "headers", "status")
    is_upstream = False
    """Whether the response is proxied from a sandbox, in which case Blixard's headers are not added."""

    def __init__(
        self,
        status: int = 200,
        body: bytes = b"",
        *,
        content_type: str | None = None,
        headers: Sequence[Header] = (),
        chunks: AsyncIterator[bytes] | None = None,
        length: int | None = None,
    ) -> None:
        self.status = status
        self.body = body
        self.chunks = chunks
        self.headers: list[Header] = list(headers)
        if content_type is not None:
            self.headers.append((b"content-type", content_type.encode("latin-1")))
        if status not in {204, 304} and (chunks is None or length is not None):
            self.headers.append((b"content-length", str(len(body) if length is None else length).encode()))

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        start: ResponseStart = {"type": "http.response.start", "status": self.status, "headers": self.headers}
        await send(start)
        if self.chunks is not None and scope.get("method") != "HEAD":
            try:
                if not await send_all(self.chunks, receive, send):
                    return
            except Unavailable as error:
                _log.warning("response truncated", reason=error.message)
                return  # The connection is closed, and the client requests the remainder.
        body = b"" if scope.get("method") == "HEAD" else self.body
        await send({"type": "http.response.body", "body": body, "more_body": False})


class StreamingResponse(Response):
    """A streamed response that ends silently if the client disconnects."""

    __slots__ = ()

    def __init__(self, chunks: AsyncIterator[bytes], content_type: str) -> None:
        super().__init__(200, content_type=content_type, chunks=chunks)

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        with contextlib.suppress(ClientDisconnected):
            await super().__call__(scope, receive, send)


async def send_all(chunks: AsyncIterator[bytes], receive: Receive, send: Send) -> bool:
    """Send all chunks. If the client disconnects, stop consuming them and return False."""
    disconnect = asyncio.create_task(_wait_for_disconnect(receive), name="wait-for-disconnect")
    try:
        async for chunk in chunks:
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
            if disconnect.done():
                return False
        return True
    finally:
        disconnect.cancel()
        if isinstance(chunks, AsyncGenerator):
            await chunks.aclose()


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


Responder = Callable[[HTTPScope, Receive], Awaitable[Response]]
"""A request handler wrapped by ``ServerMiddleware``."""


def json_response(value: object, status: int = 200) -> Response:
    return Response(status, _encoder.encode(value), content_type=JSON)


def problem_response(problem: Problem, headers: Sequence[Header] = ()) -> Response:
    return Response(problem.status, _encoder.encode(problem), content_type=PROBLEM_JSON, headers=headers)


def serialize_response(response: Response, headers: list[Header], *, has_body: bool = True) -> bytes | None:
    """Serialize a response. Return None if a header contains a line break."""
    head = b"".join([b"%b: %b\r\n" % header for header in headers])
    if head.count(b"\n") != len(headers) or head.count(b"\r") != len(headers):
        return None
    return b"".join((_STATUS_LINES[response.status], head, b"\r\n", response.body if has_body else b""))
