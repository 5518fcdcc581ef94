"""Restores a value from plain JSON and its stored types. See ``stored_types`` for their format."""

from __future__ import annotations

import datetime as dt
import functools
from collections.abc import Callable, Iterable
from typing import Any  # Jobs pass arbitrary values.

import msgspec

from blixard.domain.values.annotated_classes import ClassNotAnnotated, ObjectConverter, find_classes
from blixard.domain.values.container_converters import RecordConverter
from blixard.domain.values.converters import Converter, EnumConverter, NotCarried
from blixard.domain.values.pydantic_models import ModelConverter, join_unset
from blixard.domain.values.stored_types import CLASS, COLLECTIONS, KEY, LEAVES, MAPPINGS, MODEL, Node, unpack_nodes

_MISMATCHES = (ValueError, TypeError, LookupError, ArithmeticError, OSError, RecursionError, msgspec.MsgspecError)
"""What malformed types, or types that belong to other JSON, make the reader raise."""


class TypeReader:
    """Reads one value. With ``flattens``, a class that the annotation does not name arrives in its plain form."""

    def __init__(self, get_annotation: Callable[[], Converter], *, flattens: bool = False) -> None:
        self._get_annotation = functools.cache(get_annotation)
        self._flattens = flattens
        self.has_built_object = False

    def read(self, form: Any, node: Node) -> Any:
        """Return the value, or raise ``NotCarried``. ``form`` is not changed."""
        try:
            return self._read(form, node)
        except NotCarried:
            raise
        except _MISMATCHES as error:
            raise NotCarried(f"the value does not match its stored types: {error!s:.200}") from None

    def _read(self, form: Any, node: Node) -> Any:
        if type(node) is str:
            return LEAVES[node].read(_require(str, form))
        if node is None:
            return form
        name = node[0]
        if name in MAPPINGS:
            return MAPPINGS[name](self._read_pairs(_require(dict, form), node[1], node[2]))
        if name in COLLECTIONS:
            return COLLECTIONS[name](self._read_items(_require(list, form), node[1]))
        if name == CLASS:
            return self._read_instance(form, *node[1:])
        if name == KEY:
            return self._read(msgspec.json.decode(form), node[1])
        if name == MODEL:
            return self._read_model(form, *node[1:])
        return _read_moment(_require(str, form), *node)

    def _read_items(self, forms: Any, packed: Node) -> Iterable[Any]:
        if packed is None:
            return forms  # type: ignore[no-any-return]  # a list, or a view of a dictionary
        read = self._read
        pairs = zip(forms, unpack_nodes(packed, len(forms)), strict=True)
        return [form if node is None else read(form, node) for form, node in pairs]

    def _read_pairs(self, form: dict[str, Any], keys: Node, values: Node) -> dict[Any, Any]:
        return dict(zip(self._read_items(form, keys), self._read_items(form.values(), values), strict=True))

    def _find_class(self, name: str, *, is_optional: bool) -> Converter | None:
        converter = find_classes(self._get_annotation()).get(name)
        if converter is None and not (is_optional or self._flattens):
            raise ClassNotAnnotated(f"{name!s:.200}", self._get_annotation())
        self.has_built_object |= isinstance(converter, ObjectConverter)
        return converter

    def _read_instance(self, form: Any, name: str, is_optional: bool, node: Node) -> Any:
        converter, content = self._find_class(name, is_optional=is_optional), self._read(form, node)
        if converter is None:
            return tuple(content) if is_optional and type(content) is list else content
        if isinstance(converter, EnumConverter):
            return converter.from_form(content)
        if isinstance(converter, RecordConverter):
            return _build_record(converter, content)
        return converter.from_form(form)

    def _read_model(self, form: Any, name: str, unset: Node) -> Any:
        converter = self._find_class(name, is_optional=False)
        if converter is None:
            return form
        return converter.from_form(join_unset(form, dict(unset)) if isinstance(converter, ModelConverter) else form)


def _require(kind: type, form: Any) -> Any:
    if type(form) is not kind:
        raise TypeError(f"expected {kind.__name__}, got {type(form).__name__}")
    return form


def _read_moment(text: str, name: str, zone: str | None, fold: int) -> dt.datetime | dt.time:
    value = {"datetime": dt.datetime, "time": dt.time}[name].fromisoformat(text)  # type: ignore[attr-defined]  # both have it
    if zone is not None:
        value = value.replace(tzinfo=LEAVES["ZoneInfo"].read(zone))
    return value.replace(fold=fold)  # type: ignore[no-any-return]  # as above


def _build_record(converter: RecordConverter, content: Any) -> Any:
    """Construct an object, and then undo whatever its constructor has done to the fields a second time."""
    config = getattr(converter.cls, "__struct_config__", None)
    tag_field = None if config is None else config.tag_field
    if type(content) is list:
        items = content if tag_field is None else content[1:]
        if len(items) > len(converter.fields):
            raise NotCarried(f"{converter.name} has fewer than {len(items)} fields")
        content = {field.key: item for field, item in zip(converter.fields, items, strict=False)}
    elif tag_field is not None:
        content = {key: item for key, item in _require(dict, content).items() if key != tag_field}
    converter.check_keys(content)
    given = [(field, content[field.key]) for field in converter.fields if field.key in content]
    instance = converter.construct({field.argument: item for field, item in given if field.argument is not None})
    if not isinstance(instance, tuple):
        set_field = object.__setattr__ if config is None else msgspec.structs.force_setattr
        for field, item in given:
            set_field(instance, field.name, item)
    return instance
