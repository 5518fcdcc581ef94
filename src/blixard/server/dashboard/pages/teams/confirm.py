"""The approval page for ``blixard login``, where a user lets a client obtain a token in their name."""

from __future__ import annotations

from blixard.core.services.views import to_datetime
from blixard.errors import Forbidden
from blixard.server.api.http.client_address import client_address
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first

CONFIRM = "confirm_sign_in"
"""Action name in the audit log."""


async def show(request: PageRequest) -> Response:
    """Prompt for a code, or show the pending sign-in for the code in the URL."""
    code = get_first(request.query, "code")
    waiting = await request.context.plane.sign_ins.find(code) if code else None
    return request.render("confirm.html", waiting=waiting, since=to_datetime(waiting.begun_at) if waiting else None)


async def confirm(request: PageRequest) -> Response:
    """Approve the sign-in, which issues the client's token."""
    code, plane = get_first(await request.form(), "code"), request.context.plane
    if request.access.token_id is None:
        raise Forbidden("only a token or a user can approve a sign-in", hint="log out, then log in with a token")
    waiting = await plane.sign_ins.find(code)
    address = client_address(request.scope, request.context.trusted_proxies)
    await request.context.audit.record(CONFIRM, request.access, address, waiting.client)
    await plane.sign_ins.confirm(waiting.code, request.access.token_id)
    return request.redirect("", f"{waiting.client} is signed in as {request.access.name}.")


async def deny(request: PageRequest) -> Response:
    waiting = await request.context.plane.sign_ins.find(get_first(await request.form(), "code"))
    await request.context.plane.sign_ins.deny(waiting.code)
    return request.redirect("", f"Sign-in from {waiting.client} was denied.")
