"""The response that turns an HTTP connection into a link to a worker's sandboxes."""

from __future__ import annotations

from blixard.errors import InvalidRequest
from blixard.protocol.workers import LINK_PROTOCOL
from blixard.server.api.http.asgi import HTTPScope, Receive, Send
from blixard.server.api.http.headers import find_header
from blixard.server.api.http.response import Response
from blixard.server.api.operation import get_exchange
lazy from blixard.core.services.sandboxes import LinkHandler

_HEAD = f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {LINK_PROTOCOL}\r\n\r\n".encode()


class LinkResponse(Response):
    __slots__ = ("_serve",)

    def __init__(self, scope: HTTPScope, serve: LinkHandler) -> None:
        if find_header(scope, b"upgrade") != LINK_PROTOCOL.encode():
            raise InvalidRequest(
                f"the request lacks the header `Upgrade: {LINK_PROTOCOL}`, which a reverse proxy must forward",
                hint="configure the proxy as for WebSockets",
            )
        super().__init__(101)
        self._serve = serve

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        del receive, send
        exchange = get_exchange(scope)
        assert exchange.connection is not None
        reader, writer = exchange.connection.detach()
        if writer.is_closing():  # The worker has left while its request was checked.
            return
        try:
            writer.write(_HEAD)
            with exchange.waits.cancel_on_shutdown():
                await self._serve(reader, writer)
        finally:
            writer.close()
