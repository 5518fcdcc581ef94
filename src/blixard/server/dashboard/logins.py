"""Login cookies, which hold an encrypted reference to the user's token.

The cookie also names a session in the store, which any cluster node can check and end. The token is checked on every
request, so a login ends when its token expires or is revoked. A login through a sign-in link has no token, and its
session is in the memory of the server that made the link.

Browsers send a host's cookies to all of its ports. Where another program could thus receive the cookie, it is valid
only together with a path key, a second secret that the URL carries: ``/ui/~KEY/jobs``.
"""

from __future__ import annotations

import re
import secrets
from typing import NamedTuple

import msgspec

from blixard.domain.network.address import is_loopback
from blixard.errors import Unauthenticated
from blixard.protocol.jobs.routes import STATS
from blixard.server.api.auth.access import TRUSTED, Access, access_from_permissions, has_required_scopes
from blixard.server.api.auth.authority import Lookups, register_check
from blixard.server.api.auth.sealed import seal, unseal
from blixard.server.api.http.bodies import is_encrypted, raw_path
from blixard.server.api.http.headers import get_header, list_header_values
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.server.api.auth.sign_in_links import SignInLinks
lazy from blixard.server.api.http.asgi import HTTPScope

IDLE_SECONDS = 12 * 3600.0
MAX_SECONDS = 7 * 24 * 3600.0
RENEW_AFTER_SECONDS = 600.0
"""The cookie is reissued once its last-seen time is this old."""
MAX_COOKIE_LENGTH = 2_000
_PURPOSE = "dashboard login"
_PATH_KEY = re.compile(r"/ui/(~[0-9a-f]+/)")


class LoginRecord(msgspec.Struct, frozen=True, array_like=True):
    """The cookie's payload. ``digest`` is the token's stored hash; times are microseconds since the epoch."""

    digest: str
    began: int
    seen: int
    session: str = ""
    """Set instead of ``digest`` after a sign-in link."""
    stored_session: str = ""
    """Set together with ``digest``."""
    path_key: str = ""


class Login(NamedTuple):
    cookie: str
    path_key: str
    """As ``get_path_key`` returns it."""


class Logins:
    def __init__(self, plane: ControlPlane, links: SignInLinks) -> None:
        self._plane = plane
        self._links = links

    async def begin(self, scope: HTTPScope, secret: str, *, is_session: bool = False) -> tuple[Access, Login]:
        """Authenticate a token, and return its permissions and a new login. Raises ``Unauthenticated``.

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
        return access, await self._create(scope, digest=rights.digest, stored_session=session)

    async def redeem(self, scope: HTTPScope, code: str) -> Login:
        """Use up a sign-in link, and return a new login. Raises ``LoginFailed``."""
        return await self._create(scope, session=self._links.redeem(code))

    async def _create(
        self, scope: HTTPScope, *, digest: str = "", session: str = "", stored_session: str = ""
    ) -> Login:
        # The cookie records whether it needs a key, because an attacker who replays it chooses the headers.
        now, key = self._plane.system_clock.now(), "" if _is_remote_tls(scope) else f"~{secrets.token_hex(12)}/"
        record = LoginRecord(digest, now, now, session, stored_session, key)
        return Login(await seal(self._plane, record, _PURPOSE), key)

    async def resume(self, scope: HTTPScope, value: str) -> tuple[Access, str | None]:
        """Return a cookie's permissions, and a new value if it is due for renewal. Raises ``Unauthenticated``."""
        record, now, tokens = await self.read(value), self._plane.system_clock.now(), self._plane.tokens
        if record.path_key and not secrets.compare_digest(record.path_key, get_path_key(scope)):
            raise Unauthenticated("this address does not belong to the login", hint="log in again")
        register_check(scope, self._check_again, record)
        access = TRUSTED if record.session else access_from_permissions(await tokens.identify(record.digest))
        if now - record.seen < RENEW_AFTER_SECONDS * 1e6:
            return access, None
        return access, await seal(self._plane, msgspec.structs.replace(record, seen=now), _PURPOSE)

    async def read(self, value: str) -> LoginRecord:
        """Return the record of a cookie whose session has not ended. Raises ``Unauthenticated``."""
        record = await unseal(self._plane, value, LoginRecord, _PURPOSE)
        if record is None:
            raise Unauthenticated("the login is no longer valid", hint="log in again with a token")
        has_session = self._plane.tokens.has_session
        self._check(record, is_stored=not record.session and await has_session(record.stored_session))
        return record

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


def get_path_key(scope: HTTPScope) -> str:
    """Return the segment ``~KEY/`` of the request's path, or an empty string."""
    return found[1] if (found := _PATH_KEY.match(raw_path(scope))) else ""


def _is_remote_tls(scope: HTTPScope) -> bool:
    """Return whether only a holder of the host's certificate gets a ``Secure`` cookie. On loopback, any port does."""
    host = get_header(scope, "x-forwarded-host") or get_header(scope, "host")
    name = re.sub(r":\d+$", "", host).strip("[]")
    return is_encrypted(scope) and not (is_loopback(name) or name.endswith(".localhost"))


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
