"""The page of deployed functions."""

from __future__ import annotations

from blixard.protocol import routes
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest


async def show_all(request: PageRequest) -> Response:
    functions = await request.call(routes.FUNCTIONS)
    return request.render("functions.html", functions=functions)
