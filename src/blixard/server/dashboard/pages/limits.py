"""The page of a named limit: its rule, its keys and the jobs that hold it."""

from __future__ import annotations

from blixard.domain.job_limits import LimitRule
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.server.api.http.response import Response
from blixard.server.dashboard.forms.markup import VERSION
from blixard.server.dashboard.forms.versions import UNCHANGED, check_version, get_version
from blixard.server.dashboard.page_request import PageRequest, get_first
from blixard.server.dashboard.pages.queues import read_rule


async def show(request: PageRequest) -> Response:
    request.require(routes.LIMITS)
    use = await request.context.plane.limits.usage(request.access.namespace, request.parameters["limit"])
    return request.render(
        "limit.html",
        limit=use.limit,
        keys=use.keys,
        holders=use.holders,
        may_change=request.can(routes.SET_LIMIT),
    )


async def set_limit(request: PageRequest) -> Response:
    request.require(routes.SET_LIMIT)
    fields = await request.form()
    name = get_first(fields, "name").strip()
    known = next((each.rule for each in await request.call(routes.LIMITS) if each.name == name), None)
    if known is not None and get_first(fields, VERSION) == get_version(None):
        raise InvalidRequest(f"the limit {name!r} already exists", field="name", hint="open it to change it")
    check_version(fields, known, "the limit")
    rule = read_rule(fields, known or LimitRule())
    if rule == known:
        return request.redirect_back("queues", UNCHANGED)
    limit = await request.call(routes.SET_LIMIT, rule, limit=name)
    return request.redirect_back("queues", f"The limit {limit.name!r} now applies.")


async def remove_limit(request: PageRequest) -> Response:
    await request.call(routes.REMOVE_LIMIT, limit=request.parameters["limit"])
    return request.redirect("queues", "Limit removed. Jobs that reference it are no longer limited.")
