"""Describes arguments in a way that does not depend on the process, such as its hash seed or memory addresses."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import hashlib
import sys
import types
import weakref
from collections.abc import Callable, Hashable, Iterable
from typing import Any  # The rows of any model.

import msgspec

_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_VALUE_MODULES = frozenset(("datetime", "decimal", "fractions", "pathlib", "uuid"))
"""The modules whose objects are identified by their text."""
_MAX_DEPTH = 50
_MAX_OBJECTS = 1_000
"""Nested objects to inspect per argument. A client, for example, may lead to most of the process."""


class Fingerprint:
    """The digest of a value. ``describe_other`` describes the objects that are not plain data."""

    def __init__(self, value: object, describe_other: Callable[[object], object] = lambda _: "") -> None:
        self.has_set = False
        self.objects: list[object] = []
        """The objects that are not plain data."""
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
            self.objects.append(value)
            content = self._describe_other(value)
        return [type(value).__name__.encode(), self._describe(content)]


class ObjectDigests:
    """Digests of objects' attributes and keys. Each is read once, since a replay skips the steps that change it."""

    def __init__(self, salt: str) -> None:
        self._salt = salt
        self._known: dict[Hashable, tuple[Callable[[], object], str]] = {}

    def digest(self, objects: Iterable[object]) -> str:
        return Fingerprint([self._salt, *(self._read_once(_digest_attributes, each) for each in objects)]).digest

    def find_key(self, value: object) -> str:
        """Return the text that identifies a stored database row or an IP address, or an empty one."""
        read = _find_key_reader(type(value))
        return "" if read is None else self._read_once(read, value)

    def _read_once(self, read: Callable[[Any], str], value: object) -> str:
        known = self._known.get((read, id(value)))
        if known is None or known[0]() is not value:
            known = self._known[read, id(value)] = _make_reference(value), read(value)
        return known[1]


def _find_key_reader(cls: type) -> Callable[[Any], str] | None:
    if issubclass(cls, getattr(sys.modules.get("django.db.models"), "Model", ())):
        return _read_django_key
    if hasattr(cls, "_sa_class_manager"):
        return _read_sqlalchemy_key
    return str if cls.__module__ == "ipaddress" else None


def _read_django_key(row: Any) -> str:
    return "" if row._state.adding else str(row.pk)  # noqa: SLF001 -- documented


def _read_sqlalchemy_key(row: Any) -> str:
    identity = sys.modules["sqlalchemy"].inspect(row).identity
    return "" if identity is None else Fingerprint(identity).digest


def find_owner(function: object) -> object | None:
    """Return the object of a bound method, or a callable object itself, looking through wrappers."""
    for _ in range(_MAX_DEPTH):
        if isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, types.FunctionType):
            function = getattr(function, "__wrapped__", None)
        else:
            break
    owner = function.__self__ if isinstance(function, types.MethodType | types.BuiltinMethodType) else function
    return None if isinstance(owner, type | types.ModuleType) else owner


def _make_reference(value: object) -> Callable[[], object]:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def _digest_attributes(root: object) -> str:
    remaining = _MAX_OBJECTS

    def list_public(value: object) -> dict[str, object]:
        nonlocal remaining
        remaining -= 1
        return {} if remaining < 0 else _list_public(value)

    with contextlib.suppress(Exception):  # Reading attributes may run the object's code.
        return Fingerprint(root, list_public).digest
    return ""


def _list_public(value: object) -> dict[str, object]:
    if isinstance(value, type | types.ModuleType):
        return {}
    slots = [name for cls in type(value).__mro__ for name in vars(cls).get("__slots__", ())]
    attributes = {name: getattr(value, name, None) for name in slots} | getattr(value, "__dict__", {})
    return {name: item for name, item in attributes.items() if not name.startswith("_")}


def is_opaque(value: object) -> bool:
    """Return whether an object has no public attributes, so that its digest equals that of any other of its type."""
    with contextlib.suppress(Exception):  # Reading attributes may run the object's code.
        return not _list_public(value)
    return True


def is_scalar(value: object) -> bool:
    return type(value) in _SCALARS or _is_value_type(type(value))


def _is_value_type(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in _VALUE_MODULES
