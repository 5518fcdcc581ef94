"""Create and revoke access tokens. A new token is displayed only once."""

from __future__ import annotations

from blixard.core.services.teams.tokens import MAX_LIFETIME_SECONDS
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.route import ROLE_SCOPES, AccessRole
from blixard.protocol.tokens import CreateTokenRequest
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first

DAY = 86_400.0
MAX_DAYS = int(MAX_LIFETIME_SECONDS / DAY)


async def create(request: PageRequest) -> Response:
    fields = await request.form()
    days = get_first(fields, "days").strip()
    if days and not (days.isascii() and days.isdecimal() and len(days) <= 5 and 1 <= int(days) <= MAX_DAYS):
        raise InvalidRequest(f"{days[:40]!r} is not a number of days from 1 to {MAX_DAYS:,}", field="days")
    body = CreateTokenRequest(
        name=get_first(fields, "name").strip(),
        scopes=ROLE_SCOPES[_parse_role(get_first(fields, "role"))],
        expires_in=int(days) * DAY if days else None,
    )
    reply = await request.call(routes.CREATE_TOKEN, body)
    return request.show_secret(
        title=f"Token {reply.token.name}",
        secret=reply.secret,
        what="Pass the token to clients in an environment variable:",
        command=f"export BLIXARD_TOKEN={reply.secret}",
        back="settings",
    )


def _parse_role(name: str) -> AccessRole:
    try:
        return AccessRole(name)
    except ValueError:
        raise InvalidRequest("choose a role for the token", field="role") from None


async def revoke(request: PageRequest) -> Response:
    token = await request.call(routes.REVOKE_TOKEN, token_id=request.parameters["token_id"])
    if token.creations:
        return request.render("revoked.html", token=token)
    return request.redirect("settings", f"Token {token.name!r} revoked.")
