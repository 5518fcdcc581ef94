"""A server-sent events client that reconnects automatically."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager

import msgspec

from blixard.client.links.link import EventCursor
from blixard.domain.clock import decode_datetime
from blixard.errors import OutcomeUnknown, Unavailable
from blixard.protocol.events import StreamEvent
from blixard.protocol.transport.problems import Problem, error_from_problem

GIVE_UP_SECONDS = 300.0
"""How long to retry an unreachable server before giving up."""
INITIAL_BACKOFF = 0.1
MAX_BACKOFF = 5.0
MAX_LINE_BYTES = 1 << 20
Connect = Callable[[int | None], AbstractAsyncContextManager[AsyncIterator[bytes]]]
"""Opens the stream after the given position."""


class EventFrame(msgspec.Struct):
    """One server-sent event, which is a block of lines terminated by a blank line."""

    event: str = ""
    data: str = ""
    id: int | None = None


class StreamEnd(msgspec.Struct):
    """The final event before the server closes a stream. ``more`` is true if some events have not been sent yet."""

    more: bool = False


async def parse_events(chunks: AsyncIterator[bytes]) -> AsyncIterator[EventFrame]:
    """Parse the subset of WHATWG server-sent events that our server uses. An incomplete final event is dropped."""
    frame, rest = EventFrame(), b""
    async for chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > MAX_LINE_BYTES:
            raise Unavailable(
                "the server sent an unterminated line", hint="check for a proxy that alters the event stream"
            )
        for line in lines:
            if not line:
                yield frame
                frame = EventFrame()
            else:
                _parse_field(frame, line.decode())


def _parse_field(frame: EventFrame, line: str) -> None:
    name, _, value = line.partition(":")
    value = value.removeprefix(" ")
    if name == "event":
        frame.event = value
    elif name == "data":
        frame.data += value
    elif name == "id" and value.isdecimal():
        frame.id = int(value)


async def follow_events(
    connect: Connect, cursor: EventCursor, *, follow: bool, has_exited: Callable[[], bool] = lambda: False
) -> AsyncIterator[StreamEvent]:
    """Yield every event after ``cursor`` exactly once, resuming from the last one if the connection is lost.

    Propagates errors from the server, including ``EventsGone`` if events expired before they were read. Raises
    ``ServerUnreachable`` if the first connection fails, if reconnecting fails for five minutes, or if ``has_exited``
    returns true.
    """
    backoff, last_received_at = INITIAL_BACKOFF, None
    while True:
        try:
            async with connect(cursor.after) as chunks:
                async for frame in parse_events(chunks):
                    last_received_at, backoff = time.monotonic(), INITIAL_BACKOFF
                    if frame.event == "end" and not follow and not msgspec.json.decode(frame.data, type=StreamEnd).more:
                        return
                    if frame.event == "error":
                        raise error_from_problem(msgspec.json.decode(frame.data, type=Problem))
                    if frame.event and frame.event != "end":
                        yield msgspec.json.decode(frame.data, type=StreamEvent, dec_hook=decode_datetime)
                    cursor.after = frame.id if frame.id is not None else cursor.after
        except (Unavailable, OutcomeUnknown):
            if last_received_at is None or time.monotonic() - last_received_at > GIVE_UP_SECONDS or has_exited():
                raise
        import random  # Imported lazily: most commands never reconnect.

        await asyncio.sleep(backoff * (0.5 + random.random()))  # noqa: S311 -- jitter, not cryptography
        backoff = min(2 * backoff, MAX_BACKOFF)
