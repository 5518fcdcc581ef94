"""Join tokens, which contain a node's address, the CA's fingerprint and a secret."""

from __future__ import annotations

import base64
import binascii
import hashlib
import secrets

import msgspec

from blixard.errors import InvalidRequest

PREFIX = "blxj_"
SECRET_BYTES = 32
MAX_TOKEN_LENGTH = 2048
_HINT = "copy the entire token printed by `blixard cluster token`"


class JoinToken(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A decoded join token. ``repr`` hides the secret.

    ``fingerprint`` is the SHA-256 of the CA certificate, or empty without TLS.
    """

    cluster_id: str
    url: str
    fingerprint: str
    secret: str

    def __repr__(self) -> str:
        return f"JoinToken(cluster_id={self.cluster_id!r}, url={self.url!r}, …)"

    @property
    def text(self) -> str:
        """The encoded token, as users copy it."""
        return PREFIX + base64.urlsafe_b64encode(msgspec.json.encode(self)).decode().rstrip("=")


def make_secret() -> str:
    return secrets.token_urlsafe(SECRET_BYTES)


def hash_secret(secret: str) -> str:
    """Hash a secret for storage. A fast hash is enough, because the secret has 256 random bits."""
    return hashlib.sha256(secret.encode()).hexdigest()


def parse_token(text: str) -> JoinToken:
    """Parse a join token. Raises ``InvalidRequest``, whose message never includes the token."""
    text = text.strip()
    if not text.startswith(PREFIX) or len(text) > MAX_TOKEN_LENGTH:
        raise InvalidRequest(f"invalid join token: expected the prefix {PREFIX}", field="TOKEN", hint=_HINT)
    body = text[len(PREFIX) :]
    try:
        content = base64.b64decode(body, altchars=b"-_", padded=False, ignorechars=b"")
        token = msgspec.json.decode(content, type=JoinToken)
    except (binascii.Error, msgspec.DecodeError, ValueError) as error:
        raise InvalidRequest("the join token is malformed", field="TOKEN", hint=_HINT) from error
    if not token.url.startswith(("http://", "https://")) or token.url.startswith("https://") != bool(token.fingerprint):
        raise InvalidRequest("the join token is malformed", field="TOKEN", hint=_HINT)
    return token
