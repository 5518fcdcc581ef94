"""Splits a value into plain JSON and the types that restore it. See ``stored_types`` for their format.

The JSON is that of ``encoding="json"`` wherever that accepts the value, because identities and other clients use it.
"""

from __future__ import annotations

import collections
import datetime as dt
import enum
import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any  # Jobs pass arbitrary values.

import msgspec

from blixard.domain.values.annotated_classes import ClassNotAnnotated, find_classes
from blixard.domain.values.annotations import find_record_converter
from blixard.domain.values.container_converters import RecordConverter
from blixard.domain.values.converters import Converter, NotCarried, encode_plain
from blixard.domain.values.encodings import suggest_replacement
from blixard.domain.values.json_text import to_builtin_scalar
from blixard.domain.values.model_zones import list_zones, restore_zones
from blixard.domain.values.pydantic_models import ModelConverter, split_unset
from blixard.domain.values.stored_types import CLASS, COLLECTIONS, KEY, LEAVES, MAPPINGS, MODEL, Node, pack_nodes

Written = tuple[Any, Node]
"""A value in JSON's types, and its node."""
Write = Callable[[Any], Written]
_SCALARS = frozenset((type(None), bool, int, str))
_TEXT = frozenset((str,))
_LEAF_NAMES = {cls: name for name, leaf in LEAVES.items() for cls in leaf.classes}


