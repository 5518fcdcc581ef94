"""Stream updates of an open page as server-sent events."""

from __future__ import annotations

from blixard.errors import BlixardError
from blixard.protocol.routes import EVENTS_TYPE
from blixard.server.api.http.response import Response
from blixard.server.api.operation import get_exchange
from blixard.server.api.waits import ClientDisconnected
lazy from blixard.server.api.http.asgi import HTTPScope, Receive, ResponseStart, Send
lazy from blixard.server.dashboard.live_views import LiveViews, View, ViewSource

HEARTBEAT_SECONDS = 5.0
"""Interval at which an idle stream sends a heartbeat."""
_HEADERS = [
    (b"content-type", EVENTS_TYPE.encode()),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]


class LiveResponse(Response):
    """A streaming response that lasts until the client disconnects or the server stops."""

    __slots__ = ("_key", "_scope", "_source", "_views")

    def __init__(self, views: LiveViews, key: tuple[object, ...], source: ViewSource, scope: HTTPScope) -> None:
        super().__init__(200)
        self._views = views
        self._key = key
        self._source = source
        self._scope = scope

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        del scope  # self._scope is used instead
        start: ResponseStart = {"type": "http.response.start", "status": 200, "headers": list(_HEADERS)}
        await send(start)
        try:
            async with self._views.watch(self._key, self._source) as view:
                await self._send_all(view, receive, send)
        except ClientDisconnected:
            return
        except BlixardError:
            pass  # the page reconnects and then gets the error
        await send({"type": "http.response.body", "body": b"", "more_body": False})

    async def _send_all(self, view: View, receive: Receive, send: Send) -> None:
        waits, version = get_exchange(self._scope).waits, 0
        while not waits.is_stopping:
            known = version

            async def poll(seconds: float, known: int = known) -> bool:
                return await view.wait_for_update(known, seconds)

            has_changed = await waits.run(receive, poll, HEARTBEAT_SECONDS)
            chunk = b": still here\n\n"
            if has_changed:
                version = view.version
                chunk = view.event
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
