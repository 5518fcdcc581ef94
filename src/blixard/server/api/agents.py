"""The ``/mcp`` endpoint for remote agents.

``blixard.server.mcp`` implements the protocol; this module handles HTTP status codes, streams and sessions.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path
from typing import Any

import msgspec

from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.errors import Forbidden, NotFound, Unavailable
from blixard.protocol.boxes import CREATE_SANDBOX
from blixard.protocol.routes import EVENTS_TYPE, JSON
from blixard.server.api.auth.access import Authenticator, bearer_token, has_foreign_origin
from blixard.server.api.http.asgi import HTTPScope, Receive
from blixard.server.api.http.bodies import check_media_type, decode_query, read_body
from blixard.server.api.http.client_address import Network, client_address
from blixard.server.api.http.headers import decode_headers, get_header
from blixard.server.api.http.response import Header, Response, StreamingResponse
from blixard.server.api.metrics import ApiMetrics
from blixard.server.api.operation import CLIENT_CLOSED_REQUEST, error_response, get_exchange
from blixard.server.api.waits import ClientDisconnected
lazy from blixard.server.mcp.lines import MAX_LINE_BYTES
lazy from blixard.server.mcp.messages import LEGACY, MODERN, UNSUPPORTED_VERSION
lazy from blixard.server.mcp.remote import AgentOptions, AgentOwner, RemoteAgent, RemoteAgents, remote_address
lazy from blixard.server.mcp.server import McpServer, encode_message, invalid_request_reply

PATH = "/mcp"
SESSION = "mcp-session-id"
STATUSES = {-32601: 404, **dict.fromkeys((-32700, -32600, -32602, -32020, -32021, -32022), 400)}
"""HTTP status by JSON-RPC error code, for the stateless MCP revision. Older clients read errors only with status 200.
"""
SIZE_HINT = "split the data over several smaller calls, or download it from inside the sandbox"
MAX_LISTENING = 8
"""Maximum number of requests dispatched concurrently. Tool calls run in their own threads."""
Message = dict[str, Any] | list[dict[str, Any]] | None


class AgentEndpoint:
    """Serves MCP over HTTP.

    Tools call the API through ``socket``, this server's Unix socket, with the agent's token and client address.
    """

    def __init__(
        self, authenticator: Authenticator, metrics: ApiMetrics, socket: Path, trusted_proxies: Sequence[Network]
    ) -> None:
        self._authenticator = authenticator
        self._metrics = metrics
        self._socket = socket
        self._trusted_proxies = trusted_proxies
        self._agents: RemoteAgents | None = None
        self._threads = ThreadPoolExecutor(MAX_LISTENING, thread_name_prefix="agents")

    async def handle(self, scope: HTTPScope, receive: Receive, parameters: Mapping[str, str]) -> Response:
        """Handle one request. Errors are returned as responses."""
        del parameters
        exchange, begin = get_exchange(scope), time.perf_counter()
        try:
            response = await self._handle(scope, receive)
        except ClientDisconnected:
            response = Response(CLIENT_CLOSED_REQUEST)
        except Exception as error:  # noqa: BLE001 -- becomes an error response
            response = error_response(error, exchange.request_id)
        self._metrics.count_request("mcp", response.status, time.perf_counter() - begin)
        return response

    async def close(self) -> None:
        if self._agents is not None:
            await asyncio.get_running_loop().run_in_executor(self._threads, self._agents.close)
        self._threads.shutdown(wait=False)

    async def _handle(self, scope: HTTPScope, receive: Receive) -> Response:
        if has_foreign_origin(decode_headers(scope)):  # MCP requires this check even with a token
            raise Forbidden(
                f"cross-origin requests to {PATH} are not allowed", hint="send the request without an Origin header"
            )
        access = await self._authenticator.admit(scope, CREATE_SANDBOX, get_exchange(scope).peer)

        if (rejection := await _reject_unknown_version(scope, receive)) is not None:
            return rejection
        self._agents = self._agents or RemoteAgents(self._socket)
        options = decode_query(scope, AgentOptions)
        remote_address.set(client_address(scope, self._trusted_proxies))
        loop = asyncio.get_running_loop()
        owner = AgentOwner(bearer_token(decode_headers(scope)) or "", access.token_id or "", access.namespace)
        agent = await loop.run_in_executor(self._threads, self._agents.find, owner, options)
        name = get_header(scope, SESSION)
        if name:
            _find_session(agent, name)
        if scope["method"] == "DELETE":
            await loop.run_in_executor(self._threads, agent.end_session, name)
            return Response(204)
        check_media_type(scope, (JSON,))
        message = await read_body(scope, receive, MAX_LINE_BYTES, hint=SIZE_HINT)
        return await _McpExchange(agent, scope, receive).handle_message(self._threads, message, name)


class _McpExchange:
    """One MCP request and the messages sent in response to it."""

    def __init__(self, agent: RemoteAgent, scope: HTTPScope, receive: Receive) -> None:
        self._agent = agent
        self._scope = scope
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        self._outgoing: asyncio.Queue[Message] = asyncio.Queue()
        self._call = ""
        """Key used to cancel the call if the client disconnects; empty if the call should keep running."""

    async def handle_message(self, threads: ThreadPoolExecutor, message: bytes, session: str) -> Response:
        headers: list[Header] = []
        if not session and _starts_session(self._scope, message):
            session = await self._loop.run_in_executor(threads, self._agent.start_session)
            headers = [(SESSION.encode(), session.encode())]
        if session:
            server = _find_session(self._agent, session)
            await self._loop.run_in_executor(threads, copy_context().run, server.handle_message, message, self._send)
        else:
            request_headers = decode_headers(self._scope)
            self._call = await self._loop.run_in_executor(
                threads, copy_context().run, self._agent.handle_message, message, request_headers, self._send
            )
        first = await self._next_message()
        if first is None:
            return Response(202, headers=headers)
        if isinstance(first, dict) and "method" in first:
            stream = StreamingResponse(self._stream_events(first), EVENTS_TYPE)
            stream.headers += [
                (b"cache-control", b"no-store"),
                (b"x-accel-buffering", b"no"),  # otherwise nginx buffers the events
            ]
            return stream
        status = 200
        if not session and isinstance(first, dict) and "error" in first:
            status = STATUSES.get(first["error"]["code"], 200)

        return Response(status, encode_message(first), content_type=JSON, headers=headers)

    async def _stream_events(self, first: Message) -> AsyncIterator[bytes]:
        """Yield progress notifications and then the result as server-sent events."""
        message = first
        while message is not None:
            yield b"event: message\ndata: %b\n\n" % encode_message(message)
            if not (isinstance(message, dict) and "method" in message):
                return
            message = await self._next_message()

    def _send(self, message: Message) -> None:
        with contextlib.suppress(RuntimeError):  # The server has stopped.
            self._loop.call_soon_threadsafe(self._outgoing.put_nowait, message)

    async def _next_message(self) -> Message:
        """Wait for the next outgoing message.

        If the client disconnects, cancel the call and raise ``ClientDisconnected``. Raise ``Unavailable`` if the server
        stops.
        """

        async def poll(seconds: float) -> Message:
            async with asyncio.timeout(seconds):
                return await self._outgoing.get()

        try:
            return await get_exchange(self._scope).waits.run(self._receive, poll, MAX_WAIT_SECONDS)
        except TimeoutError:
            raise Unavailable(
                "the server is stopping",
                hint="try again; files are kept, and you can call `list_sandboxes` to see what is running",
            ) from None
        except ClientDisconnected:
            if self._call:
                await asyncio.to_thread(self._agent.cancel, self._call)
            raise


async def _reject_unknown_version(scope: HTTPScope, receive: Receive) -> Response | None:
    """Return an error response if ``MCP-Protocol-Version`` is unsupported. The oldest clients omit the header."""
    version = get_header(scope, "mcp-protocol-version").strip()
    if version in {"", MODERN, *LEGACY}:
        return None
    message = await read_body(scope, receive, MAX_LINE_BYTES, hint=SIZE_HINT)
    rejection = invalid_request_reply(message, UNSUPPORTED_VERSION, "Unsupported protocol version")
    is_legacy = get_header(scope, SESSION) or _starts_session(scope, message)
    rejection["error"]["data"] = {"supported": LEGACY if is_legacy else [MODERN], "requested": version}
    return Response(400, encode_message(rejection), content_type=JSON)


def _find_session(agent: RemoteAgent, name: str) -> McpServer:
    """Return the session with this id, or raise ``NotFound``."""
    if (session := agent.session(name)) is None:
        raise NotFound("this session has expired", hint="send `initialize` again, without Mcp-Session-Id")
    return session


def _starts_session(scope: HTTPScope, message: bytes) -> bool:
    """Return whether the message is a legacy ``initialize`` request. The latest revision has no sessions."""
    if get_header(scope, "mcp-protocol-version") == MODERN:
        return False
    try:
        return msgspec.json.decode(message, type=_Method).method == "initialize"
    except msgspec.DecodeError, RecursionError:
        return False


class _Method(msgspec.Struct):
    method: str