class TypeWriter:
    """Writes one value. ``get_annotation`` is called only if it has a class that is not standard.

    With ``is_checked``, such a class is refused unless the annotation names it. Otherwise, the reader decides.
    A class whose instances equal their JSON is recorded only if the annotation names it, or with ``records_all``.
    """

    def __init__(self, get_annotation: Callable[[], Converter], *, is_checked: bool, records_all: bool) -> None:
        self._records_all = records_all
        self._get_annotation = functools.cache(get_annotation)
        self._is_checked = is_checked
        self._writers: dict[type, Write] = {}
        self._is_exact = False
        """Whether the place is inside a set, key or object, where a list would not do for a tuple."""

    def write(self, value: Any) -> Written:
        """Return the value's JSON form and node, or raise ``NotCarried`` or ``RecursionError``."""
        return (value, None) if type(value) in _SCALARS else self._get_writer(type(value))(value)

    def _get_writer(self, cls: type) -> Write:
        if cls not in self._writers:
            self._writers[cls] = self._make_writer(cls)
        return self._writers[cls]

    def _make_writer(self, cls: Any) -> Write:
        """Return the function for a class's instances, so that a large list examines the class only once."""
        if issubclass(cls, enum.Enum):
            return self._write_enum
        if cls is msgspec.Raw:
            return lambda value: (msgspec.json.decode(value), None)
        record = find_record_converter(cls)
        if isinstance(record, ModelConverter):
            self._check_class(cls)
            return functools.partial(_write_model, record)
        if isinstance(record, RecordConverter):
            return self._write_named_tuple if issubclass(cls, tuple) else self._make_record_writer(record)
        if issubclass(cls, Mapping):
            return self._write_dictionary if cls is dict else self._write_mapping
        for base in cls.__mro__:
            if name := _LEAF_NAMES.get(f"{base.__module__.partition('.')[0]}.{base.__qualname__}"):
                return _make_leaf_writer(name) if base is cls else functools.partial(self._write_leaf_subclass, name)
            if base in COLLECTIONS.values() or base is collections.UserList:
                return functools.partial(self._write_collection, base.__name__.replace("UserList", "list"))
        return _write_scalar

    def _write_items(self, items: Iterable[Any], locate: Callable[[Any, int], str], container: Any) -> Written:
        """Write the items of a container. ``locate`` returns the path of the container's item at an index."""
        forms = list(items)
        nodes: list[Node] | None = None
        for index, item in enumerate(forms):
            kind = type(item)
            if kind not in _SCALARS and not (kind is float and math.isfinite(item)):
                try:
                    forms[index], node = (self._writers.get(kind) or self._get_writer(kind))(item)
                except NotCarried as error:
                    raise error.within(locate(container, index)) from None
                if node is not None:
                    nodes = nodes or [None] * len(forms)
                    nodes[index] = node
        return forms, nodes and pack_nodes(nodes)

    def _write_exactly(self, items: Iterable[Any], locate: Callable[[Any, int], str], container: Any) -> Written:
        was_exact, self._is_exact = self._is_exact, True
        written = self._write_items(items, locate, container)
        self._is_exact = was_exact
        return written

    def _is_annotated(self, cls: type) -> bool:
        found = find_classes(self._get_annotation()).get(cls.__qualname__)
        return found is not None and found.cls is cls

    def _check_class(self, cls: type) -> None:
        if self._is_checked and not self._is_annotated(cls):
            raise ClassNotAnnotated(cls.__qualname__, self._get_annotation())

    def _records_optional(self, cls: type) -> bool:
        """Return whether to record a class whose instances equal their plain form."""
        return self._is_exact or self._records_all or self._is_annotated(cls)

    def _write_collection(self, name: str, value: Any) -> Written:
        write = self._write_exactly if name in {"set", "frozenset"} else self._write_items
        forms, items = write(value, _locate_item, value)
        if name == "list" or (name == "tuple" and not self._is_exact):
            return forms, items and ("list", items)
        return forms, (name, items)

    def _write_mapping(self, value: Any) -> Written:
        cls = type(value)
        # A subclass may show other values than those that it holds and compares.
        holds_own = isinstance(value, dict) and not isinstance(value, collections.OrderedDict)
        form, node = self._write_dictionary(dict(dict.items(value) if holds_own else value))
        if cls in MAPPINGS.values() and self._records_optional(cls):
            return form, (cls.__name__, *(node or (None, None, None))[1:])
        return form, node

    def _write_dictionary(self, value: dict[Any, Any]) -> Written:
        forms, values = self._write_items(value.values(), _locate_value, value)
        texts, keys = (value, None) if _TEXT.issuperset(map(type, value)) else self._write_keys(value)
        form = dict(zip(texts, forms))  # noqa: B905 -- one per key, and the option is slow
        if len(form) < len(forms):
            [(text, _)] = collections.Counter(texts).most_common(1)
            raise NotCarried(f"two dictionary keys both become {text!r} in JSON", "use keys of one type")
        return form, None if keys is None and values is None else ("dict", keys, values)

    def _write_keys(self, mapping: Mapping[Any, Any]) -> tuple[list[str], Node]:
        texts, nodes = [], []
        was_exact = self._is_exact
        for key in mapping:
            self._is_exact = was_exact or isinstance(key, tuple)
            try:
                form, node = self.write(key)
            except NotCarried as error:
                raise error.of_key(key) from None
            texts.append(form if type(form) is str else encode_plain(form).decode())
            nodes.append(node if type(form) is str else (KEY, node))
        self._is_exact = was_exact
        return texts, pack_nodes(nodes) if any(nodes) else None

    def _write_leaf_subclass(self, name: str, value: Any) -> Written:
        text, node = _make_leaf_writer(name)(value)
        if node != name or LEAVES[name].read(text) == value:
            return text, node
        if self._is_checked:  # The nanoseconds of pandas, for example, do not fit in the base class.
            raise _unsupported_error(value)
        return text, (CLASS, type(value).__qualname__, False, None)

    def _write_enum(self, value: enum.Enum) -> Written:
        cls, is_optional = type(value), isinstance(value, str | int | float)
        if not is_optional:
            self._check_class(cls)
        elif not self._records_optional(cls):
            return self.write(value.value)
        [form], nodes = self._write_exactly([value.value], _locate_field, ["value"])
        return form, (CLASS, cls.__qualname__, is_optional, nodes and nodes[0])

    def _write_named_tuple(self, value: Any) -> Written:
        if not self._records_optional(type(value)):
            return self._write_collection("tuple", value)
        form, items = self._write_exactly(value, _locate_field, value._fields)
        return form, (CLASS, type(value).__qualname__, True, items and ("list", items))

    def _make_record_writer(self, converter: RecordConverter) -> Write:
        self._check_class(converter.cls)
        name, split = converter.cls.__qualname__, _make_splitter(converter)

        def write(value: Any) -> Written:
            keys, fields = split(value)
            forms, items = self._write_exactly(fields, _locate_item if keys is None else _locate_field, keys)
            if keys is None:
                return forms, (CLASS, name, False, items and ("list", items))
            return dict(zip(keys, forms)), (CLASS, name, False, items and ("dict", None, items))  # noqa: B905 -- as above

        return write


