"""Functions, with their run times, pauses and deployments."""

from __future__ import annotations

from blixard.protocol import routes
from blixard.protocol.history import WorkloadQuery
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest
from blixard.server.dashboard.pages.history import RANGES, parse_range


async def show_all(request: PageRequest) -> Response:
    functions = await request.call(routes.FUNCTIONS)
    if not request.can(routes.WORKLOAD):
        return request.render("functions.html", functions=functions, workload=None, may_change=False)
    workload = await request.call(routes.WORKLOAD, query=WorkloadQuery(range=parse_range(request)))
    paused = await request.call(routes.PAUSED_FUNCTIONS)
    return request.render(
        "functions.html",
        functions=functions,
        workload=workload,
        failures=await request.context.plane.history.count_failures(request.access.namespace, workload.range),
        ranges=RANGES,
        paused=paused,
        held=(await request.read_backlog()).count_held() if paused else {},
        may_change=request.can(routes.PAUSE_FUNCTION),
    )
