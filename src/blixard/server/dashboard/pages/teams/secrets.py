"""Store and remove job secrets. Their values are never displayed."""

from __future__ import annotations

from blixard.protocol import routes
from blixard.protocol.secrets import SetSecretRequest
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first


async def put(request: PageRequest) -> Response:
    fields = await request.form()
    secret = await request.call(
        routes.SET_SECRET, SetSecretRequest(value=get_first(fields, "value")), secret=get_first(fields, "name").strip()
    )
    kept = f" It is still a proxied credential for {secret.host}, which jobs cannot read." if secret.host else ""
    return request.redirect("settings", f"Secret {secret.name!r} saved.{kept}")


async def remove(request: PageRequest) -> Response:
    await request.call(routes.REMOVE_SECRET, secret=request.parameters["secret"])
    return request.redirect("settings", "Secret removed. Waiting jobs that need it will fail.")
