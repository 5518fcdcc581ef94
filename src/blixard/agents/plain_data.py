"""Finds the changes to the plain data within an object, and repeats them on another object."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime as dt
import enum
import inspect
import ipaddress
import numbers
import pathlib
import sys
import types
import typing
import uuid
import zoneinfo
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any  # An agent's context may hold anything.

import msgspec

from blixard.domain.values.annotated_classes import ClassNotAnnotated
from blixard.domain.values.annotations import EVALUATION_ERRORS, AnnotationScope, get_converter
from blixard.domain.values.pydantic_models import is_model_class
from blixard.domain.values.stored_types import decode_types, encode_types
from blixard.domain.values.typed_values import ValueCodec, encode_form
from blixard.sdk.installed.plain_classes import find_class

Edit = dict[str, Any]
"""One change, as JSON."""
_Path = list[Any]
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_Sequence = (list, deque, tuple)
_Value = (
    *(str, bytes, bytearray, frozenset, enum.Enum, numbers.Number, uuid.UUID, pathlib.PurePath),
    *(dt.date, dt.time, dt.timedelta, zoneinfo.ZoneInfo, ipaddress.IPv4Address, ipaddress.IPv6Address),
)
_MAX_DEPTH = 50
_MAX_VISITS = 3
"""How often an object with several owners is copied. A graph may have exponentially many paths to it."""
_OTHER = object()
"""Stands for an object that is not plain data."""


@dataclasses.dataclass
class _Copy:
    """The content that an object had when it was copied."""

    cls: type
    content: Any
    source: Any = dataclasses.field(compare=False)
    is_mutable: bool = True


@dataclasses.dataclass
class _Arguments:
    """The codec keeps a tuple a tuple only inside an object. Stored types have this class's name."""

    items: Any


def copy_data(context: object) -> object:
    """Return a deep copy of an object's plain data. Only here do the attributes of an ordinary object count."""
    visits: Counter[int] = Counter()
    if _is_record(context):
        fields = _list_fields(context)
    elif type(context).__dictoffset__ and not _is_a(context, (Mapping, set, *_Sequence)) and not _is_resource(context):
        fields = {name: value for name, value in dict(vars(context)).items() if not name.startswith("_")}
    else:
        return _copy(context, (), visits)
    content = {name: _copy(value, (id(context),), visits) for name, value in fields.items()}
    return _Copy(type(context), content, context)


def _copy(value: Any, parents: tuple[int, ...], visits: Counter[int]) -> object:
    if type(value) in _SCALARS:
        return value
    if id(value) in parents or len(parents) == _MAX_DEPTH or _is_resource(value):
        return _OTHER
    visits[id(value)] += 1
    if visits[id(value)] > _MAX_VISITS:
        return _Copy(type(value), id(value), value, is_mutable=False)
    parents = (*parents, id(value))
    # Each container is first read in one operation, since a tool in another thread may be changing it.
    if _is_a(value, _Sequence):
        return _Copy(type(value), [_copy(item, parents, visits) for item in list(value)], value)
    if _is_a(value, set):
        return _Copy(type(value), frozenset(value), value)
    if _is_a(value, dict) or _is_record(value):
        items = dict(value) if _is_a(value, dict) else _list_fields(value)
        return _Copy(type(value), {key: _copy(item, parents, visits) for key, item in items.items()}, value)
    if _is_a(value, _Value):
        return _Copy(type(value), bytes(value) if _is_a(value, bytearray) else value, value, is_mutable=False)
    return _OTHER


def _copy_value(value: object) -> object:
    return _copy(value, (), Counter())


def _is_a(value: object, classes: Any) -> bool:
    """Unlike ``isinstance``, this does not make a lazy proxy, such as Django's user, load its object."""
    return issubclass(type(value), classes)


def _is_resource(value: object) -> bool:
    """Return whether an object is a client, a model or the like, some of which are dataclasses."""
    return callable(value) or hasattr(type(value), "__enter__") or hasattr(type(value), "__aenter__")


def _is_record(value: object) -> bool:
    cls = type(value)
    return (
        dataclasses.is_dataclass(cls) or is_model_class(cls) or issubclass(cls, msgspec.Struct | types.SimpleNamespace)
    )


def _list_fields(record: Any) -> dict[str, object]:
    """Read only what the object holds, because an attribute of a database row may run a query."""
    names = [*getattr(record, "__dataclass_fields__", ()), *getattr(record, "__struct_fields__", ())]
    slots = [name for name in names if inspect.ismemberdescriptor(inspect.getattr_static(type(record), name, None))]
    fields = {name: getattr(record, name, _OTHER) for name in slots} | dict(getattr(record, "__dict__", ()))
    if is_model_class(type(record)):
        fields |= (record.model_extra or {}) | (record.__pydantic_private__ or {})
    return fields


def _write(value: object) -> tuple[bytes, str | None]:
    form, node = ValueCodec().write_form(value, is_checked=False, records_all=True)
    return encode_form(form), None if node is None else encode_types(node)


def list_edits(before: object, after: object) -> list[Edit]:
    """Return the changes between two copies. Call it right after ``copy_data``, since it reads the new objects."""
    return list(_compare(before, after, [])) if _is_same_container(before, after) else []


def _is_same_container(before: Any, after: Any) -> bool:
    return isinstance(before, _Copy) and isinstance(after, _Copy) and before.source is after.source and after.is_mutable


