"""Finds the values whose type JSON does not preserve."""

from __future__ import annotations

import collections
import itertools
from typing import Any  # Values can be of any type.

from blixard.domain.values.json_text import survives_round_trip

_MAX_ITEMS = 1000
_PLAIN = frozenset((type(None), bool, int, float, str))


def find_changed_type(value: Any) -> str | None:
    """Return the type name of the first value that JSON changes. Tuples, which become lists, are ignored."""
    pending = collections.deque([value])
    for _ in range(_MAX_ITEMS):
        if not pending:
            return None
        item = pending.popleft()
        if type(item) in {list, tuple}:
            pending.extend(itertools.islice(item, _MAX_ITEMS))
        elif type(item) is dict:
            if other := [key for key in itertools.islice(item, _MAX_ITEMS) if not isinstance(key, str)]:
                return f"dict with keys of type {type(other[0]).__qualname__}"
            pending.extend(itertools.islice(item.values(), _MAX_ITEMS))
        elif type(item) not in _PLAIN and not survives_round_trip(item):
            return type(item).__qualname__
    return None
