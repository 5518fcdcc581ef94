"""The format of the types that are stored beside a value's plain JSON.

The types are a tree of nodes with the shape of the value. A part that plain JSON preserves has the node ``null``.

==========================================  ==========================================================================
Node                                        The JSON at that place is
==========================================  ==========================================================================
A name in ``LEAVES``                        the text of such a value
``["datetime" or "time", zone, fold]``      a time with a ``ZoneInfo`` key, or in the second of two equal hours
``[name in COLLECTIONS, items]``            a list
``[name in MAPPINGS, keys, values]``        an object
``["key", node]``                           a key that holds JSON, such as ``"7"``
``["class", name, is_optional, node]``      an enum's value, or an object's fields
``["model", name, unset, zones]``           a pydantic model, without its unset fields' list and its time zones
``["as-is", node]``                         a value that its annotation must not convert
``["refused", reason]``                     the plain form of a step's result that cannot be restored
``"annotated"``                             in the format of ``converters``, which needs the annotation
==========================================  ==========================================================================

Types are untrusted. A class is never imported: its name only selects one of the classes in the reader's annotation.
"""

from __future__ import annotations

import base64
import collections
import datetime as dt
import importlib
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any  # Nodes are arbitrary JSON.

import msgspec

from blixard.domain.rules.limits import MAX_TYPES_BYTES, MIB
from blixard.domain.values.converters import NotCarried

Node = Any
"""Written nodes are tuples, so that equal ones can be shared. Decoded nodes are lists."""
KEY, CLASS, MODEL, AS_IS, REFUSED, ANNOTATED = "key", "class", "model", "as-is", "refused", "annotated"
COLLECTIONS: Mapping[str, type] = {cls.__name__: cls for cls in (list, tuple, set, frozenset, collections.deque)}
MAPPINGS: Mapping[str, type] = {cls.__name__: cls for cls in (dict, collections.Counter, collections.OrderedDict)}
_MAX_LISTED_NODES = 16
"""The items of a longer container share a table of their distinct nodes."""
_MAX_READABLE_BYTES = 512
"""Longer types are compressed."""
_MAX_EXPANDED_BYTES = 32 * MIB
_COMPRESSED = "~"


class Leaf(msgspec.Struct, frozen=True):
    """A standard class that is stored as text. ``classes`` names it without importing its module."""

    classes: tuple[str, ...]
    write: Callable[[Any], str]
    read: Callable[[str], object]


def _text_leaf(module: str, name: str, *classes: str) -> Leaf:
    def read(text: str) -> object:
        return getattr(importlib.import_module(module), name)(text)

    return Leaf(tuple(f"{module}.{each}" for each in classes or [name]), str, read)


def _read_fraction(text: str) -> object:
    from fractions import Fraction  # Imported lazily: rarely needed.

    return Fraction(*map(int, text.split("/")))  # Its own parser would compute a huge exponent.


def _write_moment(value: dt.datetime | dt.time) -> str:
    offset = value.utcoffset()
    has_seconds = offset is not None and bool(offset.seconds % 60 or offset.microseconds)  # msgspec would round them.
    return value.isoformat() if has_seconds or type(value) not in {dt.datetime, dt.time} else msgspec.to_builtins(value)


def _write_duration(value: dt.timedelta) -> str:
    return str(msgspec.to_builtins(dt.timedelta(value.days, value.seconds, value.microseconds)))


def _write_bytes(value: bytes) -> str:
    return base64.b64encode(value).decode()


LEAVES: Mapping[str, Leaf] = {
    "Decimal": _text_leaf("decimal", "Decimal"),
    "UUID": _text_leaf("uuid", "UUID"),
    "datetime": Leaf(("datetime.datetime",), _write_moment, dt.datetime.fromisoformat),
    "date": Leaf(("datetime.date",), dt.date.isoformat, dt.date.fromisoformat),
    "time": Leaf(("datetime.time",), _write_moment, dt.time.fromisoformat),
    "timedelta": Leaf(("datetime.timedelta",), _write_duration, lambda text: msgspec.convert(text, dt.timedelta)),
    "ZoneInfo": _text_leaf("zoneinfo", "ZoneInfo"),
    "bytes": Leaf(("builtins.bytes", "builtins.memoryview"), _write_bytes, base64.b64decode),
    "bytearray": Leaf(("builtins.bytearray",), _write_bytes, lambda text: bytearray(base64.b64decode(text))),
    "complex": _text_leaf("builtins", "complex"),
    "float": Leaf((), repr, float),  # NaN and the infinities
    "Fraction": Leaf(("fractions.Fraction",), str, _read_fraction),
    "Path": _text_leaf("pathlib", "Path", "PosixPath", "WindowsPath"),
    **{name: _text_leaf("pathlib", name) for name in ("PurePosixPath", "PureWindowsPath")},
    **{
        f"IPv{version}{kind}": _text_leaf("ipaddress", f"IPv{version}{kind}")
        for version in (4, 6)
        for kind in ("Address", "Network", "Interface")
    },
}


def pack_nodes(nodes: Sequence[Node]) -> Node:
    """Return one node for the items of a container: their list, or a table with one character per item."""
    if len(nodes) <= _MAX_LISTED_NODES:
        return tuple(nodes)
    table = {node: chr(ord("0") + index) for index, node in enumerate(_list_distinct(nodes))}
    return "table", tuple(table), "".join(map(table.__getitem__, nodes)) if len(table) > 1 else ""


def _list_distinct(nodes: Sequence[Node]) -> list[Node]:
    distinct = list(dict.fromkeys(nodes))
    if len(distinct) > MAX_TYPES_BYTES // 2:
        raise _too_varied_error()
    return distinct


def unpack_nodes(packed: Node) -> tuple[Sequence[Node], Sequence[int] | None]:
    """Return a table of nodes, and the index in it for each item. Without indexes, all items have the first node."""
    if packed[0] != "table":
        return packed, range(len(packed))
    _, table, selection = packed
    return table, [ord(mark) - ord("0") for mark in selection] or None


def encode_types(node: Node) -> str:
    """Return the text that is stored. Raises ``NotCarried`` if it is too large."""
    data = msgspec.json.encode(node)
    if len(data) <= _MAX_READABLE_BYTES:
        return data.decode()
    text = _COMPRESSED + base64.b64encode(zlib.compress(data)).decode()
    if len(text) > MAX_TYPES_BYTES or len(data) > _MAX_EXPANDED_BYTES:
        raise _too_varied_error()
    return text


def decode_types(text: str | None) -> Node:
    """Reverse ``encode_types``, or raise ``NotCarried``."""
    if text is None:
        return None
    try:
        if text.startswith(_COMPRESSED):
            compressed = base64.b64decode(text.removeprefix(_COMPRESSED))
            return msgspec.json.decode(zlib.decompressobj().decompress(compressed, _MAX_EXPANDED_BYTES))
        return msgspec.json.decode(text)
    except (ValueError, msgspec.DecodeError, zlib.error, RecursionError):
        raise NotCarried("the stored types are malformed") from None


def _too_varied_error() -> NotCarried:
    return NotCarried(
        f"the value's types take more than {MAX_TYPES_BYTES} bytes (MAX_TYPES_BYTES)",
        "write the data to a file, or choose encoding='pickle'",
    )
