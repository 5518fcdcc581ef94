"""Access tokens. Each is shown once and stored as a hash."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence

import msgspec

from blixard.core.services.guards.guarded_clock import get_earliest_time, get_system_clock
from blixard.core.services.views import to_datetime, token_view
from blixard.core.storage.repositories.teams.tokens import StoredToken, TokenRepository
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import new_id
from blixard.domain.person import PREFIX as PERSON
from blixard.domain.rules.limits import MAX_TOKENS
from blixard.domain.rules.namespaces import ALL_NAMESPACES, is_default
from blixard.errors import InvalidRequest, LimitExceeded, TokenNotFound, Unauthenticated, Unavailable
from blixard.protocol.route import Scope
from blixard.protocol.tokens import REVOKE_TOKEN, CreateTokenReply, CreateTokenRequest, Creation, E2bUse, TokenView
from blixard.telemetry import Logger
lazy from blixard.core.services.teams.people import PeopleService

PREFIX = "blx_"
E2B_PREFIX = "e2b_"
"""An E2B API key is hashed with this prefix, so no encoding of a key is a token."""
SECRET_BYTES = 32
LAST_USE_INTERVAL = 60_000_000
"""Minimum interval in microseconds between updates of a token's last use, so that authentication rarely writes."""
LAST_USE_TIMEOUT = 1.0
SESSION_SECONDS = 12 * 3600.0
"""Lifetime of a browser session after signing in through an identity provider."""
MAX_LIFETIME_SECONDS = 10 * 365 * 24 * 3600.0
WORKING_SCOPES = frozenset({Scope.WORKER, Scope.ADMIN, Scope.OWNER})
"""The scopes with which a worker can run."""
_REPLACE_HINT = "create a new one with `blixard token create`"
_log = Logger("blixard.tokens")


class CallerPermissions(msgspec.Struct, frozen=True, kw_only=True):
    """The permissions of a caller's token. ``namespace`` is empty for a user who must specify one of several."""

    namespace: str
    scopes: frozenset[Scope]
    token_id: str
    digest: str
    """The hash of the presented secret."""
    name: str
    actor: int | None
    namespace_scopes: Mapping[str, frozenset[Scope]] = {}
    """A user's scopes in each namespace. Empty for ordinary tokens."""


def _hash(secret: str) -> str:
    # A fast hash is enough: the secret has 256 random bits and cannot be guessed.
    return hashlib.sha256(secret.encode()).hexdigest()


