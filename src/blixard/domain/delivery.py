"""Signature verification and identification of incoming webhook deliveries.

The signature covers the raw body, so it is verified before the body is parsed.
"""

from __future__ import annotations

import base64
import contextlib
import enum
import hashlib
import hmac
from collections.abc import Mapping, Sequence

import msgspec

from blixard.domain.network.webhook import SECRET_PREFIX
from blixard.errors import InvalidRequest

TOLERANCE_SECONDS = 300
"""Maximum difference between the signed timestamp and the local clock."""
MIN_SECRET_LENGTH = 8
MAX_SECRET_LENGTH = 1_000
MAX_DELIVERY_ID_LENGTH = 100
"""Longer ids are replaced by their hash."""
SIGNATURE = "webhook-signature"
GITLAB_HEADER = "x-gitlab-token"
PUBLIC_KEY_PREFIX = "whpk_"
PUBLIC_KEY_BYTES = 32
MAX_PUBLIC_SIGNATURES = 4
"""Maximum number of Ed25519 signatures to verify per delivery, because each requires a pass over the body."""


class DeliverySource(enum.StrEnum):
    """The sender of a webhook, which determines the signature scheme."""

    GITHUB = "github"
    GITLAB = "gitlab"
    STRIPE = "stripe"
    STANDARD = "standard"
    """Any sender that follows the Standard Webhooks specification."""


class _Signatures(msgspec.Struct, frozen=True):
    """The signatures in a delivery's headers. ``at`` is the signed timestamp, if the scheme has one."""

    header: str
    symmetric: Sequence[str]
    signed: str = ""
    """Prefix that is prepended to the body before signing."""
    at: str | None = None
    public: Sequence[str] = ()
    """Ed25519 signatures."""


def find_verification_error(
    source: DeliverySource, secrets: Sequence[str], headers: Mapping[str, str], body: bytes, now: float
) -> str:
    """Return the reason why a delivery fails verification, or an empty string if one of the secrets signed it.

    Header names must be lowercase. Every secret is always tried, so the response time does not reveal what was wrong.
    """
    error = _find_signature_error(source, secrets, headers, body, now)
    if source is not DeliverySource.GITLAB:
        return error
    # A webhook of GitLab may have both a secret token and a signing token, and the trigger knows only one of them.
    token = headers.get(GITLAB_HEADER, "")
    matches = [hmac.compare_digest(secret.encode(), token.encode()) for secret in secrets]
    if any(matches):
        return ""
    if SIGNATURE in headers:
        return error
    return f"the {GITLAB_HEADER} header {'does not match the secret' if token else 'is missing'}"


def _find_signature_error(
    source: DeliverySource, secrets: Sequence[str], headers: Mapping[str, str], body: bytes, now: float
) -> str:
    parsed = _HEADER_PARSERS[source](headers)
    is_valid = False
    for secret in secrets:
        if source is DeliverySource.STANDARD and secret.startswith(
            PUBLIC_KEY_PREFIX
        ):  # A public key must never be used as an HMAC key.
            is_valid |= _verify_public(secret, parsed, body)
            continue
        expected = _sign(source, secret, parsed.signed.encode(), body).encode()
        for candidate in parsed.symmetric:
            is_valid |= hmac.compare_digest(expected, candidate.encode())
    if not any((*parsed.symmetric, *parsed.public)):
        if headers.get(parsed.header):
            return f"the {parsed.header} header has no signature of a supported version"
        return f"the {parsed.header} header is missing"
    if not is_valid and not parsed.symmetric and not secrets[0].startswith(PUBLIC_KEY_PREFIX):
        return f"the signature is asymmetric (v1a): store the sender's public key ({PUBLIC_KEY_PREFIX}…) as the secret"
    if not is_valid:
        return "the signature does not match: the secret is different, or the body was modified in transit"
    if parsed.at is not None and (skew := _clock_skew(parsed.at, now)) > TOLERANCE_SECONDS:
        return f"the timestamp is {skew:.0f} s off the server's clock; the tolerance is {TOLERANCE_SECONDS} s"
    return ""


def _sign(source: DeliverySource, secret: str, signed: bytes, body: bytes) -> str:
    is_standard = source in {DeliverySource.GITLAB, DeliverySource.STANDARD}
    mac = hmac.new(_decode_key(secret) if is_standard else secret.encode(), signed, hashlib.sha256)
    mac.update(body)
    return base64.b64encode(mac.digest()).decode() if is_standard else mac.hexdigest()


def _verify_public(public_key: str, parsed: _Signatures, body: bytes) -> bool:
    from cryptography.exceptions import InvalidSignature  # slow to import, and rarely needed
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    key = Ed25519PublicKey.from_public_bytes(_decode_base64(public_key.removeprefix(PUBLIC_KEY_PREFIX)))
    for signature in parsed.public[:MAX_PUBLIC_SIGNATURES]:
        with contextlib.suppress(InvalidSignature):
            key.verify(_decode_base64(signature), parsed.signed.encode() + body)
            return True
    return False


def _decode_key(secret: str) -> bytes:
    # A plain GitLab token is only compared, so it need not be base64.
    return _decode_base64(secret.removeprefix(SECRET_PREFIX)) or secret.encode()


