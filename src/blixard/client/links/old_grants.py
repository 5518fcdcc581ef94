"""Adapts requests for servers of release 0.1, which reject ``Grants.here``."""

from __future__ import annotations

from typing import Any

import msgspec

from blixard.domain.grants import Grants
from blixard.errors import InvalidRequest


def rejects_here_field(error: InvalidRequest) -> bool:
    return "unknown field" in error.message and (error.field or "").endswith("spec.grants.here")


def strip_here_field(value: Any) -> Any:  # The return type matches the argument.
    """Return a request body with ``Grants.here`` cleared in every spec, for older servers that reject the field."""
    if isinstance(value, Grants):
        return msgspec.structs.replace(value, here=None)
    if isinstance(value, list | tuple):
        return type(value)(map(strip_here_field, value))
    if isinstance(value, msgspec.Struct):
        parts = {name: getattr(value, name) for name in value.__struct_fields__}
        return type(value)(**{name: strip_here_field(part) for name, part in parts.items()})
    return value
