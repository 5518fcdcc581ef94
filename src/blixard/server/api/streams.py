"""A job's stream, as pages of JSON or as server-sent events."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Sequence

from blixard.core.operations.jobs import read_stream, stream
from blixard.domain.job_io.stream import StreamEntry
from blixard.errors import BlixardError, InvalidRequest, StreamRestarted, Unavailable
from blixard.protocol import routes
from blixard.protocol.transport.problems import problem_from_error
from blixard.server.api.events import HEARTBEAT_SECONDS, EventsResponse, encode_notice
from blixard.server.api.http.headers import decode_headers
from blixard.server.api.http.response import Response
from blixard.server.api.operation import Endpoint, HttpCall

_EVENT_ID = re.compile(r"([0-9]{1,15})(?:\.([0-9]{1,15}))?")
_LINE_BREAKS = bytes.maketrans(b"\r\n", b"  ")
"""Outside its strings, JSON may have line breaks, which would end an event."""


async def send_stream(call: HttpCall[None]) -> routes.StreamPage | Response:
    headers = decode_headers(call.scope)
    if routes.EVENTS_TYPE not in headers.get("accept", ""):
        return await stream(call)
    query = call.parse_query(routes.StreamQuery)
    if event_id := headers.get("last-event-id"):
        if (match := _EVENT_ID.fullmatch(event_id)) is None:
            raise InvalidRequest(f"Last-Event-ID {event_id[:40]!r} is not one of this stream", field="Last-Event-ID")
        query = routes.StreamQuery(after=int(match[1]), since=int(match[2] or 0))
    await call.plane.queries.find_by_id(call.namespace, call.parameters["job_id"])  # Raises before the response starts.
    return EventsResponse(_iter_events(call, query.after, query.since))


async def _iter_events(call: HttpCall[None], after: int, since: int) -> AsyncIterator[bytes]:
    """Yield events until the job ends. If the server stops or is unavailable, the client reconnects."""
    yield b"retry: 1000\n\n"
    while not call.is_stopping:
        try:
            page, entries, last_withdrawal = await read_stream(
                call, routes.StreamQuery(after=after, since=since, wait=HEARTBEAT_SECONDS)
            )
        except StreamRestarted:
            after = since = 0
            yield b"id: 0\n" + encode_notice("restart", {})
            continue
        except Unavailable:
            return
        except BlixardError as error:
            yield encode_notice("error", problem_from_error(error))
            return
        after, since = page.position, page.since
        yield _encode_values(entries, last_withdrawal) or b": heartbeat\n\n"
        if page.ended:
            job = await call.plane.queries.find_by_id(call.namespace, page.id)
            yield encode_notice("end", {"state": job.state})
            return


def _encode_values(entries: Sequence[StreamEntry], since: int) -> bytes:
    suffix = b".%d" % since if since else b""
    return b"".join(
        b"id: %d%s\ndata: %s\n\n" % (entry.position, suffix, entry.value.encode().translate(_LINE_BREAKS))
        for entry in entries
    )


ENDPOINTS = (Endpoint(routes.STREAM, send_stream),)
