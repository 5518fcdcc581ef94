"""Client-side state, encrypted with a key that only the cluster's nodes hold."""

from __future__ import annotations

import asyncio
import base64
import binascii
from typing import TypeVar

import msgspec

from blixard.errors import ConfigError
lazy from blixard.core.services.control_plane import ControlPlane

T = TypeVar("T")


async def seal(plane: ControlPlane, value: msgspec.Struct, purpose: str) -> str:
    """Encrypt a value for use in a cookie or header. It can be unsealed only for the same ``purpose``."""
    ring = await asyncio.to_thread(plane.keys.ring)
    return base64.urlsafe_b64encode(ring.seal(msgspec.json.encode(value), purpose).encode()).decode()


async def unseal(plane: ControlPlane, text: str, kind: type[T], purpose: str) -> T | None:
    """Decrypt a value. Return None unless it was sealed for this purpose with a known key."""
    try:
        content = await asyncio.to_thread(plane.keys.open, base64.urlsafe_b64decode(text).decode(), purpose)
        return msgspec.json.decode(content, type=kind)
    except ConfigError, binascii.Error, UnicodeError, ValueError, msgspec.DecodeError:
        return None