def _compare(before: Any, after: Any, path: _Path) -> Iterator[Edit]:
    if before is after or before == after or after is _OTHER:
        return
    if not _is_same_container(before, after):
        yield from _make_edit("set", path, [after])
    elif isinstance(after.content, frozenset):
        old, new = before.content, after.content
        yield from _make_edit("update", path, [_copy_value(set(old - new)), _copy_value(set(new - old))])
    elif isinstance(after.content, list):
        yield from _compare_lists(before.content, after.content, path)
    else:
        for key, item in before.content.items():
            if key not in after.content and item is not _OTHER:
                yield from _make_edit("delete", [*path, key], [])
        for key, item in after.content.items():
            yield from _compare(before.content.get(key, _OTHER), item, [*path, key])


def _compare_lists(before: list[object], after: list[object], path: _Path) -> Iterator[Edit]:
    if len(before) == len(after):
        for index, (old, new) in enumerate(zip(before, after, strict=True)):
            yield from _compare(old, new, [*path, index])
        return
    start = _count_equal(before, after)
    kept = _count_equal(before[start:][::-1], after[start:][::-1])
    items = after[start : len(after) - kept]
    if not any(item is _OTHER for item in (*items, *before[start : len(before) - kept])):
        yield from _make_edit("splice", path, [len(before), start, len(before) - kept, *items])


def _count_equal(first: list[object], second: list[object]) -> int:
    differences = (index for index, (one, other) in enumerate(zip(first, second, strict=False)) if one != other)
    return next(differences, min(len(first), len(second)))


def _make_edit(action: str, path: _Path, arguments: list[object]) -> Iterator[Edit]:
    """Yield nothing if a new value is not plain data throughout."""
    values = [each.source if isinstance(each, _Copy) else each for each in arguments]
    with contextlib.suppress(Exception):  # Other objects may raise anything when they are inspected.
        data, stored_types = _write(_Arguments([path, *values]))
        classes = set(_list_classes([_copy_value([path, *values])]))
        names = sorted(f"{cls.__module__}:{cls.__qualname__}" for cls in classes if is_own_class(cls))
        yield {"action": action, "data": data.decode(), "types": stored_types, "classes": names}


def _list_classes(copies: Iterable[Any]) -> Iterator[type]:
    for each in copies:
        if isinstance(each, _Copy):
            yield each.cls
            if isinstance(each.content, dict):
                yield from _list_classes([*map(_copy_value, each.content), *each.content.values()])
            elif isinstance(each.content, list):
                yield from _list_classes(each.content)
            elif _is_a(each.source, set | frozenset):
                yield from _list_classes(map(_copy_value, each.source))


def is_own_class(cls: type) -> bool:
    """Return whether a class is the project's. Stored data must not make an installed app build a library's objects."""
    path = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    is_library = cls.__module__.partition(".")[0] in {*sys.stdlib_module_names, "blixard"} - {"__main__"}
    is_data = (
        dataclasses.is_dataclass(cls) or is_model_class(cls) or issubclass(cls, enum.Enum | tuple | msgspec.Struct)
    )
    return is_data and not is_library and "site-packages" not in path and "dist-packages" not in path


def apply_edit(context: object, edit: Edit) -> None:
    """Repeat a change. Raises ``NotCarried``, or a built-in error if the object has no such place."""
    classes = [cls for cls in map(find_class, edit["classes"]) if cls is not None and is_own_class(cls)]
    try:
        path, *arguments = _read(edit, classes)
    except ClassNotAnnotated:  # Listing the annotations takes longer.
        path, *arguments = _read(edit, [*classes, *_list_annotations(context)])
    action = edit["action"]
    target: Any = context
    for key in path[:-1] if action in {"set", "delete"} else path:
        target = target[key] if isinstance(target, (dict, *_Sequence)) else getattr(target, _check_field(key))
    if action == "update":
        target -= arguments[0]
        target |= arguments[1]
    elif action == "splice":
        _splice(target, *arguments)
    elif isinstance(target, dict | list | deque):
        if action == "set":
            target[path[-1]] = arguments[0]
        elif path[-1] in target:
            del target[path[-1]]
    elif action == "set":
        setattr(target, _check_field(path[-1]), arguments[0])
    elif hasattr(target, _check_field(path[-1])):
        delattr(target, path[-1])


def _read(edit: Edit, annotations: list[object]) -> Any:
    annotation = types.GenericAlias(tuple, (_Arguments, *annotations))
    codec = ValueCodec(lambda: get_converter(annotation, AnnotationScope({})))
    return codec.read_form(msgspec.json.decode(edit["data"]), decode_types(edit["types"])).items


def _check_field(name: str) -> str:
    if name.startswith("__"):
        raise AttributeError(name)
    return name


def _list_annotations(context: object) -> list[object]:
    """Return the types of the fields of all records within an object."""
    annotations: list[object] = []
    for cls in set(_list_classes([copy_data(context)])):
        with contextlib.suppress(*EVALUATION_ERRORS):
            fields: Any = getattr(cls, "model_fields", None) if is_model_class(cls) else None
            annotations += (
                [each.annotation for each in fields.values()] if fields else typing.get_type_hints(cls).values()
            )
    return annotations


def _splice(target: list[object] | deque[object], length: int, start: int, end: int, *added: object) -> None:
    items = list(target)
    if len(items) != length and tuple(items[start : start + len(added)]) == added:
        return  # The list has outlived the earlier attempt, or was saved since.
    if start == length:
        target.extend(added)
        return
    items[start:end] = added
    target.clear()
    target.extend(items)
