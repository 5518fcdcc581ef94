"""Reads request headers. Names are lowercase, as the ASGI server passes them."""

from __future__ import annotations

from blixard.server.api.http.asgi import HeaderScope

_ENCODING = "latin-1"
"""HTTP allows any byte in a value, and this encoding has a character for each."""


def find_header(scope: HeaderScope, header_name: bytes) -> bytes:
    """Return the first value of a header, or empty bytes if it is missing. ``header_name`` must be lowercase."""
    for name, value in scope["headers"]:
        if name == header_name:
            return value
    return b""


def get_header(scope: HeaderScope, name: str) -> str:
    """Return the first value of the header with this lowercase name as text, or an empty string if it is missing."""
    return find_header(scope, name.encode()).decode(_ENCODING)


def list_header_values(scope: HeaderScope, name: str) -> list[str]:
    """Return every value of the header with this lowercase name as text."""
    wanted = name.encode()
    return [value.decode(_ENCODING) for found, value in scope["headers"] if found == wanted]


def decode_headers(scope: HeaderScope, encoding: str = _ENCODING) -> dict[str, str]:
    """Return all headers as text. A repeated header has its last value."""
    return {name.decode(_ENCODING): value.decode(encoding, "replace") for name, value in scope["headers"]}
