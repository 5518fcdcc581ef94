"""Splits a value into plain JSON and the types that restore it. See ``stored_types`` for their format.

The JSON is that of ``encoding="json"`` wherever that accepts the value, because identities and other clients use it.
"""

from __future__ import annotations

import collections
import datetime as dt
import enum
import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any  # Jobs pass arbitrary values.

import msgspec

from blixard.domain.values.annotated_classes import ClassNotAnnotated, find_classes
from blixard.domain.values.annotations import find_record_converter
from blixard.domain.values.container_converters import RecordConverter
from blixard.domain.values.converters import Converter, NotCarried, encode_plain
from blixard.domain.values.encodings import suggest_replacement
from blixard.domain.values.json_text import to_builtin_scalar
from blixard.domain.values.pydantic_models import ModelConverter, split_unset
from blixard.domain.values.stored_types import CLASS, COLLECTIONS, KEY, LEAVES, MAPPINGS, MODEL, Node, pack_nodes

Written = tuple[Any, Node]
"""A value in JSON's types, and its node."""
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
        self._is_exact = False
        """Whether the place is inside a set, key or object, where a list would not do for a tuple."""

    def write(self, value: Any) -> Written:
        """Return the value's JSON form and node, or raise ``NotCarried`` or ``RecursionError``."""
        return (value, None) if type(value) in _SCALARS else _select_writer(type(value))(self, value)

    def _write_items(self, items: Iterable[Any], describe: Callable[[int], str], *, is_exact: bool) -> Written:
        """Write the items of a container. ``describe`` returns the path of the item at an index."""
        forms = list(items)
        if _SCALARS.issuperset(map(type, forms)):
            return forms, None
        nodes: list[Node] = [None] * len(forms)
        was_exact, self._is_exact = self._is_exact, self._is_exact or is_exact
        for index, item in enumerate(forms):
            kind = type(item)
            if kind not in _SCALARS and not (kind is float and math.isfinite(item)):
                try:
                    forms[index], nodes[index] = _select_writer(kind)(self, item)
                except NotCarried as error:
                    raise error.within(describe(index)) from None
        self._is_exact = was_exact
        return forms, pack_nodes(nodes) if any(nodes) else None

    def _is_annotated(self, cls: type) -> bool:
        found = find_classes(self._get_annotation()).get(cls.__qualname__)
        return found is not None and found.cls is cls

    def _needs_class(self, cls: type, *, is_optional: bool) -> bool:
        """Return whether to record a class. An optional one has instances that equal their plain form."""
        if is_optional:
            return self._is_exact or self._records_all or self._is_annotated(cls)
        if self._is_checked and not self._is_annotated(cls):
            raise ClassNotAnnotated(cls.__qualname__, self._get_annotation())
        return True

    def write_collection(self, value: Any, name: str) -> Written:
        forms, items = self._write_items(value, "[{}]".format, is_exact=name in {"set", "frozenset"})
        if name == "tuple" and not self._is_exact:
            name = "list"
        return forms, None if name == "list" and items is None else (name, items)

    def write_mapping(self, value: Any) -> Written:
        cls = type(value)
        name = "dict"
        if cls is not dict:
            if cls in MAPPINGS.values() and self._needs_class(cls, is_optional=True):
                name = cls.__name__
            # A subclass may show other values than those that it holds and compares.
            holds_own = isinstance(value, dict) and not isinstance(value, collections.OrderedDict)
            value = dict(dict.items(value) if holds_own else value)
        forms, values = self._write_items(value.values(), lambda index: f"[{list(value)[index]!r}]", is_exact=False)
        texts, keys = (value, None) if _TEXT.issuperset(map(type, value)) else self._write_keys(value)
        form = dict(zip(texts, forms, strict=True))
        if len(form) < len(forms):
            [(text, _)] = collections.Counter(texts).most_common(1)
            raise NotCarried(f"two dictionary keys both become {text!r} in JSON", "use keys of one type")
        return form, None if name == "dict" and keys is None and values is None else (name, keys, values)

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

    def write_leaf(self, value: Any, name: str, *, is_subclass: bool) -> Written:
        text, node = LEAVES[name].write(value), _describe_moment(name, value) if name in {"datetime", "time"} else name
        # The nanoseconds of pandas, for example, do not fit in the base class.
        if is_subclass and node == name and LEAVES[name].read(text) != value:
            if self._is_checked:
                raise _unsupported_error(value)
            return text, (CLASS, type(value).__qualname__, False, None)
        return text, node

    def write_scalar(self, value: Any) -> Written:
        """Write a float, a NumPy scalar or an instance of a subclass of ``str`` or ``int``."""
        try:
            scalar = to_builtin_scalar(value)
        except TypeError:
            raise _unsupported_error(value) from None
        return (repr(scalar), "float") if type(scalar) is float and not math.isfinite(scalar) else (scalar, None)

    def write_enum(self, value: enum.Enum) -> Written:
        cls, is_optional = type(value), isinstance(value, str | int | float)
        if not self._needs_class(cls, is_optional=is_optional):
            return self.write(value.value)
        was_exact, self._is_exact = self._is_exact, True
        form, node = self.write(value.value)
        self._is_exact = was_exact
        return form, (CLASS, cls.__qualname__, is_optional, node)

    def write_record(self, value: Any, converter: RecordConverter) -> Written:
        cls, is_optional = type(value), isinstance(value, tuple)
        if not self._needs_class(cls, is_optional=is_optional):
            return self.write_collection(value, "tuple")
        fields = _split_record(value, converter)
        if isinstance(fields, list):
            form, items = self._write_items(fields, "[{}]".format, is_exact=True)
            return form, (CLASS, cls.__qualname__, is_optional, items and ("list", items))
        forms, items = self._write_items(fields.values(), lambda index: f".{list(fields)[index]}", is_exact=True)
        return dict(zip(fields, forms, strict=True)), (CLASS, cls.__qualname__, False, items and ("dict", None, items))

    def write_model(self, value: Any, converter: ModelConverter) -> Written:
        self._needs_class(type(value), is_optional=False)
        form, unset = split_unset(converter.to_form(value))
        return form, (MODEL, converter.name, tuple((path, tuple(names)) for path, names in unset.items()))