def _locate_item(_container: object, index: int) -> str:
    return f"[{index}]"


def _locate_value(mapping: Mapping[Any, Any], index: int) -> str:
    return f"[{list(mapping)[index]!r}]"


def _locate_field(names: Sequence[str], index: int) -> str:
    return f".{names[index]}"


def _write_scalar(value: Any) -> Written:
    """Write a float, a NumPy scalar or an instance of a subclass of ``str`` or ``int``."""
    try:
        scalar = to_builtin_scalar(value)
    except TypeError:
        raise _unsupported_error(value) from None
    return (repr(scalar), "float") if type(scalar) is float and not math.isfinite(scalar) else (scalar, None)


def _write_model(converter: ModelConverter, value: Any) -> Written:
    zones = list_zones(value)
    form, unset = split_unset(converter.to_form(value, lambda copy: restore_zones(copy, zones)))
    return form, (MODEL, converter.name, tuple((path, tuple(names)) for path, names in unset.items()), zones)


def _make_leaf_writer(name: str) -> Write:
    write = LEAVES[name].write
    if name in {"datetime", "time"}:
        return lambda value: (write(value), _describe_moment(name, value))
    return lambda value: (write(value), name)


def _describe_moment(name: str, value: dt.datetime | dt.time) -> Node:
    """Return a time's node. An offset alone would lose the rules of daylight saving time."""
    zone = getattr(value.tzinfo, "key", None)
    return (name, zone, value.fold) if zone or value.fold else name


def _make_splitter(converter: RecordConverter) -> Callable[[Any], tuple[Sequence[str] | None, Iterable[Any]]]:
    """Return a function that lists an object's keys and fields as msgspec does. One that is a list has no keys."""
    keys, names = [field.key for field in converter.fields], [field.name for field in converter.fields]

    def split(value: Any) -> tuple[Sequence[str], list[Any]]:
        fields = [getattr(value, name, msgspec.UNSET) for name in names]
        if msgspec.UnsetType not in map(type, fields):
            return keys, fields
        present = {key: field for key, field in zip(keys, fields, strict=True) if field is not msgspec.UNSET}
        return list(present), list(present.values())

    def split_struct(value: msgspec.Struct) -> tuple[Sequence[str] | None, Iterable[Any]]:
        fields = dict(zip(keys, msgspec.structs.astuple(value), strict=True))
        layout = msgspec.to_builtins(value, enc_hook=id)  # A struct may have a tag, or omit its defaults.
        if isinstance(layout, dict):
            return list(layout), [fields.get(key, item) for key, item in layout.items()]
        tag = value.__struct_config__.tag
        return None, [*([] if tag is None else [tag]), *fields.values()][: len(layout)]

    return split_struct if issubclass(converter.cls, msgspec.Struct) else split


def _unsupported_error(value: object) -> NotCarried:
    return NotCarried(
        f"the value is of type {type(value).__qualname__}, which is not serializable",
        f"use {suggest_replacement(value)}, or choose encoding='pickle'",
    )
