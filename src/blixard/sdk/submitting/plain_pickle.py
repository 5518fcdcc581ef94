"""Pickles the arguments of a workflow's child. They identify the child, so equal values must give equal bytes."""

from __future__ import annotations

import datetime as dt
import io
import pickle
from decimal import Decimal
from pathlib import PosixPath, PurePosixPath
from uuid import UUID

from blixard.errors import InvalidRequest

_ATOMS = frozenset(
    (
        *(type(None), bool, int, float, complex, str, bytes, range),
        *(dt.date, dt.datetime, dt.time, dt.timedelta, Decimal, UUID, PosixPath, PurePosixPath),
    )
)


def pickle_plain(value: object) -> bytes:
    """Return the canonical pickle of a plain value. Raises ``InvalidRequest`` for any other value."""
    out = io.BytesIO()
    pickler = pickle.Pickler(out, protocol=4)
    pickler.fast = True  # The memo would record which of the equal values are the same object.
    pickler.dump(_normalize(value))
    return out.getvalue()


def _normalize(value: object) -> object:
    if type(value) in _ATOMS:
        return value
    if type(value) is dict:
        return {_normalize(key): _normalize(item) for key, item in value.items()}
    if type(value) is list or type(value) is tuple:
        return type(value)(map(_normalize, value))
    if type(value) is set or type(value) is frozenset:
        return _SortedSet(value)
    raise InvalidRequest(
        f"a workflow cannot pass a pickled {type(value).__name__} to a child, because its bytes can differ on replay",
        field="arguments",
        hint="create the value in another child, and pass that child's handle: use.submit(create.submit())",
    )


class _SortedSet:
    def __init__(self, items: set[object] | frozenset[object]) -> None:
        self._items = items

    def __reduce__(self) -> tuple[object, ...]:
        return type(self._items), (_normalize(sorted(self._items, key=pickle_plain)),)
