"""Endpoints that create links and open tunnels to sandbox ports."""

from __future__ import annotations

import asyncio
import contextlib
import socket

from blixard.core.operations.host_access import HostAccess
from blixard.errors import NotSupportedHere
from blixard.protocol import routes
from blixard.protocol.ports import PortLink, PortLinkRequest, SandboxPort, parse_port
from blixard.protocol.transport.port_streams import ClientStream, relay
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.headers import get_header
from blixard.server.api.http.response import Response
from blixard.server.api.operation import Endpoint, HttpCall, get_exchange


async def link(call: HttpCall[PortLinkRequest]) -> PortLink:
    """Create a link to a port. The sandbox must exist but need not be running."""
    port = parse_port(call.parameters["port"])
    view = await call.plane.sandboxes.call(
        routes.SANDBOX,
        call.namespace,
        {"sandbox": call.parameters["sandbox"]},
        None,
        call.query,
        is_served=True,
        may_wake=False,
    )
    await HostAccess.of(call).check(view.isolation, view.grants, view.image)
    if call.context.ports is None:
        raise NotSupportedHere("this server does not support links to sandbox ports")
    host = get_header(call.scope, "host")
    target = SandboxPort(view.id, port)
    return await call.context.ports.link(call.namespace, target, call.body.seconds, host, call.access.digest)


async def connect(call: HttpCall[bytes]) -> Response:
    """Open a tunnel to a sandbox port, carried by the request and response bodies."""
    port = parse_port(call.parameters["port"])
    await HostAccess.of(call).check_sandbox(call.parameters["sandbox"])
    stack = contextlib.AsyncExitStack()
    connected = await stack.enter_async_context(
        call.plane.sandboxes.connect_port(call.namespace, call.parameters["sandbox"], port)
    )
    return TunnelResponse(connected, stack)


class TunnelResponse(Response):
    """A response that stays open as long as the tunnel does, even when idle."""

    __slots__ = ("_connected", "_stack")

    def __init__(self, connected: socket.socket, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(200, content_type=routes.BLOB)
        self.headers = self.headers[:1]
        self._connected = connected
        self._stack = stack

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        exchange = get_exchange(scope)
        async with self._stack:
            if exchange.connection is not None:
                exchange.connection.disable_timeouts()
            client = _HttpClient(receive, send)
            # Yield so that uvicorn handles `Expect: 100-continue`; it will not once the response has started.
            await asyncio.sleep(0)
            await send({"type": "http.response.start", "status": self.status, "headers": self.headers})
            with exchange.waits.cancel_on_shutdown():
                await relay(client, self._connected)
            await client.finish()


class _HttpClient(ClientStream):
    """A full-duplex stream over the request and response bodies."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self._receive = receive
        self._send = send
        self._next = asyncio.ensure_future(receive())
        self._request_done = False
        self._response_done = False

    async def read(self) -> bytes:
        while not self._request_done:
            message = await self._next
            self._next = asyncio.ensure_future(self._receive())
            if message["type"] != "http.request":
                raise ConnectionResetError("the client disconnected")
            self._request_done = not message.get("more_body", False)
            if message["body"]:
                return message["body"]
        return b""

    async def write(self, data: bytes) -> None:
        self._response_done = not data
        await self._send({"type": "http.response.body", "body": data, "more_body": bool(data)})

    async def finish(self) -> None:
        """Complete the response, even if the tunnel broke."""
        self._next.cancel()
        if not self._response_done:
            await self.write(b"")


ENDPOINTS = (Endpoint(routes.LINK_PORT, link), Endpoint(routes.CONNECT_PORT, connect))
