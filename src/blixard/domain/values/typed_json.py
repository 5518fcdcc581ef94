"""Plain JSON together with the types that are stored beside it."""

from __future__ import annotations

from blixard.domain.rules.limits import MAX_TYPES_BYTES
from blixard.errors import LimitExceeded


class TypedJson(bytes):
    """The JSON of a value that needs ``types`` to arrive equal. Identities and other clients use only the JSON."""

    types: str | None


def attach_types(data: bytes, types: str | None) -> bytes:
    """Return the JSON with these types, or unchanged if there are none."""
    if types is None:
        return data
    typed = TypedJson(data)
    typed.types = types
    return typed


def find_types(data: bytes | None) -> str | None:
    return data.types if isinstance(data, TypedJson) else None


def check_types(types: str | None, field: str) -> None:
    """Raise ``LimitExceeded`` if types are too large to store. Only their reader interprets them."""
    if types is not None and len(types) > MAX_TYPES_BYTES:
        raise LimitExceeded(f"the types exceed {MAX_TYPES_BYTES} bytes (MAX_TYPES_BYTES)", field=field)
