"""Single sign-on: the redirect to the configured identity provider, and the callback from it."""

from __future__ import annotations

from urllib.parse import urlsplit

import msgspec

from blixard.core.services.teams.tokens import SESSION_SECONDS
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.person import BegunSignIn
from blixard.errors import BlixardError, LoginFailed, NotFound
from blixard.server.api.auth.access import Access
from blixard.server.api.auth.sealed import seal, unseal
from blixard.server.api.http.bodies import is_encrypted
from blixard.server.api.http.client_address import client_address
from blixard.server.api.http.headers import decode_headers
from blixard.server.api.http.response import Header, Response
from blixard.server.dashboard.login_page import (
    SIGN_IN,
    cookie_name,
    login_cookie,
    set_cookie,
)
from blixard.server.dashboard.logins import Logins, get_cookie
from blixard.server.dashboard.page_request import PageRequest, get_first, is_safe_redirect
lazy from blixard.server.api.auth.identity_provider import IdentityProvider
lazy from blixard.server.api.http.asgi import HTTPScope

BEGIN, CALLBACK = "sign-in", "signed-in"
"""Paths below ``/ui/``, outside any namespace. The second must be registered with the provider."""
STATE_TTL_SECONDS = 600
"""Time limit for the round trip to the provider."""
MAX_NEXT_PAGE_LENGTH = 400
_COOKIE = "blixard_way_back"
_PURPOSE = "way back from the identity provider"


class SignInState(msgspec.Struct, frozen=True, kw_only=True):
    """The payload of the sign-in state cookie. ``at`` is in epoch microseconds; ``wanted`` is the target page."""

    begun: BegunSignIn
    at: int
    wanted: str


class SignIn:
    def __init__(self, logins: Logins) -> None:
        self._logins = logins

    async def begin(self, request: PageRequest) -> Response:
        """Redirect the browser to the identity provider."""
        next_page = get_first(request.query, "wanted")
        return await _redirect(
            request,
            _external_root(request.scope) + CALLBACK,
            next_page if len(next_page) <= MAX_NEXT_PAGE_LENGTH else "",
        )

    async def finish(self, request: PageRequest) -> Response:
        """Handle the provider's callback: sign the user in and open the requested page.

        Raises ``LoginFailed``, ``NotAMember`` or ``Unavailable``.
        """
        provider, plane, audit = _get_provider(request), request.context.plane, request.context.audit
        address, name = client_address(request.scope, request.context.trusted_proxies), ""
        try:
            value = get_cookie(request.scope, cookie_name(request.scope, _COOKIE)) or ""
            state = await unseal(plane, value, SignInState, _PURPOSE)
            if state is None or plane.system_clock.now() - state.at > STATE_TTL_SECONDS * 1e6:
                raise LoginFailed("login expired or was started in another browser", hint="sign in again")
            params = {name: values[0] for name, values in request.query.items()}
            if provider.has_refused_optional_scope(params, state.begun):
                return await _redirect(request, state.begun.back, state.wanted, with_optional_scope=False)
            person = await provider.finish(params, state.begun)
            name = person.name
            await plane.people.register_login(person)
        except BlixardError as error:
            await audit.record_rejection(SIGN_IN, Access(DEFAULT_NAMESPACE, frozenset(), name=name), address, "", error)
            raise
        secret = await plane.tokens.sign_in(person.id, "dashboard", SESSION_SECONDS)
        access, login = await self._logins.begin(request.scope, secret, is_session=True)
        await audit.record(SIGN_IN, access, address)
        # Respond with a page rather than a redirect. Browsers withhold the new cookie on a navigation started by the
        # provider, but send it on one started by this page.
        headers = (login_cookie(request.scope, login.cookie), _state_cookie(request.scope, ""))
        wanted = login.path_key + (state.wanted if is_safe_redirect(state.wanted) else "")
        return request.render("signed_in.html", headers=headers, wanted=wanted or "./")


async def _redirect(
    request: PageRequest, redirect_uri: str, next_page: str, *, with_optional_scope: bool = True
) -> Response:
    plane = request.context.plane
    address, begun = await _get_provider(request).begin(redirect_uri, with_optional_scope=with_optional_scope)
    state = SignInState(begun=begun, at=plane.system_clock.now(), wanted=next_page)
    cookie = _state_cookie(request.scope, await seal(plane, state, _PURPOSE))
    return Response(303, headers=[(b"location", address.encode()), (b"cache-control", b"no-store"), cookie])


def _get_provider(request: PageRequest) -> IdentityProvider:
    if request.context.provider is None:
        raise NotFound("this server has no identity provider", hint="log in with a token")
    return request.context.provider


def _state_cookie(scope: HTTPScope, value: str) -> Header:
    """Return the header that sets the state cookie. It is ``SameSite=Lax`` so that the callback includes it."""
    return set_cookie(scope, _COOKIE, value, seconds=STATE_TTL_SECONDS, same_site="Lax")


def _external_root(scope: HTTPScope) -> str:
    """Return the external URL of ``/ui/``. The Referer is preferred, since a proxy may add a path prefix."""
    headers = decode_headers(scope)
    host = headers.get("x-forwarded-host") or headers.get("host", "")
    page = urlsplit(headers.get("referer", ""))
    before, is_ours, _ = page.path.partition("/ui/")
    if is_ours and page.netloc in {host, headers.get("host")}:
        return f"{page.scheme}://{page.netloc}{before}/ui/"
    return f"{'https' if is_encrypted(scope) else 'http'}://{host}/ui/"
