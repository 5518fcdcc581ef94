"""Settings: access tokens, webhooks, and secrets for jobs."""

from __future__ import annotations

from blixard.config.app_config import show_recorded_periods
from blixard.protocol import routes
from blixard.protocol.route import AccessRole, Scope, role_of
from blixard.protocol.webhooks import DEFAULT_TYPES
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest


async def show(request: PageRequest) -> Response:
    if not request.can(routes.TOKENS):
        return request.render("settings.html", may_change=False)
    tokens = await request.call(routes.TOKENS)
    webhooks = await request.call(routes.WEBHOOKS)
    secrets = await request.call(routes.SECRETS)
    is_owner = Scope.OWNER in request.access.scopes
    periods = await request.context.plane.retention.load(local=True)
    return request.render(
        "settings.html",
        may_change=True,
        tokens=tokens,
        webhooks=webhooks,
        secrets=secrets,
        roles=[role for role in AccessRole if role is not AccessRole.OWNER or request.namespaces],
        role_of=role_of,
        event_types=DEFAULT_TYPES,
        sources=show_recorded_periods(request.context.sources, periods) if is_owner else (),
    )
