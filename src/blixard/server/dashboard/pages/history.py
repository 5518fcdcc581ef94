"""Throughput and latency history, as data for the overview's plots and as a table."""

from __future__ import annotations

import msgspec

from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.history import HistoryPoint, HistoryQuery, HistoryRange, HistoryView
from blixard.server.api.http.response import Response, json_response
from blixard.server.dashboard.page_request import PageRequest, get_first

RANGES = tuple((str(one), str(one).replace("h", " h").replace("d", " d")) for one in HistoryRange)


async def show(request: PageRequest) -> Response:
    view = await _fetch_history(request)
    return request.render(
        "history_page.html", history=view, rows=_active_points(view), ranges=RANGES, chosen=str(view.range)
    )


async def data(request: PageRequest) -> Response:
    """Return the data for the plots."""
    return json_response(await _fetch_history(request), 200)


async def _fetch_history(request: PageRequest) -> HistoryView:
    return await request.call(routes.HISTORY, query=HistoryQuery(range=parse_range(request)))


def parse_range(request: PageRequest) -> HistoryRange:
    text = get_first(request.query, "range", HistoryRange.HOUR)
    try:
        return HistoryRange(text)
    except ValueError:
        raise InvalidRequest(
            f"invalid range {text[:40]!r}; choose from {', '.join(HistoryRange)}", field="range"
        ) from None


def _active_points(view: HistoryView) -> list[HistoryPoint]:
    """Return the periods with any activity, newest first."""
    empty = HistoryPoint(at=view.total.at)
    return [point for point in reversed(view.points) if msgspec.structs.replace(point, at=empty.at) != empty]
