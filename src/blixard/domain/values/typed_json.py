"""Plain JSON together with the types that are stored beside it."""

from __future__ import annotations


class TypedJson(bytes):
    """The JSON of a value that needs ``types`` to arrive equal. Identities and other clients use only the JSON."""

    types: str


def attach_types(data: bytes, types: str | None) -> bytes:
    """Return the JSON with these types, or unchanged if there are none."""
    if types is None:
        return data
    typed = TypedJson(data)
    typed.types = types
    return typed


def find_types(data: bytes | None) -> str | None:
    return data.types if isinstance(data, TypedJson) else None
