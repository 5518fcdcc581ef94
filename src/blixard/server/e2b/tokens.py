"""Authentication for E2B clients: API keys, per-sandbox access tokens and signed file URLs.

A sandbox token is a sealed reference to the API key that requested it. It therefore has that key's permissions and
namespace, and expires with it.
"""

from __future__ import annotations

import base64
import enum
import hashlib
import hmac
import time
from collections import OrderedDict

import msgspec

from blixard.errors import Unauthenticated
from blixard.server.api.auth.access import Access, access_from_permissions
from blixard.server.api.auth.sealed import seal, unseal
from blixard.server.api.http.asgi import HeaderScope
from blixard.server.api.http.headers import get_header
from blixard.server.e2b.keys import key_to_token
lazy from blixard.core.services.control_plane import ControlPlane

MAX_RECENT_TOKENS = 1_000
"""Number of recently used tokens whose signed URLs can be verified. Using an evicted token restores it."""
MAX_TOKEN_LENGTH = 2_000


class TokenKind(enum.StrEnum):
    """What a token gives access to.

    Clients also send the ``CODE`` token to programs in the sandbox, so it must not grant access to the rest.
    """

    PROGRAMS = "e2b programs and files"
    CODE = "e2b code"


class SandboxTokenRecord(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a sandbox token. ``digest`` is the stored digest of the API key's access token."""

    digest: str
    sandbox: str


class AccessTokens:
    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._recent: OrderedDict[str, str] = OrderedDict()
        """Maps tokens to sandboxes, least recently used first."""

    async def authenticate(self, scope: HeaderScope) -> Access:
        """Authenticate a request's API key, and return its permissions. Raises ``Unauthenticated``."""
        key = get_header(scope, "x-api-key")
        bearer = get_header(scope, "authorization").partition(" ")[2]
        if not (api_key := (key or bearer).strip()):
            raise Unauthenticated("an API key is required", hint="create one with `blixard token create NAME --e2b`")
        return access_from_permissions(await self._plane.tokens.authenticate_e2b(api_key, key_to_token(api_key)))

    async def issue(self, digest: str, sandbox: str) -> dict[TokenKind, str]:
        """Return new tokens for a sandbox."""
        issued = {kind: await seal(self._plane, SandboxTokenRecord(digest, sandbox), kind) for kind in TokenKind}
        self._cache_token(issued[TokenKind.PROGRAMS], sandbox)
        return issued

    async def open(self, token: str, kind: TokenKind, sandbox: str) -> Access:
        """Verify a token for this sandbox and return its permissions. Raises ``Unauthenticated``."""
        record = await unseal(self._plane, token[:MAX_TOKEN_LENGTH], SandboxTokenRecord, kind)
        if record is None or record.sandbox != sandbox:
            raise Unauthenticated("the access token is not valid for this sandbox", hint="connect to the sandbox again")
        rights = await self._plane.tokens.identify(record.digest)
        if kind is TokenKind.PROGRAMS:
            self._cache_token(token, sandbox)
        return access_from_permissions(rights)

    def _cache_token(self, token: str, sandbox: str) -> None:
        self._recent[token] = sandbox
        self._recent.move_to_end(token)
        if len(self._recent) > MAX_RECENT_TOKENS:
            self._recent.popitem(last=False)

    def find_by_signature(self, signed: str, signature: str, expires: str) -> tuple[str, str]:
        """Return the token and sandbox that match a signed file URL. Raises ``Unauthenticated``.

        The signature covers ``signed``, the token and ``expires``.
        """
        if expires and not (expires.isascii() and expires.isdecimal() and float(expires) > time.time()):
            raise Unauthenticated("the link has expired", hint="create a new link")
        end = f":{expires}" if expires else ""
        for token, sandbox in self._recent.items():
            digest = hashlib.sha256(f"{signed}:{token}{end}".encode()).digest()
            if hmac.compare_digest("v1_" + base64.b64encode(digest).decode().rstrip("="), signature):
                return token, sandbox
        raise Unauthenticated("the link signature is not valid", hint="create a new link")