def _decode_base64(text: str) -> bytes:
    """Decode base64 with or without padding. Return empty bytes if it is invalid."""
    unpadded = text.rstrip("=")
    try:
        return base64.b64decode(unpadded + "=" * (-len(unpadded) % 4), validate=True)
    except ValueError:
        return b""


def _clock_skew(at: str, now: float) -> float:
    return abs(now - int(at)) if at.isascii() and at.isdecimal() and len(at) < 15 else float("inf")


def _parse_github(headers: Mapping[str, str]) -> _Signatures:
    name = "x-hub-signature-256"
    return _Signatures(name, [headers.get(name, "").removeprefix("sha256=")])


def _parse_stripe(headers: Mapping[str, str]) -> _Signatures:
    """Parse ``t=TIME,v1=SIGNATURE,…``. During secret rotation there is one signature per secret."""
    name = "stripe-signature"
    parts = [part.strip().partition("=") for part in headers.get(name, "").split(",")]
    at = next((value for key, _, value in parts if key == "t"), "")
    return _Signatures(name, [value for key, _, value in parts if key == "v1"], f"{at}.", at)


def _standard_prefix(headers: Mapping[str, str]) -> str:
    """Return the prefix of the Standard Webhooks headers. Svix, used by Clerk and others, has its own prefix."""
    return "svix" if "svix-signature" in headers and SIGNATURE not in headers else "webhook"


def _parse_standard(headers: Mapping[str, str]) -> _Signatures:
    """Parse ``v1,SIGNATURE v1a,SIGNATURE …``."""
    prefix = _standard_prefix(headers)
    name, at = f"{prefix}-signature", headers.get(f"{prefix}-timestamp", "")
    parts = [word.partition(",") for word in headers.get(name, "").split()]
    symmetric, public = ([value for version, _, value in parts if version == expected] for expected in ("v1", "v1a"))
    return _Signatures(name, symmetric, f"{headers.get(f'{prefix}-id', '')}.{at}.", at, public)


_HEADER_PARSERS = {
    DeliverySource.GITHUB: _parse_github,
    DeliverySource.GITLAB: _parse_standard,
    DeliverySource.STRIPE: _parse_stripe,
    DeliverySource.STANDARD: _parse_standard,
}


def identify_delivery(
    source: DeliverySource, headers: Mapping[str, str], body: bytes, payload: object
) -> tuple[str, str]:
    """Return the event type and id of a verified delivery. A redelivery has the same id."""
    fields = payload if isinstance(payload, dict) else {}
    event_type: object
    match source:
        case DeliverySource.GITHUB:
            event_type, delivery_id = headers.get("x-github-event"), headers.get("x-github-delivery")
        case DeliverySource.GITLAB:
            event_type = fields.get("object_kind") or fields.get("event_name") or headers.get("x-gitlab-event")
            delivery_id = headers.get("webhook-id") or headers.get("idempotency-key")
            # GitLab sends no delivery id before 17.4. Recursive webhook events share the event UUID, so hash it
            # together with the body.
            body = headers.get("x-gitlab-event-uuid", "").encode() + body
        case DeliverySource.STRIPE:
            event_type, delivery_id = fields.get("type"), fields.get("id")
        case DeliverySource.STANDARD:
            event_type, delivery_id = fields.get("type"), headers.get(f"{_standard_prefix(headers)}-id")
    name = delivery_id if isinstance(delivery_id, str) else ""
    if not name:
        name = hashlib.sha256(body).hexdigest()
    elif len(name) > MAX_DELIVERY_ID_LENGTH or not name.isprintable():
        name = hashlib.sha256(name.encode()).hexdigest()
    return event_type if isinstance(event_type, str) else "", name


def check_secret(source: DeliverySource, secret: str) -> None:
    """Raise ``InvalidRequest`` if the string is not a valid webhook secret for this source."""
    if not MIN_SECRET_LENGTH <= len(secret) <= MAX_SECRET_LENGTH:
        raise InvalidRequest(
            f"the secret must be {MIN_SECRET_LENGTH} to {MAX_SECRET_LENGTH} characters long, got {len(secret)}",
            field="secret",
            hint="omit the secret to generate one automatically",
        )
    if not secret.isprintable() or secret != secret.strip():
        raise InvalidRequest("the secret has leading or trailing whitespace, or unprintable characters", field="secret")
    if source is not DeliverySource.STANDARD:
        return
    if secret.startswith(PUBLIC_KEY_PREFIX):
        if len(_decode_base64(secret.removeprefix(PUBLIC_KEY_PREFIX))) != PUBLIC_KEY_BYTES:
            raise InvalidRequest(
                f"the public key must be {PUBLIC_KEY_BYTES} bytes, encoded in base64",
                field="secret",
                hint="copy the entire key",
            )
    elif not _decode_base64(secret.removeprefix(SECRET_PREFIX)):
        raise InvalidRequest(
            f"the secret must be {SECRET_PREFIX} followed by base64",
            field="secret",
            hint=f"copy the entire secret; for a key pair, store the public key ({PUBLIC_KEY_PREFIX}…)",
        )
