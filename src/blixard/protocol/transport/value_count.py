"""Limits on the number of values in a JSON request, which are checked before the request is decoded.

Decoding turns three bytes such as ``{},`` into an object of up to 200, so a limit on bytes alone does not bound memory.
The values in a ``Raw`` field, such as a job's arguments, are never decoded and do not count.
"""

from __future__ import annotations

import contextlib
import functools
from contextvars import ContextVar
from typing import Any, ClassVar  # The outlines' types are created at run time.

import msgspec
from msgspec import inspect

from blixard.domain.rules.limits import MAX_REQUEST_RECORDS, MAX_REQUEST_VALUES, MIB
from blixard.errors import LimitExceeded

_NOT_STRUCTURAL = bytes(set(range(256)) - set(b'",[{'))
_DECODING_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_records: ContextVar[list[_Record]] = ContextVar("records")


class _TooManyRecords(Exception):
    """Stops the decoder of an outline."""


class _Record(msgspec.Struct):
    """The outline of an object that has a ``Raw`` field, or leads to one."""

    undecoded_fields: ClassVar[tuple[str, ...]]

    def __post_init__(self) -> None:
        records = _records.get()
        records.append(self)
        if len(records) > MAX_REQUEST_RECORDS:
            raise _TooManyRecords


def check_value_count(kind: Any, text: bytes) -> None:
    """Raise ``LimitExceeded`` if decoding ``text`` as ``kind`` would create too many objects. Ignore other errors."""
    if len(text) <= MAX_REQUEST_RECORDS or (most := _count_markers(text)) <= MAX_REQUEST_RECORDS:
        return
    try:
        records = _read_records(kind, text)
    except _TooManyRecords:
        limit = f"{MAX_REQUEST_RECORDS} jobs, results or stream values (MAX_REQUEST_RECORDS)"
        raise _too_many_error(kind, text, limit) from None
    if most <= MAX_REQUEST_VALUES:
        return
    undecoded = (getattr(record, name) for record in records for name in record.undecoded_fields)
    if count_values(text) - sum(count_values(bytes(value)) for value in undecoded if value) > MAX_REQUEST_VALUES:
        raise _too_many_error(kind, text, f"{MAX_REQUEST_VALUES} JSON values (MAX_REQUEST_VALUES)")


def count_values(text: bytes) -> int:
    """Return the number of values inside a JSON value, at any depth. An empty list or object counts as having one."""
    structure = text.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NOT_STRUCTURAL).replace(b'""', b"")
    count = quotes = 0
    for start in range(0, len(structure), MIB):  # Splitting all at once could take more memory than decoding.
        parts = structure[start : start + MIB].split(b'"')
        count += sum(map(len, parts[quotes % 2 :: 2]))
        quotes += len(parts) - 1
    return count


def _count_markers(text: bytes) -> int:
    """Return an upper bound of ``count_values``, which is faster because it does not skip strings."""
    return text.count(b",") + text.count(b"[") + text.count(b"{")


def _read_records(kind: Any, text: bytes) -> list[_Record]:
    records: list[_Record] = []
    token = _records.set(records)
    try:
        if (decoder := _make_outline_decoder(kind)) is not None:
            with contextlib.suppress(*_DECODING_ERRORS):
                decoder.decode(text)
    finally:
        _records.reset(token)
    return records


@functools.cache
def _make_outline_decoder(kind: Any) -> msgspec.json.Decoder[object] | None:
    outline = _make_outline(inspect.type_info(kind))
    return None if outline is None else msgspec.json.Decoder(outline)


def _make_outline(info: inspect.Type) -> Any:
    """Return a type that decodes only the paths to ``Raw`` fields, or None if there are none."""
    if isinstance(info, inspect.RawType):
        return msgspec.Raw
    if isinstance(info, inspect.Metadata):
        return _make_outline(info.type)
    if isinstance(info, inspect.CollectionType):
        item = _make_outline(info.item_type)
        return None if item is None else list[item]  # type: ignore[valid-type]  # created at run time
    if not isinstance(info, inspect.StructType):
        return None
    outlines = {field.encode_name: _make_outline(field.type) for field in info.fields}
    if not any(outlines.values()):
        return None
    # The fields of an array are identified by their positions, so none of them can be left out.
    fields = [(name, outline or msgspec.Raw, None) for name, outline in outlines.items() if outline or info.array_like]
    namespace = {"undecoded_fields": tuple(name for name, outline in outlines.items() if outline is msgspec.Raw)}
    return msgspec.defstruct("Outline", fields, bases=(_Record,), namespace=namespace, array_like=info.array_like)


def _too_many_error(kind: Any, text: bytes, limit: str) -> LimitExceeded:
    """Return the error, which names the request's longest field."""
    names = getattr(kind, "__struct_encode_fields__", ())
    shallow = msgspec.defstruct("Shallow", [(name, msgspec.Raw, msgspec.Raw()) for name in names])
    field = "body"
    with contextlib.suppress(*_DECODING_ERRORS):
        request = msgspec.json.decode(text, type=shallow)
        field = max(names, key=lambda name: len(getattr(request, name)), default=field)
    return LimitExceeded(f"the request has more than {limit}", field=field, hint="split it into smaller requests")