@functools.lru_cache(maxsize=4096)
def _select_writer(cls: type) -> Callable[[TypeWriter, Any], Written]:
    if issubclass(cls, enum.Enum):
        return TypeWriter.write_enum
    if cls is msgspec.Raw:
        return lambda _, value: (msgspec.json.decode(value), None)
    record = find_record_converter(cls)
    if isinstance(record, ModelConverter):
        return functools.partial(TypeWriter.write_model, converter=record)
    if isinstance(record, RecordConverter):
        return functools.partial(TypeWriter.write_record, converter=record)
    if issubclass(cls, Mapping):
        return TypeWriter.write_mapping
    for base in cls.__mro__:
        if leaf := _LEAF_NAMES.get(f"{base.__module__.partition('.')[0]}.{base.__qualname__}"):
            return functools.partial(TypeWriter.write_leaf, name=leaf, is_subclass=base is not cls)
        if base in COLLECTIONS.values() or base is collections.UserList:
            name = "list" if base is collections.UserList else base.__name__
            return functools.partial(TypeWriter.write_collection, name=name)
    return TypeWriter.write_scalar


def _describe_moment(name: str, value: dt.datetime | dt.time) -> Node:
    """Return a time's node. An offset alone would lose the rules of daylight saving time."""
    zone = getattr(value.tzinfo, "key", None)
    return (name, zone, value.fold) if zone or value.fold else name


def _split_record(value: Any, converter: RecordConverter) -> dict[str, Any] | list[Any]:
    """Return an object's fields as msgspec lays them out."""
    if isinstance(value, tuple):
        return list(value)
    fields = {field.key: getattr(value, field.name) for field in converter.fields if hasattr(value, field.name)}
    if not isinstance(value, msgspec.Struct):
        return {key: item for key, item in fields.items() if item is not msgspec.UNSET}
    layout = msgspec.to_builtins(value, enc_hook=id)  # A struct may have a tag, or omit its defaults.
    if isinstance(layout, dict):
        return {key: fields.get(key, item) for key, item in layout.items()}
    tag = value.__struct_config__.tag
    return [*([] if tag is None else [tag]), *fields.values()][: len(layout)]


def _unsupported_error(value: object) -> NotCarried:
    return NotCarried(
        f"the value is of type {type(value).__qualname__}, which is not serializable",
        f"use {suggest_replacement(value)}, or choose encoding='pickle'",
    )
