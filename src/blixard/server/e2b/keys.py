"""Decode the E2B API keys of release 0.3 and earlier, which are ``e2b_`` and an access token's random part in hex."""

from __future__ import annotations

import base64
import binascii
import re

from blixard.errors import Unauthenticated

_PREFIX = "blx_"
_KEY = re.compile(r"e2b_(?:[0-9a-f]{2}){16,64}")


def key_to_token(key: str) -> str:
    """Return the access token for an API key. A token is returned unchanged. Raises ``Unauthenticated``."""
    if key.startswith(_PREFIX):
        return key
    if not _KEY.fullmatch(key):
        raise Unauthenticated("the API key is not valid", hint="create one with `blixard token create NAME --e2b`")
    try:
        return _PREFIX + base64.urlsafe_b64encode(bytes.fromhex(key[4:])).decode().rstrip("=")
    except ValueError, binascii.Error:
        raise Unauthenticated("the API key is not valid") from None
