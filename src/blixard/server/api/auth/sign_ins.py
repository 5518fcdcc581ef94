"""The ``/sign-in`` endpoints, for ``blixard login``, which waits for a user's approval, and ``blixard dashboard``."""

from __future__ import annotations

from blixard.errors import Conflict, Forbidden
from blixard.protocol import routes
from blixard.protocol.sign_ins import BeginSignInRequest, BegunSignInReply, SignInLink, SignInQuestion, SignInReply
from blixard.server.api.http.client_address import client_address
from blixard.server.api.operation import Endpoint, HttpCall


async def start(call: HttpCall[BeginSignInRequest]) -> BegunSignInReply:
    """Start a pending sign-in. Raises ``LimitExceeded``, or ``Conflict`` if nobody could approve it."""
    if not await call.context.authenticator.token_exists():
        raise Conflict(
            "this server has no tokens or single sign-on, so nobody can approve a login",
            hint="the server's user needs no login, and can run `blixard token create` for others",
        )
    return await call.plane.sign_ins.begin(call.body, client_address(call.scope, call.context.trusted_proxies))


async def state(call: HttpCall[SignInQuestion]) -> SignInReply:
    return await call.plane.sign_ins.state(call.body.digest)


async def end(call: HttpCall[None]) -> None:
    """Sign out. This has no effect on a token that was not issued by a sign-in."""
    await call.plane.tokens.sign_out(call.token)


async def create_link(call: HttpCall[None]) -> SignInLink:
    """Create a link for the server's user. A token gets none, because the session would outlive its revocation."""
    if call.token:
        raise Forbidden(
            "only the server's user can create a sign-in link, and not with a token",
            hint="log in to the dashboard with the token, or repeat the command on the server's host without it",
        )
    return SignInLink(url=call.context.sign_in_links.create())


ENDPOINTS = (
    Endpoint(routes.CREATE_SIGN_IN_LINK, create_link),
    Endpoint(routes.BEGIN_SIGN_IN, start),
    Endpoint(routes.SIGN_IN_STATE, state),
    Endpoint(routes.SIGN_OUT, end),
)
