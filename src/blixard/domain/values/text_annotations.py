"""Refuses a value that is annotated as ``str`` although only its JSON is a string.

Such an annotation shows that the code expects JSON's conversion. It would compare the value with strings, or look it up
among them, and find no match without an error.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any  # Forms are arbitrary JSON.

from blixard.domain.values.container_converters import (
    CollectionConverter,
    DictConverter,
    TupleConverter,
    TypedDictConverter,
)
from blixard.domain.values.converters import ANYTHING, Converter, NotCarried, PlainConverter
from blixard.domain.values.stored_types import AS_IS, COLLECTIONS, KEY, MAPPINGS, Node, unpack_nodes

_CONVERTED = frozenset(("Decimal", "UUID", "date", "time", "datetime", "timedelta"))
"""The leaves that ``encoding="json"`` turns into strings. It rejects the others, so no code expects them as strings."""
_HINT = (
    "convert it to a string where it is passed or returned, or annotate its own type; "
    "to have all values converted, declare encoding='json'"
)


class NotText(NotCarried):
    """A value is annotated as ``str``, but would arrive with another type."""


def check_text(annotation: Converter, form: Any, node: Node) -> None:
    """Raise ``NotText`` if the annotation expects a string for a part that has another type.

    ``node`` must be valid for ``form``. The fields of objects are not checked, since they never arrive converted.
    """
    if (error := _find_error(annotation, form, node)) is not None:
        raise error


def _find_error(annotation: Converter, form: Any, node: Node) -> NotCarried | None:
    if node is None:
        return None
    name, *details = [node] if type(node) is str else node
    if name == AS_IS:
        return _find_error(annotation, form, *details)
    if name == KEY:
        is_text = isinstance(annotation, PlainConverter) and annotation.forms - {type(None)} == {str} and form != "null"
        return NotText(f"the key {form} is not a string, but is annotated as str", _HINT) if is_text else None
    error = None
    for member in getattr(annotation, "members", [annotation]):
        if member.forms and type(form) not in member.forms:
            continue
        if name in _CONVERTED and isinstance(member, PlainConverter) and member.forms:
            error = NotText(f"{form!r} is of type {name}, but is annotated as {annotation.name}", _HINT)
        elif (error := next(_list_item_errors(member, form, name, details), None)) is None:
            return None  # A union fits if any of its members may.
    return error


def _list_item_errors(annotation: Converter, form: Any, name: str, details: list[Node]) -> Iterator[NotCarried]:
    parts: list[tuple[str, Converter, Any, Node]] = []
    if name in COLLECTIONS and isinstance(annotation, CollectionConverter):
        parts = [(f"[{index}]", annotation.item, form[index], node) for index, node in _list_nodes(details[0])]
    elif name in COLLECTIONS and isinstance(annotation, TupleConverter) and len(form) == len(annotation.items):
        parts = [(f"[{at}]", annotation.items[at], form[at], node) for at, node in _list_nodes(details[0])]
    elif name in MAPPINGS and isinstance(annotation, DictConverter):
        keys = list(form)
        parts = [("", annotation.key, keys[index], node) for index, node in _list_nodes(details[0])]
        parts += [(f"[{keys[at]!r}]", annotation.value, form[keys[at]], node) for at, node in _list_nodes(details[1])]
    elif name in MAPPINGS and isinstance(annotation, TypedDictConverter):
        keys, fields = list(form), {field.key: field.converter for field in annotation.fields}
        found = [(keys[index], node) for index, node in _list_nodes(details[1])]
        parts = [(f"[{key!r}]", fields.get(key, ANYTHING), form[key], node) for key, node in found]
    for place, converter, item, node in parts:
        if (error := _find_error(converter, item, node)) is not None:
            yield error.within(place)


def _list_nodes(packed: Node) -> list[tuple[int, Node]]:
    """Return the items that have a node, with their indexes. Of those that share a node, only one is checked."""
    if packed is None:
        return []
    table, selection = unpack_nodes(packed)
    indexes = {choice: index for index, choice in enumerate([0] if selection is None else selection)}
    return [(index, table[choice]) for choice, index in indexes.items() if table[choice] is not None]
