"""Login cookies, which hold an encrypted reference to the user's token.

The cookie also names a session in the store, which any cluster node can check and end. The token is checked on every
request, so a login ends when its token expires or is revoked. A login through a sign-in link has no token, and its
session is in the memory of the server that made the link.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from blixard.errors import Unauthenticated
from blixard.protocol.jobs.routes import STATS
from blixard.server.api.auth.access import TRUSTED, Access, access_from_permissions, has_required_scopes
from blixard.server.api.auth.authority import Lookups, register_check
from blixard.server.api.auth.sealed import seal, unseal
from blixard.server.api.http.headers import list_header_values

if TYPE_CHECKING:
    from blixard.core.services.control_plane import ControlPlane
    from blixard.server.api.auth.sign_in_links import SignInLinks
    from blixard.server.api.http.asgi import HTTPScope

IDLE_SECONDS = 12 * 3600.0
MAX_SECONDS = 7 * 24 * 3600.0
RENEW_AFTER_SECONDS = 600.0
"""The cookie is reissued once its last-seen time is this old."""
MAX_COOKIE_LENGTH = 2_000
_PURPOSE = "dashboard login"


class LoginRecord(msgspec.Struct, frozen=True, array_like=True):
    """The cookie's payload. ``digest`` is the token's stored hash; times are microseconds since the epoch."""

    digest: str
    began: int
    seen: int
    session: str = ""
    """Set instead of ``digest`` after a sign-in link."""
    stored_session: str = ""
    """Set together with ``digest``."""


class Logins:
    def __init__(self, plane: ControlPlane, links: SignInLinks) -> None:
        self._plane = plane
        self._links = links

    async def begin(self, secret: str, *, is_session: bool = False) -> tuple[Access, str]:
        """Authenticate a token, and return its permissions and a cookie value. Raises ``Unauthenticated``.

        ``is_session`` means that the token was made for this login, and ends with it.
        """
        tokens = self._plane.tokens
        rights = await tokens.authenticate(secret)
        access = access_from_permissions(rights)
        if not (access.places or has_required_scopes(STATS, access)):
            raise Unauthenticated(
                "this token may not read jobs, so it cannot use the dashboard: log in as a viewer, editor or admin"
            )
        session = rights.token_id if is_session else await tokens.begin_session(rights.token_id, MAX_SECONDS)
        now = self._plane.system_clock.now()
        return access, await seal(self._plane, LoginRecord(rights.digest, now, now, stored_session=session), _PURPOSE)

    async def redeem(self, code: str) -> str:
        """Use up a sign-in link, and return a cookie value. Raises ``LoginFailed``."""
        now = self._plane.system_clock.now()
        return await seal(self._plane, LoginRecord("", now, now, self._links.redeem(code)), _PURPOSE)

    async def resume(self, scope: HTTPScope, value: str) -> tuple[Access, str | None]:
        """Return a cookie's permissions, and a new value if it is due for renewal. Raises ``Unauthenticated``."""
        record, now = await unseal(self._plane, value, LoginRecord, _PURPOSE), self._plane.system_clock.now()
        if record is None:
            raise Unauthenticated("the login is no longer valid", hint="log in again with a token")
        tokens = self._plane.tokens
        self._check(record, is_stored=not record.session and await tokens.has_session(record.stored_session))
        register_check(scope, self._check_again, record)
        access = TRUSTED if record.session else access_from_permissions(await tokens.identify(record.digest))
        if now - record.seen < RENEW_AFTER_SECONDS * 1e6:
            return access, None
        return access, await seal(self._plane, msgspec.structs.replace(record, seen=now), _PURPOSE)

    async def _check_again(self, lookups: Lookups, record: LoginRecord) -> None:
        has_session = self._plane.tokens.has_session
        self._check(record, is_stored=not record.session and await lookups.get(has_session, record.stored_session))

    def _check(self, record: LoginRecord, *, is_stored: bool) -> None:
        now = self._plane.system_clock.now()
        if now - record.began > MAX_SECONDS * 1e6 or now - record.seen > IDLE_SECONDS * 1e6:
            raise Unauthenticated("the login has expired", hint="log in again with a token")
        if record.session:
            self._links.check_session(record.session)
        elif not is_stored:
            raise Unauthenticated("the login has ended", hint="log in again with a token")


async def end_session(plane: ControlPlane, links: SignInLinks, value: str) -> None:
    """End the session of a cookie, so that no copy of it works."""
    record = await unseal(plane, value, LoginRecord, _PURPOSE)
    if record is not None and record.session:
        links.end_session(record.session)
    elif record is not None:
        await plane.tokens.sign_out(record.stored_session)


def get_cookie(scope: HTTPScope, name: str) -> str | None:
    """Return the value of a request cookie, or None.

    ``http.cookies`` is not used: other applications on the same host may set malformed cookies, which would make it
    discard all of them.
    """
    for value in list_header_values(scope, "cookie"):
        for pair in value.split(";"):
            cookie_name, is_pair, text = pair.partition("=")
            text = text.strip().removeprefix('"').removesuffix('"')
            if is_pair and cookie_name.strip() == name and text.isascii() and len(text) <= MAX_COOKIE_LENGTH:
                return text
    return None
