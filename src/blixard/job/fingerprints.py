"""Describes arguments in a way that does not depend on the process, such as its hash seed or memory addresses."""

from __future__ import annotations

import dataclasses
import enum
import hashlib
from collections.abc import Callable

import msgspec

_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_VALUE_MODULES = frozenset(("datetime", "decimal", "fractions", "pathlib", "uuid"))
"""The modules whose objects are identified by their text."""
_MAX_DEPTH = 50


class Fingerprint:
    """The digest of a value. ``describe_other`` describes the objects that are not plain data."""

    def __init__(self, value: object, describe_other: Callable[[object], object] = lambda _: "") -> None:
        self.has_set = False
        self._describe_other = describe_other
        self._path: set[int] = set()
        self.digest = hashlib.sha256(self._describe(value)).hexdigest()[:32]

    def _describe(self, value: object) -> bytes:
        if type(value) is int:
            return b"%x" % value  # Decimal conversion has a length limit.
        if type(value) in _SCALARS:
            return ascii(value).encode()
        if id(value) in self._path or len(self._path) == _MAX_DEPTH:
            return b"..."
        self._path.add(id(value))
        parts = self._describe_parts(value)
        self._path.remove(id(value))
        return b"(%s)" % b",".join(parts)

    def _describe_parts(self, value: object) -> list[bytes]:
        if isinstance(value, list | tuple):
            return list(map(self._describe, value))
        if isinstance(value, set | frozenset):
            self.has_set = True
            return [b"set", *sorted(map(self._describe, value))]
        if isinstance(value, dict):
            return [b"dict", *sorted(map(self._describe, list(value.items())))]
        content: object
        if dataclasses.is_dataclass(value):
            content = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
        elif isinstance(value, msgspec.Struct):
            content = msgspec.structs.astuple(value)
        elif isinstance(value, enum.Enum | str | int | float | range) or _is_value_type(type(value)):
            content = str(value)
        else:
            content = self._describe_other(value)
        return [type(value).__name__.encode(), self._describe(content)]


def _is_value_type(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in _VALUE_MODULES
