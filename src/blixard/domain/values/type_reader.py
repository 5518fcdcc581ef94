"""Restores a value from plain JSON and its stored types. See ``stored_types`` for their format."""

from __future__ import annotations

import datetime as dt
import functools
from collections.abc import Callable
from typing import Any  # Jobs pass arbitrary values.

import msgspec

from blixard.domain.values.annotated_classes import ClassNotAnnotated, ObjectConverter, find_classes
from blixard.domain.values.container_converters import RecordConverter
from blixard.domain.values.converters import Converter, NotCarried
from blixard.domain.values.model_zones import restore_zones
from blixard.domain.values.pydantic_models import ModelConverter, join_unset
from blixard.domain.values.stored_types import (
    CLASS,
    COLLECTIONS,
    KEY,
    LEAVES,
    MAPPINGS,
    MODEL,
    REFUSED,
    Node,
    unpack_nodes,
)

Read = Callable[[Any], Any]
"""Restores a value from its decoded JSON, which it does not change."""
_MISMATCHES = (ValueError, TypeError, LookupError, ArithmeticError, OSError, RecursionError, msgspec.MsgspecError)
"""What malformed types, or types that belong to other JSON, make the reader raise."""


class TypeReader:
    """Reads one value. With ``flattens``, a class that the annotation does not name arrives in its plain form.

    Each node becomes a function once, because the items of a large list share their nodes.
    """

    def __init__(self, get_annotation: Callable[[], Converter], *, flattens: bool = False) -> None:
        self._get_annotation = functools.cache(get_annotation)
        self._flattens = flattens
        self.has_built_object = False

    def read(self, form: Any, node: Node) -> Any:
        """Return the value, or raise ``NotCarried``."""
        try:
            return self._compile(node)(form)
        except NotCarried:
            raise
        except _MISMATCHES as error:
            raise NotCarried(f"the value does not match its stored types: {error!s:.200}") from None

    def _compile(self, node: Node) -> Read:
        if node is None:
            return _keep
        if type(node) is str:
            read_leaf = LEAVES[node].read
            return lambda form: read_leaf(form if type(form) is str else _require(str, form))
        name, *details = node
        if name in MAPPINGS:
            return self._compile_mapping(MAPPINGS[name], *details)
        if name in COLLECTIONS:
            cls, read_items = COLLECTIONS[name], self._compile_items(*details)
            return lambda form: cls(read_items(list(_require(list, form))))
        if name == CLASS:
            return self._compile_instance(*details)
        if name == MODEL:
            return self._compile_model(*details)
        if name == REFUSED:
            if not self._flattens:
                raise NotCarried(f"{details[0]!s:.500}")
            return _keep
        if name == KEY:
            read_key = self._compile(*details)
            return lambda form: read_key(msgspec.json.decode(form))
        return lambda form: _read_moment(_require(str, form), *node)

    def _compile_items(self, packed: Node) -> Callable[[list[Any]], list[Any]]:
        """Return a function that restores the items of a list in place."""
        if packed is None:
            return _keep
        table, selection = unpack_nodes(packed)
        reads = [None if node is None else self._compile(node) for node in table]
        if selection is None:
            read_each = reads[0] or _keep
            return lambda items: list(map(read_each, items))
        length = len(selection)
        changes = [(index, read) for index, choice in enumerate(selection) if (read := reads[choice])]

        def read_items(items: list[Any]) -> list[Any]:
            if len(items) != length:
                raise ValueError(f"expected {length} items, got {len(items)}")
            for index, read in changes:
                items[index] = read(items[index])
            return items

        return read_items

    def _compile_mapping(self, cls: type, keys: Node, values: Node) -> Read:
        read_keys, read_values = self._compile_items(keys), self._compile_items(values)

        def read(form: Any) -> Any:
            items = read_values(list(_require(dict, form).values()))
            pairs = dict(zip(form if keys is None else read_keys(list(form)), items))  # noqa: B905 -- one per key
            return pairs if cls is dict else cls(pairs)

        return read

    def _find_class(self, name: str, *, is_optional: bool) -> Converter | None:
        converter = find_classes(self._get_annotation()).get(name)
        if converter is None and not (is_optional or self._flattens):
            raise ClassNotAnnotated(f"{name!s:.200}", self._get_annotation())
        self.has_built_object |= isinstance(converter, ObjectConverter)
        return converter

    def _compile_instance(self, name: str, is_optional: bool, node: Node) -> Read:
        converter, read_content = self._find_class(name, is_optional=is_optional), self._compile(node)
        if converter is None:
            return lambda form: tuple(read_content(form)) if is_optional and type(form) is list else read_content(form)
        if isinstance(converter, ModelConverter):  # The class has become a model since.
            return converter.from_form
        build = _make_builder(converter) if isinstance(converter, RecordConverter) else converter.from_form
        return lambda form: build(read_content(form))

    def _compile_model(self, name: str, unset: Node, zones: Node) -> Read:
        converter = self._find_class(name, is_optional=False)
        if converter is None:
            return _keep
        paths = dict(unset) if isinstance(converter, ModelConverter) else {}
        return lambda form: restore_zones(converter.from_form(join_unset(form, paths)), zones)


def _keep(form: Any) -> Any:
    return form


def _require(kind: type, form: Any) -> Any:
    if type(form) is not kind:
        raise TypeError(f"expected {kind.__name__}, got {type(form).__name__}")
    return form


def _read_moment(text: str, name: str, zone: str | None, fold: int) -> Any:
    value: Any = {"datetime": dt.datetime.fromisoformat, "time": dt.time.fromisoformat}[name](text)
    return value.replace(fold=fold, tzinfo=value.tzinfo if zone is None else LEAVES["ZoneInfo"].read(zone))


def _make_builder(converter: RecordConverter) -> Read:
    """Return a function that constructs an object, and then undoes what the constructor has done to its fields."""
    config = getattr(converter.cls, "__struct_config__", None)
    tag_field = None if config is None else config.tag_field
    set_field = object.__setattr__ if config is None else msgspec.structs.force_setattr
    names = {field.key: field.name for field in converter.fields}
    parameters = {field.key: field.argument for field in converter.fields if field.argument is not None}
    is_direct = all(field.key == field.argument for field in converter.fields)

    def build(content: Any) -> Any:
        if type(content) is list:
            items = content if tag_field is None else content[1:]
            content = dict(zip(list(names)[: len(items)], items, strict=True))
        elif tag_field is not None:
            content = {key: item for key, item in _require(dict, content).items() if key != tag_field}
        converter.check_keys(content)
        arguments = content if is_direct else {parameters[key]: content[key] for key in content if key in parameters}
        instance = converter.construct(arguments)
        for key, item in () if isinstance(instance, tuple) else content.items():
            if getattr(instance, names[key], content) is not item:
                set_field(instance, names[key], item)
        return instance

    return build
