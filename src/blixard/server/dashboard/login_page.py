"""Login with a token or a sign-in link. Afterwards, a cookie identifies the user."""

from __future__ import annotations

import contextlib
import time
from http import HTTPStatus

from blixard.errors import BlixardError, LoginFailed, Unauthenticated, Unavailable
from blixard.server.api.auth.access import TRUSTED
from blixard.server.api.http.bodies import is_encrypted, raw_path
from blixard.server.api.http.client_address import client_address
from blixard.server.api.http.headers import get_header
from blixard.server.api.http.response import Header, Response
from blixard.server.dashboard.logins import MAX_SECONDS, Login, Logins, end_session, get_cookie
from blixard.server.dashboard.page_request import HTML, SECURITY_HEADERS, PageRequest, get_first, is_safe_redirect
lazy from blixard.server.api.http.asgi import HTTPScope

MAX_FAILURES = 10
FAILURE_SECONDS = 60.0
"""How long a failed login counts toward the rate limit."""
MAX_ADDRESSES = 1_000
SIGN_IN = "sign_in"
"""Action name in the audit log."""
_COOKIE = "blixard_login"
_RELOAD_PAGE = (
    b'<!doctype html><html lang="en"><head><meta charset="utf-8"><title>Blixard</title>'
    b'<meta http-equiv="refresh" content="0"></head></html>'
)


class LoginPage:
    def __init__(self, logins: Logins) -> None:
        self._logins = logins
        self._failures = LoginFailures()

    def prompt(self, request: PageRequest, error: BlixardError) -> Response:
        """Respond with the login form instead of a page that requires authentication."""
        is_cookie_missing = get_cookie(request.scope, login_cookie_name(request.scope)) is None
        if get_header(request.scope, "sec-fetch-site") in {"cross-site", "same-site"} and is_cookie_missing:
            # The browser withholds the cookie after a cross-site link, but sends it when this page reloads itself.
            return Response(200, _RELOAD_PAGE, content_type=HTML, headers=list(SECURITY_HEADERS))
        return self._render_form(request, HTTPStatus.UNAUTHORIZED, error, wanted=requested_page(request))

    def reject(self, request: PageRequest, error: LoginFailed) -> Response:
        """Respond with the login form after single sign-on or a sign-in link has failed."""
        return self._render_form(request, HTTPStatus.UNAUTHORIZED, error, wanted="")

    async def begin(self, request: PageRequest) -> Response:
        """Check the submitted token, set the login cookie and redirect to the requested page."""
        fields = await request.form()
        wanted = get_first(fields, "wanted")
        address, audit = client_address(request.scope, request.context.trusted_proxies), request.context.audit
        if self._failures.is_blocked(address):
            error = Unauthenticated(
                "too many failed login attempts", hint=f"wait {FAILURE_SECONDS:.0f} s, then try again"
            )
            return self._render_form(request, HTTPStatus.TOO_MANY_REQUESTS, error, wanted=wanted)
        try:
            access, login = await self._logins.begin(request.scope, get_first(fields, "token").strip()[:256])
        except Unauthenticated as error:
            self._failures.add(address)
            await audit.record_rejection(SIGN_IN, request.access, address, "", error)
            return self._render_form(request, HTTPStatus.UNAUTHORIZED, error, wanted=wanted)
        await audit.record(SIGN_IN, access, address)
        return _enter(request, login, wanted if is_safe_redirect(wanted) else "")

    async def follow_link(self, request: PageRequest) -> Response:
        """Use up a sign-in link, set the login cookie and redirect to the overview. Raises ``LoginFailed``."""
        try:
            login = await self._logins.redeem(request.scope, get_first(request.query, "code"))
        except LoginFailed:
            with contextlib.suppress(Unauthenticated):  # The browser that has used the link may open it again.
                await self._logins.read(_get_login_cookie(request))
                return request.redirect("")  # Without the path key, which a cookie alone must not reveal.
            raise
        context = request.context
        with contextlib.suppress(Unavailable):  # The operator needs the dashboard most when the store is in trouble.
            if await context.authenticator.token_exists():
                await context.audit.record(SIGN_IN, TRUSTED, client_address(request.scope, context.trusted_proxies))
        return _enter(request, login, "")

    @staticmethod
    def _render_form(request: PageRequest, status: int, error: BlixardError, *, wanted: str) -> Response:
        provider = request.context.provider
        has_tried = isinstance(error, LoginFailed) or request.scope["method"] == "POST"
        return request.render(
            "login.html",
            status=status,
            error=error,
            has_tried=has_tried,
            may_resume=not has_tried and bool(_get_login_cookie(request)),
            wanted=wanted,
            provider=None if provider is None else provider.name,
            wanted_there=_get_namespace_part(request) + wanted,
        )


