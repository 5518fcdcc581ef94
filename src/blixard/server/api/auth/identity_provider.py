"""OpenID Connect client for single sign-on, using the authorization code flow with PKCE.

PyJWT verifies the tokens. This module is imported only if an identity provider is configured.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote_plus, urlencode, urlsplit

import aiohttp
import jwt
import msgspec

from blixard.domain.network.address import is_loopback
from blixard.domain.person import BegunSignIn, KnownPerson
from blixard.errors import ConfigError, LoginFailed, Unavailable
from blixard.system.filesystem import is_exposed
lazy from blixard.config.settings import LoginSettings

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""Asymmetric algorithms only: with a symmetric one, anyone who can verify a token can also forge one."""
SKEW_SECONDS = 60.0
REQUEST_TIMEOUT_SECONDS = 10.0
MAX_RESPONSE_BYTES = 1 << 20
METADATA_TTL_SECONDS = 3600.0
"""How long to cache the discovery document."""
MAX_GROUPS = 1_000
MAX_NAME = 255
GOOGLE = "https://accounts.google.com"
GMAIL_DOMAINS = ("@gmail.com", "@googlemail.com")
JsonObject = dict[str, Any]  # Values are arbitrary JSON.
_DISCOVERY = "/.well-known/openid-configuration"
_LATER_HINT = "try again later, or log in with a token"
_NO_GROUPS_HINT = (
    "configure the provider to send application roles instead of groups, and set login.groups_claim to that claim"
)


class ProviderMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The provider's discovery document."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    scopes_supported: tuple[str, ...] = ()
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class IdentityProvider:
    """The configured identity provider. It is not contacted until a user signs in."""

    def __init__(self, login: LoginSettings) -> None:
        """Raise ``ConfigError`` if the settings are invalid."""
        address = urlsplit(login.issuer)
        if address.scheme != "https" and not is_loopback(address.hostname or ""):
            raise ConfigError(
                f"login.issuer is {login.issuer}; without HTTPS, an attacker on the network could impersonate any user",
                hint="use the provider's https:// address",
            )
        self._issuer, self._client, self._groups_claim = login.issuer, login.client_id, login.groups_claim
        self._scopes = login.scopes
        self._secret = login.client_secret or _read_secret(login.client_secret_file)
        self._metadata: ProviderMetadata | None = None
        self._fetched_at = 0.0
        self._session: aiohttp.ClientSession | None = None

    @property
    def name(self) -> str:
        """The provider's host name, for display."""
        return urlsplit(self._issuer).hostname or ""

    async def close(self) -> None:
        """Close all connections. Idempotent, and safe to call before first use."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def begin(self, redirect_uri: str, *, with_optional_scope: bool = True) -> tuple[str, BegunSignIn]:
        """Return the authorization URL and the state that the browser must present at the callback.

        Raises ``Unavailable`` or ``LoginFailed``.
        """
        metadata = await self._discover()
        listed = metadata.scopes_supported or ("email", "profile")
        desired = ("email", "profile", "groups") if with_optional_scope else ("email", "profile")
        scopes = self._scopes or [scope for scope in desired if scope in listed]
        pending = BegunSignIn(
            state=secrets.token_urlsafe(32),
            nonce=secrets.token_urlsafe(32),
            verifier=secrets.token_urlsafe(32),
            back=redirect_uri,
            has_optional_scope=not self._scopes and "groups" in scopes,
        )
        challenge = base64.urlsafe_b64encode(hashlib.sha256(pending.verifier.encode()).digest()).rstrip(b"=").decode()
        query = {
            "response_type": "code",
            "client_id": self._client,
            "redirect_uri": redirect_uri,
            "scope": " ".join(dict.fromkeys(("openid", *scopes))),
            "state": pending.state,
            "nonce": pending.nonce,
            "code_challenge": challenge,
            "code_challenge_method": "S256",
        }
        return _append_query(metadata.authorization_endpoint, query), pending

    def has_refused_optional_scope(self, params: Mapping[str, str], pending: BegunSignIn) -> bool:
        """Return whether to retry without ``groups``. Keycloak advertises scopes that a client may not request."""
        return pending.has_optional_scope and params.get("error") == "invalid_scope" and _has_state(params, pending)

    async def finish(self, params: Mapping[str, str], pending: BegunSignIn) -> KnownPerson:
        """Complete a sign-in and return the user. ``params`` holds the callback's query parameters.

        Raises ``LoginFailed`` or ``Unavailable``.
        """
        if not _has_state(params, pending):
            raise LoginFailed("the response does not match this sign-in attempt", hint="sign in again")
        if "code" not in params:
            raise _login_error("did not sign you in", params)
        metadata = await self._discover()
        tokens = await self._exchange_code(metadata, params["code"], pending)
        claims = await self._verify(metadata, str(tokens.get("id_token", "")), pending.nonce)
        if metadata.userinfo_endpoint is None or "access_token" not in tokens:
            return self._build_person(claims, {})
        try:
            userinfo = await self._fetch_userinfo(
                metadata, metadata.userinfo_endpoint, tokens["access_token"], claims["sub"]
            )
        except (LoginFailed, Unavailable) as error:
            return self._build_person(claims, {}, userinfo_problem=error.message)
        return self._build_person(claims, userinfo)

    async def _fetch_userinfo(
        self, metadata: ProviderMetadata, url: str, access_token: str, subject: str
    ) -> JsonObject:
        status, body = await self._request("GET", url, headers={"Authorization": f"Bearer {access_token}"})
        if status != 200:
            raise Unavailable(f"the provider's userinfo endpoint responded with status {status}")
        if body.lstrip().startswith(b"{"):
            userinfo = _parse(url, status, body)
        else:
            userinfo = await self._decode(metadata, body.decode("latin-1").strip(), "userinfo response", ["sub"])
        if userinfo.get("sub") != subject:
            raise LoginFailed("the provider's userinfo response is for a different user")
        return userinfo

    async def _discover(self) -> ProviderMetadata:
        if self._metadata is not None and time.monotonic() - self._fetched_at < METADATA_TTL_SECONDS:
            return self._metadata
        issuer = self._issuer
        status, document = await self._request_json("GET", issuer.rstrip("/") + _DISCOVERY)
        try:
            metadata = msgspec.convert(document, ProviderMetadata)
        except msgspec.ValidationError as error:
            raise LoginFailed(
                f"{issuer}{_DISCOVERY} is not a valid discovery document (status {status}): {error}",
                hint="check login.issuer",
            ) from None
        if "{tenantid}" in metadata.issuer:
            raise LoginFailed(
                f"login.issuer is {issuer!r}, which is shared by all tenants of Entra ID; only one tenant is supported",
                hint=(
                    f"set login.issuer to {metadata.issuer.replace('{tenantid}', 'TENANT-ID')} with your directory "
                    "(tenant) ID"
                ),
            )
        if metadata.issuer != issuer:
            raise LoginFailed(
                f"the provider's issuer is {metadata.issuer!r}, but login.issuer is {issuer!r}",
                hint="set login.issuer to exactly the provider's value",
            )
        addresses = (
            metadata.authorization_endpoint,
            metadata.token_endpoint,
            metadata.jwks_uri,
            metadata.userinfo_endpoint,
        )
        if issuer.startswith("https:") and any(each and not each.startswith("https:") for each in addresses):
            raise LoginFailed(
                f"the provider {issuer} has endpoints that do not use HTTPS",
                hint="contact the provider's administrator",
            )
        self._metadata, self._fetched_at = metadata, time.monotonic()
        return metadata

    # Values are arbitrary JSON.
    async def _exchange_code(self, metadata: ProviderMetadata, code: str, pending: BegunSignIn) -> dict[str, Any]:
        client, secret = self._client, self._secret
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": pending.back,
            "code_verifier": pending.verifier,
        }
        headers = {}
        if secret and "client_secret_basic" in metadata.token_endpoint_auth_methods_supported:
            pair = f"{quote_plus(client)}:{quote_plus(secret)}"  # RFC 6749 requires URL encoding before Base64
            headers["Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
        else:
            form |= {"client_id": client, **({"client_secret": secret} if secret else {})}
        status, tokens = await self._request_json("POST", metadata.token_endpoint, data=form, headers=headers)
        if status != 200:
            raise _login_error("rejected the authorization code", tokens)
        return tokens

    # Values are arbitrary JSON.
    async def _verify(self, metadata: ProviderMetadata, token: str, nonce: str) -> dict[str, Any]:
        """Verify an ID token and return its claims.

        The token comes directly from the provider, but the signature is still checked, since a proxy may intervene.
        """
        claims = await self._decode(metadata, token, "token", ["iss", "sub", "aud", "exp", "iat"])
        if not isinstance(claims["sub"], str):  # PyJWT checks this only since 2.10.
            raise LoginFailed("the provider's token is not valid: Subject must be a string", hint="sign in again")
        is_for_several = isinstance(claims["aud"], list) and len(claims["aud"]) > 1
        if claims.get("azp", None if is_for_several else self._client) != self._client:
            raise LoginFailed("the provider's token was issued for another application", hint="sign in again")
        if not hmac.compare_digest(str(claims.get("nonce", "")).encode(), nonce.encode()):
            raise LoginFailed("the provider's token does not match this sign-in attempt", hint="sign in again")
        return claims

    async def _decode(self, metadata: ProviderMetadata, token: str, what: str, required: list[str]) -> JsonObject:
        """Verify a JWT from the provider and return its claims. Issuer and audience are checked if present."""
        try:
            header, unverified = (
                jwt.get_unverified_header(token),
                jwt.decode(token, options={"verify_signature": False}),
            )
            if header["alg"] not in ALGORITHMS:
                raise LoginFailed(
                    f"the provider's {what} is signed with {str(header['alg'])[:40]!r}, which is not accepted",
                    hint="configure the provider to sign with RS256 or ES256 (in authentik, select a signing key)",
                )
            key = await self._find_key(metadata, str(header.get("kid", "")), is_entra="tid" in unverified)
            algorithm = key.get("alg") or header["alg"]
            jwk = jwt.PyJWK(key, algorithm)
            return jwt.decode(
                token,
                # PyJWT deprecated bare keys when it added `Key`. Before 2.9, it accepts nothing else.
                jwk if hasattr(jwt, "Key") else jwk.key,
                algorithms=[algorithm],  # The header must name the algorithm of the key.
                audience=self._client if "aud" in unverified else None,
                issuer=metadata.issuer if "iss" in unverified else None,
                leeway=SKEW_SECONDS,
                options={"require": required},
            )
        except (jwt.ExpiredSignatureError, jwt.ImmatureSignatureError) as error:
            raise LoginFailed(
                f"the provider's {what} is expired or not yet valid: {error}",
                hint="check that the clocks of the server and the provider are in sync",
            ) from None
        except (jwt.PyJWTError, KeyError) as error:
            hint = "turn off token encryption at the provider" if token.count(".") == 4 else "sign in again"
            raise LoginFailed(f"the provider's {what} is not valid: {error}", hint=hint) from None

    async def _find_key(self, metadata: ProviderMetadata, name: str, *, is_entra: bool) -> JsonObject:
        """Fetch the signing key with this id. Keys are not cached: sign-ins are rare, and keys can be revoked."""
        urls = [metadata.jwks_uri]
        if is_entra:  # Entra ID lists application-specific signing keys only on request.
            urls.append(_append_query(metadata.jwks_uri, {"appid": self._client}))
        for url in urls:
            status, document = await self._request_json("GET", url)
            if status != 200:
                raise Unavailable(f"the identity provider returned status {status} for {url}", hint=_LATER_HINT)
            keys = [key for key in document.get("keys", ()) if isinstance(key, dict) and key.get("use", "sig") == "sig"]
            for key in keys:
                if str(key.get("kid", "")) == name or (not name and len(keys) == 1):  # A sole key needs no id.
                    return key
        raise LoginFailed(
            f"the key that signed the provider's token is not listed at {metadata.jwks_uri}",
            hint="check the application's signing key at the provider",
        )

    def _build_person(self, token: JsonObject, userinfo: JsonObject, *, userinfo_problem: str = "") -> KnownPerson:
        claims = {**userinfo, **token}
        email, email_problem = _find_email(token, userinfo)
        names = (email, claims.get("preferred_username"), claims.get("name"), claims["sub"])
        name = next(each for each in names if isinstance(each, str) and each.strip())
        are_groups_unknown = bool(userinfo_problem) and find_claim(claims, self._groups_claim) is None
        return KnownPerson(
            issuer=claims["iss"],
            subject=claims["sub"],
            name="".join(letter for letter in name.strip() if letter.isprintable())[:MAX_NAME],
            email=email.lower() if email else None,
            groups=None if are_groups_unknown else self._extract_groups(claims),
            email_problem=email_problem,
            userinfo_problem=userinfo_problem,
        )

    def _extract_groups(self, claims: Mapping[str, Any]) -> tuple[str, ...] | None:
        path = self._groups_claim
        found = find_claim(claims, path)
        if found is None and path in (claims.get("_claim_names") or ()):  # Entra ID, for users in over 200 groups
            return None
        listed = [found] if isinstance(found, str) else found if isinstance(found, list) else []
        groups = tuple(dict.fromkeys(each for each in listed if isinstance(each, str)))
        if len(groups) > MAX_GROUPS:
            raise LoginFailed(
                f"the provider lists {len(groups)} groups for you; the limit is {MAX_GROUPS}", hint=_NO_GROUPS_HINT
            )
        return groups

    async def _request_json(
        self, method: str, url: str, **request: Any
    ) -> tuple[int, JsonObject]:  # Extra arguments go to aiohttp.
        """Send a request and return the status and JSON body. Raises ``Unavailable`` if there is no JSON response."""
        status, body = await self._request(method, url, **request)
        return status, _parse(url, status, body)

    # Extra arguments go to aiohttp.
    async def _request(self, method: str, url: str, **request: Any) -> tuple[int, bytes]:
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_SECONDS)
            # All users' sign-ins share this session, so it must not keep cookies.
            self._session = aiohttp.ClientSession(timeout=timeout, trust_env=True, cookie_jar=aiohttp.DummyCookieJar())
        try:
            async with self._session.request(method, url, allow_redirects=False, **request) as response:
                return response.status, await _read(response.content)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise Unavailable(
                f"cannot reach the identity provider at {url}: {str(error) or 'timed out'}", hint=_LATER_HINT
            ) from None


def _parse(url: str, status: int, body: bytes) -> JsonObject:
    try:
        return msgspec.json.decode(body, type=JsonObject)
    except msgspec.DecodeError:
        raise Unavailable(
            f"the identity provider returned a non-JSON response with status {status} for {url}",
            hint="check login.issuer" if url.endswith(_DISCOVERY) and status < 500 else _LATER_HINT,
        ) from None


def _append_query(url: str, query: Mapping[str, str]) -> str:
    return f"{url}{'&' if urlsplit(url).query else '?'}{urlencode(query)}"


def _has_state(params: Mapping[str, str], pending: BegunSignIn) -> bool:
    return hmac.compare_digest(params.get("state", "").encode(), pending.state.encode())


def _find_email(token: JsonObject, userinfo: JsonObject) -> tuple[str | None, str]:
    """Return the user's verified email address and "", or None and the reason why the address is ignored."""
    email = token.get("email") or userinfo.get("email")
    if not isinstance(email, str) or not (email := email.strip()):
        return None, ""
    # email_verified applies only to the address in the same set of claims.
    sources = [each for each in (token, userinfo) if str(each.get("email")).strip().lower() == email.lower()]
    flag = next((each["email_verified"] for each in sources if "email_verified" in each), None)
    unused = f"your email address {email[:MAX_NAME]!r} was ignored"
    if flag not in (True, "true"):
        return None, f"{unused}, because the provider does not mark it as verified (email_verified)"
    # A personal Google account can keep an email address after its owner loses access to the mailbox.
    if token["iss"] == GOOGLE and not (email.lower().endswith(GMAIL_DOMAINS) or any(s.get("hd") for s in sources)):
        return None, f"{unused}, because this is a personal Google account that uses neither Gmail nor Google Workspace"
    return email, ""