class TokenService:
    def __init__(
        self, tokens: TokenRepository, clock: Clock, people: Callable[[], PeopleService] | None = None
    ) -> None:
        """Create the service. ``people`` returns the user service; it may be None if no user logins are checked."""
        self._people = people
        self._tokens = tokens
        self._clock = get_system_clock(clock)
        self._job_clock = clock

    async def create(
        self, namespace: str, request: CreateTokenRequest, *, made_by: int | None = None
    ) -> CreateTokenReply:
        """Create a token. Its secret is returned only once.

        ``made_by`` is the caller's actor number. A token for all namespaces can have only the ``worker`` scope. Raises
        ``InvalidRequest`` or ``LimitExceeded``.
        """
        check_request(namespace, request)
        secret = E2B_PREFIX + secrets.token_hex(SECRET_BYTES) if request.e2b else new_secret()
        now = self._clock.now()
        token = StoredToken(
            id=new_id("token"),
            namespace=namespace,
            name=request.name,
            hash=_hash(secret),
            scopes=tuple(sorted(set(request.scopes))),
            created_at=now,
            expires_at=None if request.expires_in is None else now + int(request.expires_in * 1e6),
            made_by=made_by,
            e2b=E2bUse.ONLY if request.e2b else E2bUse.NO,
        )
        if not await self._tokens.add(token):
            raise LimitExceeded(
                f"the limit of {MAX_TOKENS} valid tokens has been reached (MAX_TOKENS)",
                field="name",
                hint="revoke unused tokens, and set an expiry on new ones: `blixard token create NAME --expires 30d`",
            )
        return CreateTokenReply(token=token_view(token), secret=secret)

    async def declare(self, tokens: Sequence[StoredToken], audit: Callable[[str, str, str], Awaitable[object]]) -> None:
        """Make these the only declared tokens. A secret that was revoked through the API stays revoked.

        A token keeps its id when its secret changes, so that its workers keep their sessions. Nothing is written if
        nothing has changed, so that a server can start on a full disk. Before each change, ``audit`` receives its
        action, namespace and subject.
        """
        old, new = _summarize(await self._tokens.list_declared()), _summarize(tokens)
        if old == new:
            return
        for key in sorted(old | new):
            if old.get(key) != new.get(key):
                await audit("declare_token" if key in new else REVOKE_TOKEN.name, *key)
        await self._tokens.declare(tokens, self._clock.now())
        valid = {token.hash for token in await self._tokens.list_declared()}
        _log.info("applied server.declared_tokens", valid=len(valid))
        for token in tokens:
            if token.hash not in valid:
                _log.warning("a declared token was revoked; put a new secret in its file", entry=token.name)

    async def sign_in(self, owner: str, description: str, seconds: float) -> str:
        """Create a login token and return its secret.

        The token has the permissions of ``owner``, a user or another token, and is valid only while ``owner`` is.
        ``description`` describes where it is used.
        """
        secret = new_secret()
        await self._add_login(owner, description, seconds, secret)
        return secret

    async def begin_session(self, token_id: str, seconds: float) -> str:
        """Record a browser's session with a token, and return the ID that ``sign_out`` ends. It grants nothing."""
        return await self._add_login(token_id, "dashboard", seconds, new_secret())

    async def has_session(self, session_id: str) -> bool:
        return await self._tokens.find(session_id) is not None

    async def _add_login(self, owner: str, description: str, seconds: float, secret: str) -> str:
        now = self._clock.now()
        token = StoredToken(
            id=new_id("token"),
            namespace="",
            name=description,
            hash=_hash(secret),
            scopes=(),
            created_at=now,
            expires_at=now + int(seconds * 1e6),
            login_of=owner,
        )
        await self._tokens.add_login(token)
        return token.id

    async def sign_out(self, token_id: str) -> None:
        """End a login. Does nothing for a token that is not a login token."""
        await self._tokens.end_login(token_id)

    async def tokens(self, namespace: str) -> list[TokenView]:
        """Return the newest 1,000 tokens, including revoked ones."""
        return [token_view(token) for token in await self._tokens.list_all(namespace)]

    async def revoke(self, namespace: str, token_id: str) -> TokenView:
        """Revoke a token, effective immediately. Idempotent. Raises ``TokenNotFound``."""
        token = await self._tokens.revoke(namespace, token_id, self._clock.now())
        if token is None:
            raise TokenNotFound(token_id)
        return token_view(token)

    async def list_creations(self, token_id: str, namespace: str | None) -> list[Creation]:
        """Return what a token and its descendants created that is still active, in one namespace or in all."""
        return await self._tokens.list_creations(token_id, namespace, self._clock.now())

    async def authenticate(self, secret: str) -> CallerPermissions:
        """Return the permissions of the token with this secret.

        Raises ``Unauthenticated``, which names a revoked or expired token. The lookup compares hashes of a 256-bit
        secret, so its timing reveals nothing about the secret.
        """
        if secret.startswith(E2B_PREFIX):
            raise Unauthenticated(
                "an E2B API key works only on the E2B port",
                hint="create a token with `blixard token create NAME --role editor`",
            )
        try:
            return await self.identify(_hash(secret) if secret.startswith(PREFIX) else "")
        except Unauthenticated as error:
            if await self._tokens.is_empty():
                raise Unauthenticated(
                    error.message,
                    hint="the server has a new or empty store without any tokens: check that its volume is mounted and "
                    "its data directory is correct. If so, create a token with `blixard token create`",
                ) from None
            raise

    async def authenticate_e2b(self, key: str, as_token: str) -> CallerPermissions:
        """Return the permissions of an E2B API key. Raises ``Unauthenticated``.

        An ordinary token, ``as_token``, is accepted too. Its use is recorded, so that ``blixard doctor`` reports it.
        """
        token = await self._tokens.find_by_hash(_hash(key)) or await self._tokens.find_by_hash(_hash(as_token))
        token = self._check(token)
        if token.e2b in {E2bUse.UNKNOWN, E2bUse.NO}:
            with contextlib.suppress(Unavailable):
                await self._tokens.record_e2b_use(token.id)
        return await self.identify(token.hash)

    @staticmethod
    def hash_token(secret: str) -> str:
        """Return the hash by which ``identify`` finds a token. It does not reveal the secret."""
        return _hash(secret)

    async def identify(self, digest: str) -> CallerPermissions:
        """Like ``authenticate``, but take the hash of the secret."""
        token, now = self._check(await self._tokens.find_by_hash(digest) if digest else None), self._clock.now()
        if token.last_used_at is None or now - token.last_used_at > LAST_USE_INTERVAL:
            with contextlib.suppress(Unavailable, TimeoutError):  # Reads and renewals must not depend on the writer.
                async with asyncio.timeout(LAST_USE_TIMEOUT):
                    await self._tokens.record_use(token.id, now)
        if token.login_of is None:
            return _token_permissions(token)
        if not token.login_of.startswith(PERSON):
            parent = self._check(await self._tokens.find(token.login_of))
            return msgspec.structs.replace(_token_permissions(parent), token_id=token.id, digest=digest)
        assert self._people is not None
        person = await self._people().get_permissions(token.login_of)
        return CallerPermissions(
            namespace=person.namespace,
            scopes=person.namespace_scopes.get(person.namespace, frozenset()),
            token_id=token.id,
            digest=digest,
            name=person.name,
            actor=person.actor,
            namespace_scopes=person.namespace_scopes,
        )

    def _check(self, token: StoredToken | None) -> StoredToken:
        """Return the token if it is valid, or raise ``Unauthenticated``."""
        if token is None:
            raise Unauthenticated("the token is not valid", hint=_REPLACE_HINT)
        if token.revoked_at is not None:
            raise Unauthenticated(f"the token is not valid: {token.name!r} was revoked", hint=_REPLACE_HINT)
        if token.expires_at is not None and token.expires_at <= self._clock.now():
            if token.login_of is not None:
                raise Unauthenticated("the sign-in has expired", hint="sign in again")
            if WORKING_SCOPES.intersection(token.scopes) and token.expires_at > get_earliest_time(self._job_clock):
                # Workers retry after this error, but exit after the next.
                raise Unavailable(
                    "the token has expired by the server's clock, which has just jumped ahead",
                    hint="correct that clock; if it is right, create a new token with `blixard token create`",
                )
            end = f"{to_datetime(token.expires_at):%Y-%m-%d at %H:%M} UTC"
            raise Unauthenticated(f"the token has expired: {token.name!r} ended on {end}", hint=_REPLACE_HINT)
        return token

    async def has_valid_token(self) -> bool:
        """Return whether a valid token exists."""
        return await self._tokens.has_valid_token(self._clock.now())


