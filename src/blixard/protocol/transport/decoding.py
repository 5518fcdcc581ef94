"""Request encoding and decoding, with readable validation errors."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeVar

import msgspec

from blixard.domain.clock import decode_datetime, encode_datetime
from blixard.errors import InvalidRequest, unencodable_error

R = TypeVar("R", bound=msgspec.Struct)
_NON_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0\xf8]")
"""Matches the start of infinity or NaN in MessagePack."""
_UNBOUNDED_FIELDS = (".timeout", ".heartbeat_timeout", ".expires", ".total_timeout")
"""Fields in which infinity is equivalent to None."""
_PATH = re.compile(r"^(?P<what>.*?)(?: - at `\$?\.?(?P<path>[^`]*)`)?$", re.DOTALL)
_NAMED = re.compile(r"field `(?P<name>[^`]+)`")
_encode = msgspec.json.Encoder(enc_hook=encode_datetime).encode
_pack = msgspec.msgpack.Encoder(enc_hook=encode_datetime).encode


def encode_request(request: object) -> bytes:
    """Encode the request as JSON. Raise ``InvalidRequest`` for infinity and NaN, which would silently become null."""
    try:
        encoded = _encode(request)
    except (TypeError, ValueError, RecursionError) as error:
        raise unencodable_error(error) from error
    if b"null" in encoded and _may_be_non_finite(request):
        for location, value in _iter_floats(request, ""):
            if not math.isfinite(value) and not (value == math.inf and location.endswith(_UNBOUNDED_FIELDS)):
                field = location.removeprefix(".")
                raise InvalidRequest(f"field {field}: {value} is not a finite number", field=field)
    return encoded


def _may_be_non_finite(request: object) -> bool:
    """Return whether the request might contain infinity or NaN. Scanning its MessagePack is faster than walking it."""
    try:
        return _NON_FINITE.search(_pack(request)) is not None
    except OverflowError:  # an integer too large for MessagePack
        return True


def _iter_floats(value: object, location: str) -> Iterator[tuple[str, float]]:
    """Yield the path and value of every float in a request."""
    if isinstance(value, float):
        yield location, value
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield from _iter_floats(getattr(value, name), f"{location}.{name}")
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _iter_floats(item, f"{location}.{name}")
    elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
        for number, item in enumerate(value):
            yield from _iter_floats(item, f"{location}[{number}]")


def round_trip_request(request: R, *, as_msgpack: bool = False) -> R:
    """Round-trip the request through JSON, as a server would, for embedded mode. Raise ``InvalidRequest`` if invalid.

    This converts strings to enums. Services compare them by identity, and ``"retry"`` is not ``BulkAction.RETRY``.
    """
    try:
        if as_msgpack:
            return msgspec.msgpack.decode(_pack(request), type=type(request))
        return msgspec.json.decode(encode_request(request), type=type(request), dec_hook=decode_datetime)
    except msgspec.ValidationError as error:
        raise invalid_value_error(str(error)) from None


def invalid_value_error(message: str, what: str = "field") -> InvalidRequest:
    """Convert a msgspec validation message into an ``InvalidRequest`` that names the field, like ``spec.timeout``."""
    match = _PATH.match(message)
    assert match is not None  # the pattern matches any text
    path = match["path"] or ""
    if named := _NAMED.search(match["what"]):  # For a missing or unknown field, the path names only its parent.
        path = f"{path}.{named['name']}" if path else named["name"]
    location = f"{what} {path}: " if path else "request body: "
    return InvalidRequest(f"{location}{match['what']}", field=path or None, hint="see /api/v1/docs for all fields")
