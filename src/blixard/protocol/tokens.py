"""Messages and routes for access tokens."""

from __future__ import annotations

import datetime as dt
import enum

import msgspec

from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, AccessRole, Route, Scope


class E2bUse(enum.StrEnum):
    """Whether a token is an E2B API key."""

    ONLY = "only"
    """A key that works only on the E2B port."""
    USED = "used"
    """An ordinary token that has been used on the E2B port. Its holder can also call the main API."""
    UNKNOWN = "unknown"
    """A token from release 0.3 or earlier, whose keys were ordinary tokens in another encoding."""
    NO = "no"


class TokenView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    id: str
    name: str
    namespace: str
    scopes: tuple[Scope, ...]
    created_at: dt.datetime
    expires_at: dt.datetime | None
    revoked_at: dt.datetime | None
    last_used_at: dt.datetime | None = None
    e2b: E2bUse = E2bUse.UNKNOWN


class CreateTokenRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Create a token that expires after ``expires_in`` seconds, or never if that is omitted.

    With ``e2b``, create an E2B API key, which works only on the E2B port.
    """

    name: str
    scopes: tuple[Scope, ...]
    expires_in: float | None = None
    e2b: bool = False


class CreateTokenReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A new token. ``secret`` is returned only once; the server stores a hash."""

    token: TokenView
    secret: str


class Identity(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The caller's identity and permissions.

    ``name`` is the name of the token or user, or empty for the server's own user, who needs no token. ``role`` is null
    if the scopes match no role. ``roles`` holds a user's role in each namespace and is empty for tokens. ``namespace``
    is empty if the user must select one.
    """

    name: str
    role: AccessRole | None
    namespace: str
    scopes: tuple[Scope, ...]
    token: str | None = None
    roles: dict[str, AccessRole] = {}


WHOAMI = Route(
    name="whoami",
    summary="Get the caller's identity and permissions",
    method="GET",
    path="/whoami",
    request=NOTHING,
    reply=Identity,
    scopes=frozenset({Scope.READ, Scope.SUBMIT, Scope.WORKER}),
)
CREATE_TOKEN = Route(
    name="create_token",
    summary="Create a token; the secret is shown only once",
    method="POST",
    path="/tokens",
    request=CreateTokenRequest,
    reply=CreateTokenReply,
    served_by="tokens.create",
    scopes=ADMIN_SCOPE,
    spans_namespaces=True,
    status=201,
    example={"name": "ci", "scopes": ["submit", "read"], "expires_in": 2592000},
)
TOKENS = Route(
    name="tokens",
    summary="List tokens",
    method="GET",
    path="/tokens",
    request=NOTHING,
    reply=list[TokenView],
    served_by="tokens.tokens",
    scopes=ADMIN_SCOPE,
    spans_namespaces=True,
)
REVOKE_TOKEN = Route(
    name="revoke_token",
    summary="Revoke a token",
    method="DELETE",
    path="/tokens/{token_id}",
    request=NOTHING,
    reply=TokenView,
    served_by="tokens.revoke",
    scopes=ADMIN_SCOPE,
    spans_namespaces=True,
)