def _summarize(tokens: Sequence[StoredToken]) -> dict[tuple[str, str], object]:
    return {(token.namespace, token.name): (token.hash, token.scopes) for token in tokens}


def new_secret() -> str:
    return PREFIX + secrets.token_urlsafe(SECRET_BYTES)


def _token_permissions(token: StoredToken) -> CallerPermissions:
    scopes = frozenset(token.scopes)
    if Scope.ADMIN in scopes and is_default(token.namespace):
        scopes |= {Scope.OWNER}
    return CallerPermissions(
        namespace=token.namespace,
        scopes=scopes,
        token_id=token.id,
        digest=token.hash,
        name=token.name,
        actor=token.actor,
    )


def check_request(namespace: str, request: CreateTokenRequest) -> None:
    if not 1 <= len(request.name) <= 255 or not request.name.isprintable():
        raise InvalidRequest("name must be 1 to 255 printable characters", field="name")
    if not request.scopes:
        raise InvalidRequest("at least one scope is required", field="scopes", hint=f"choose from {', '.join(Scope)}")
    if request.expires_in is not None and not 0 < request.expires_in <= MAX_LIFETIME_SECONDS:
        raise InvalidRequest(
            f"expires_in must be positive and at most ten years, got {request.expires_in:g} s", field="expires_in"
        )
    if namespace == ALL_NAMESPACES and set(request.scopes) != {Scope.WORKER}:
        raise InvalidRequest("a token for all namespaces can only have the worker scope", field="scopes")
