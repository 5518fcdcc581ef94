"""Events of jobs and sandboxes, newest first."""

from __future__ import annotations

from blixard.core.services.event_stream import PAGE_SIZE
from blixard.domain.event import SANDBOX_EVENT_TYPES, EventType
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.events import EventFilter, StreamEvent
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote
from blixard.server.dashboard.pages.jobs_hints import find_similar_names

ROWS = 100
MAX_READS = 40
"""A page that is not full after this many reads says so, and links to the rest of the search."""


async def show(request: PageRequest) -> Response:
    request.require(routes.EVENT_STREAM)
    events, event_type, name = (
        request.context.plane.events,
        get_first(request.query, "type"),
        get_first(request.query, "name").strip(),
    )
    where = EventFilter(types=(_parse_event_type(event_type),) if event_type else (), name=name or None, sandboxes=True)
    before = _parse_position(get_first(request.query, "before"))
    newest = await events.start_position(request.access.namespace, where, None, follow=True)
    visible, older = await _search(request, where, min(before or newest, newest))
    ids = dict.fromkeys(event.job_id for event in visible if event.type not in SANDBOX_EVENT_TYPES)
    jobs = await request.context.plane.queries.find(request.access.namespace, list(ids))
    query = f"type={url_quote(event_type)}&name={url_quote(name)}"
    return request.render(
        "events.html",
        events=visible,
        jobs={job.id: job for job in jobs},
        types=list(EventType),
        of_sandboxes=SANDBOX_EVENT_TYPES,
        wanted=event_type,
        name=name,
        proposals=await find_similar_names(request, name) if name and not (visible or before) else [],
        older=f"events?{query}&before={older}" if older else "",
        is_first=not before,
        is_partial=bool(older) and len(visible) < ROWS,
    )


async def _search(request: PageRequest, where: EventFilter, last: int) -> tuple[list[StreamEvent], int]:
    """Return the newest matches up to a position, and the position of the next page, or 0 if there is none."""
    events, namespace = request.context.plane.events, request.access.namespace
    found: list[StreamEvent] = []
    for _ in range(MAX_READS):
        start = await events.position_before(namespace, last, PAGE_SIZE if where.types or where.name else ROWS + 1)
        page = await events.get_page(namespace, where, start)
        found += [event for event in reversed(page.events) if event.seq <= last]
        if len(found) > ROWS:
            return found[:ROWS], found[ROWS].seq
        if not (last := start):
            break
    return found, last


def _parse_event_type(name: str) -> EventType:
    try:
        return EventType(name)
    except ValueError:
        raise InvalidRequest(f"unknown event type {name[:40]!r}", field="type") from None


def _parse_position(text: str) -> int:
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 15 else 0
