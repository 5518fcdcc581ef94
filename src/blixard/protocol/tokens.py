"""Messages and routes for access tokens."""

from __future__ import annotations

import datetime as dt
import enum
import shlex

import msgspec

from blixard.domain.text.quantities import plural
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, AccessRole, Route, Scope

MAX_LISTED = 1_000


class E2bUse(enum.StrEnum):
    """Whether a token is an E2B API key."""

    ONLY = "only"
    """A key that works only on the E2B port."""
    USED = "used"
    """An ordinary token that has been used on the E2B port. Its holder can also call the main API."""
    UNKNOWN = "unknown"
    """A token from release 0.3 or earlier, whose keys were ordinary tokens in another encoding."""
    NO = "no"


class Creation(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Something that a token has created or replaced, and that is still active.

    ``kind`` is ``token``, ``member``, ``group``, ``schedule``, ``trigger``, ``webhook``, ``secret``, ``app``,
    ``sandbox`` or ``jobs``. For ``jobs``, ``id`` and ``name`` identify the token or trigger that submitted ``count`` of
    them. A schedule has ``unfinished_jobs``, and its ``count`` is 0 if only those remain active.
    """

    kind: str
    namespace: str
    id: str
    name: str
    count: int = 1
    unfinished_jobs: int = 0

    @property
    def remedies(self) -> list[tuple[str, str]]:
        """A label and a command for each step that is needed to stop it."""
        steps = [(self.label, self.command)] if self.count else []
        if self.unfinished_jobs:
            command = shlex.join(["blixard", "--namespace", self.namespace, "cancel", "--schedule", self.id])
            steps.append((f"{plural(self.unfinished_jobs, 'unfinished job')} from schedule {self.name}", command))
        return steps

    @property
    def label(self) -> str:
        if self.kind == "jobs":
            return f"{plural(self.count, 'unfinished job')} from {self.name}"
        return f"{self.kind} {self.name}"

    @property
    def command(self) -> str:
        """The command that stops or removes it."""
        words = {
            "token": ("token", "revoke"),
            "member": ("member", "remove", self.namespace),
            "group": ("member", "remove", self.namespace, "--group"),
            "schedule": ("schedule", "pause"),
            "trigger": ("trigger", "pause"),
            "app": ("undeploy",),
            "sandbox": ("sandbox", "delete"),
            "jobs": ("cancel", "--actor"),
        }.get(self.kind, (self.kind, "remove"))
        return shlex.join(["blixard", "--namespace", self.namespace, *words, self.id])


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
    creations: list[Creation] | msgspec.UnsetType = msgspec.UNSET
    """After a revocation, up to 1,000 active things that this token created, directly or through other tokens."""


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
    summary="Revoke a token, and list what it created that is still active",
    method="DELETE",
    path="/tokens/{token_id}",
    request=NOTHING,
    reply=TokenView,
    scopes=ADMIN_SCOPE,
    spans_namespaces=True,
)
