"""Carries the time zones of the values in a pydantic model, whose own JSON has only their offsets.

The zones are grouped by field, so that a list of any length takes little space, and a new field does not shift them.
"""

from __future__ import annotations

import collections
import dataclasses
import datetime as dt
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any  # Models are user-defined.

from blixard.domain.values.pydantic_models import is_model_class
from blixard.domain.values.stored_types import LEAVES, Node, pack_nodes, unpack_nodes

Convert = Callable[[str, Any], Any]
"""Returns the replacement of a ``datetime`` or ``time``, given the path of its field."""
_SCALARS = frozenset((type(None), bool, int, float, str))
_MOMENTS = (dt.datetime, dt.time)
_COLLECTIONS = (list, tuple, collections.deque, set, frozenset)


def list_zones(model: Any) -> Node:
    """Return each field that has a ``ZoneInfo``, with the zone and fold of each of its times."""
    by_path: dict[str, list[Node]] = {}

    def record(path: str, moment: Any) -> Any:
        zone = getattr(moment.tzinfo, "key", None)
        by_path.setdefault(path, []).append((zone, moment.fold) if zone else None)
        return moment

    _convert_moments(model, record)
    return tuple((path, pack_nodes(nodes)) for path, nodes in by_path.items() if any(nodes))


def restore_zones(model: Any, zones: Node) -> Any:
    """Apply the result of ``list_zones`` to a model that has been loaded from its JSON, and return the model."""
    if not zones:
        return model
    by_path = {path: _iter_nodes(packed) for path, packed in zones}

    def restore(path: str, moment: Any) -> Any:
        node = next(by_path[path], None) if path in by_path else None
        return moment if node is None else _move_to_zone(moment, *node)

    return _convert_moments(model, restore)


def _iter_nodes(packed: Node) -> Iterator[Node]:
    table, indexes = unpack_nodes(packed)
    return itertools.repeat(table[0]) if indexes is None else map(table.__getitem__, indexes)


def _move_to_zone(moment: Any, key: str, fold: int) -> Any:
    zone: Any = LEAVES["ZoneInfo"].read(key)
    local = moment.replace(tzinfo=zone, fold=fold)
    if local.utcoffset() == moment.utcoffset():
        return local
    # The model has written another offset, such as UTC, or the zone's rules have changed.
    return moment.astimezone(zone) if isinstance(moment, dt.datetime) and moment.tzinfo else moment


def _convert_moments(value: Any, convert: Convert, path: str = "") -> Any:
    """Return the value with its times converted. Objects and dictionaries are changed in place, even if frozen."""
    cls: Any = type(value)
    if cls in _SCALARS:
        return value
    if isinstance(value, _MOMENTS):
        return convert(path, value)
    if isinstance(value, _COLLECTIONS):
        if _SCALARS.issuperset(map(type, value)):
            return value
        items = sorted(value, key=str) if isinstance(value, set | frozenset) else list(value)
        new_items = _convert_items(items, convert, path)
        return value if new_items is items else getattr(cls, "_make", cls)(new_items)
    if isinstance(value, dict):
        keys, values = list(value), list(value.values())
        new_keys, new_values = _convert_items(keys, convert, f"{path}/$key"), _convert_items(values, convert, path)
        if new_keys is not keys or new_values is not values:
            value.clear()
            value.update(dict(zip(new_keys, new_values, strict=True)))
    for name in _list_fields(cls):
        item = getattr(value, name, None)
        if type(item) not in _SCALARS and (new_item := _convert_moments(item, convert, f"{path}/{name}")) is not item:
            object.__setattr__(value, name, new_item)
    return value


@functools.lru_cache(maxsize=1024)
def _list_fields(cls: Any) -> tuple[str, ...]:
    if is_model_class(cls):
        return tuple(cls.model_fields)
    return tuple(field.name for field in dataclasses.fields(cls)) if dataclasses.is_dataclass(cls) else ()


def _convert_items(items: list[Any], convert: Convert, path: str) -> list[Any]:
    """Return the converted items, or the same list if none has been replaced."""
    converted = [_convert_moments(item, convert, path) for item in items]
    return items if all(new is old for new, old in zip(converted, items, strict=True)) else converted