def _enter(request: PageRequest, login: Login, page: str) -> Response:
    """Set the cookie of a new login, and redirect to a page of the request's namespace."""
    to_top = request.top.removeprefix(request.up)
    response = request.redirect(to_top + login.path_key + _get_namespace_part(request) + page)
    response.headers.append(login_cookie(request.scope, login.cookie))
    return response


def _get_namespace_part(request: PageRequest) -> str:
    """Return the segment ``@NAME/`` of the request's path, or an empty string."""
    return raw_path(request.scope).removeprefix(f"/ui/{request.path_key}").removesuffix(request.path)


async def log_out(request: PageRequest) -> Response:
    """End the session on every node. The token with which it began remains valid."""
    await end_session(request.context.plane, request.context.sign_in_links, _get_login_cookie(request))
    response = request.redirect("", "You are logged out.")
    response.headers.append(login_cookie(request.scope, ""))
    return response


def _get_login_cookie(request: PageRequest) -> str:
    return get_cookie(request.scope, login_cookie_name(request.scope)) or ""


def cookie_name(scope: HTTPScope, name: str) -> str:
    """Return a cookie name specific to this server's port, since browsers share cookies across ports."""
    host = get_header(scope, "host")
    port = host.rpartition(":")[2]
    name = f"{name}_{port}" if port.isascii() and port.isdecimal() else name
    return f"__Host-{name}" if is_encrypted(scope) else name


def login_cookie_name(scope: HTTPScope) -> str:
    return cookie_name(scope, _COOKIE)


def login_cookie(scope: HTTPScope, value: str) -> Header:
    """Return the header that sets the login cookie, or deletes it if ``value`` is empty."""
    return set_cookie(scope, _COOKIE, value, seconds=int(MAX_SECONDS), same_site="Strict")


def set_cookie(scope: HTTPScope, name: str, value: str, *, seconds: int, same_site: str) -> Header:
    """Return the header that sets a cookie for this server, or deletes it if ``value`` is empty."""
    secure = "; Secure" if is_encrypted(scope) else ""
    rest = f"Path=/; Max-Age={seconds if value else 0}; HttpOnly; SameSite={same_site}{secure}"
    return b"set-cookie", f"{cookie_name(scope, name)}={value}; {rest}".encode()


def requested_page(request: PageRequest) -> str:
    """Return the requested page and query string, to redirect to after login."""
    if request.scope["method"] != "GET":
        return ""
    query = request.scope["query_string"].decode("latin-1")
    return f"{request.path}?{query}" if query else request.path


class LoginFailures:
    """Count failed logins per client address, to rate-limit token guessing."""

    def __init__(self) -> None:
        self._at: dict[str, list[float]] = {}

    def is_blocked(self, address: str) -> bool:
        return len(self._recent_failures(address)) >= MAX_FAILURES

    def add(self, address: str) -> None:
        times = [*self._recent_failures(address), time.monotonic()]
        self._at.pop(address, None)
        if len(self._at) >= MAX_ADDRESSES:
            self._at.pop(next(iter(self._at)))
        self._at[address] = times

    def _recent_failures(self, address: str) -> list[float]:
        oldest = time.monotonic() - FAILURE_SECONDS
        return [at for at in self._at.get(address, ()) if at > oldest]
