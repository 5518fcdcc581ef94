"""The ``/events`` endpoint: job events as a resumable stream of server-sent events.

Each connection holds one page of events in memory and reads the next only after sending it. ``HttpConnection``
disconnects clients that stop reading.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec

from blixard.errors import EventsGone, InvalidRequest, Unavailable
from blixard.protocol import routes
from blixard.protocol.events import EventFilter, EventPage
from blixard.protocol.transport.problems import problem_from_error
from blixard.server.api.http.asgi import HTTPScope, Receive, ResponseStart, Send
from blixard.server.api.http.headers import decode_headers
from blixard.server.api.http.response import Response, send_all
from blixard.server.api.operation import Endpoint, HttpCall
from blixard.server.api.waits import ClientDisconnected

HEARTBEAT_SECONDS = 15.0
BATCH_SECONDS = 0.02
"""Delay once a reader has caught up, so that a busy server sends events in batches."""
MAX_POSITION_DIGITS = 16
_encoder = msgspec.json.Encoder()
_HEADERS = [
    (b"content-type", routes.EVENTS_TYPE.encode()),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]


async def stream(call: HttpCall[None]) -> Response:
    query = call.parse_query(routes.EventsQuery)
    where = EventFilter(
        job=query.job,
        batch=query.batch,
        name=query.name,
        schedule=query.schedule,
        types=query.type,
        sandboxes=query.sandboxes,
    )
    after = _last_event_id(call)
    position = await call.plane.events.start_position(
        call.namespace, where, query.after if after is None else after, follow=query.follow
    )
    return EventsResponse(_EventReader(call, where, position, follow=query.follow).iter_chunks())


def _last_event_id(call: HttpCall[None]) -> int | None:
    text = decode_headers(call.scope).get("last-event-id")
    if text is None:
        return None
    if not (text.isascii() and text.isdecimal() and len(text) <= MAX_POSITION_DIGITS):
        raise InvalidRequest(f"Last-Event-ID {text[:40]!r} is not a number", field="Last-Event-ID")
    return int(text)


class EventsResponse(Response):
    """Sends server-sent events until they end or the client disconnects."""

    __slots__ = ("_events",)

    def __init__(self, events: AsyncIterator[bytes]) -> None:
        super().__init__(200)
        self._events = events

    async def __call__(self, scope: HTTPScope, receive: Receive, send: Send) -> None:
        start: ResponseStart = {"type": "http.response.start", "status": 200, "headers": list(_HEADERS)}
        await send(start)
        if scope.get("method") == "HEAD":
            await send({"type": "http.response.body", "body": b"", "more_body": False})
            return
        try:
            if not await send_all(self._events, receive, send):
                return
        except ClientDisconnected:
            return  # The server closes the connection when a response is left incomplete.
        await send({"type": "http.response.body", "body": b"", "more_body": False})


class _EventReader:
    """Reads events until the server stops or, without ``follow``, all have been sent."""

    def __init__(self, call: HttpCall[None], where: EventFilter, position: int, *, follow: bool) -> None:
        self._call = call
        self._where = where
        self._position = position
        self._follow = follow

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        events = self._call.plane.events
        try:
            with events.track_follower():
                yield f"retry: 1000\nid: {self._position}\n\n".encode()
                while True:
                    page = await self._next_page()
                    if not page.events:
                        await events.check_retained(self._position)
                    self._position = page.position
                    yield _encode(page)
                    if not self._follow and not page.more:
                        yield encode_notice("end", {"reason": "that was all"})
                        return
                    if self._call.is_stopping:
                        yield encode_notice("end", {"reason": "the server is stopping", "more": not self._follow})
                        return
                    await asyncio.sleep(0 if page.more else BATCH_SECONDS)
        except (EventsGone, Unavailable) as error:
            yield encode_notice("error", problem_from_error(error))

    async def _next_page(self) -> EventPage:
        async def poll(seconds: float) -> EventPage:
            return await self._call.plane.events.next_page(
                self._call.namespace, self._where, self._position, wait=seconds
            )

        return await self._call.wait(poll, HEARTBEAT_SECONDS if self._follow else 0.0)


def _encode(page: EventPage) -> bytes:
    """Encode a page of events. The final ``id`` moves the client past filtered events and acts as a keep-alive."""
    parts = [
        b"id: %d\nevent: %s\ndata: %s\n\n" % (event.seq, event.type.encode(), _encoder.encode(event))
        for event in page.events
    ]
    return b"".join([*parts, b": heartbeat\nid: %d\n\n" % page.position])


def encode_notice(kind: str, data: object) -> bytes:
    return b"event: %s\ndata: %s\n\n" % (kind.encode(), _encoder.encode(data))


ENDPOINTS = (Endpoint(routes.EVENT_STREAM, stream),)