def find_claim(claims: Mapping[str, Any], path: str) -> object:  # Values are arbitrary JSON.
    """Return the claim at a dotted path such as ``realm_access.roles``, or None.

    A claim whose own name contains the dots, such as a URL, takes precedence.
    """
    if path in claims:
        return claims[path]
    found: object = claims
    for name in path.split("."):
        found = found.get(name) if isinstance(found, Mapping) else None
    return found


async def _read(content: aiohttp.StreamReader) -> bytes:
    body = b""
    while chunk := await content.read(MAX_RESPONSE_BYTES):
        body += chunk
        if len(body) > MAX_RESPONSE_BYTES:
            raise OSError(f"the response is larger than {MAX_RESPONSE_BYTES:,} bytes")
    return body


def _login_error(what: str, params: Mapping[str, object]) -> LoginFailed:
    details = " ".join(str(params[name])[:300] for name in ("error", "error_description") if params.get(name))
    is_scope = params.get("error") == "invalid_scope"
    hint = "set login.scopes to the scopes that this client may request" if is_scope else "sign in again"
    return LoginFailed(f"the provider {what}: {details or 'no reason given'}", hint=hint)


def _read_secret(path: Path | None) -> str:
    if path is None:
        return ""
    try:
        if is_exposed(path):
            raise ConfigError(f"login.client_secret_file ({path}) is readable by other users", hint=f"chmod 600 {path}")
        return path.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"login.client_secret_file cannot be read: {error}", hint="check the path") from None
