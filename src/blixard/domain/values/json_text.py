"""JSON encoding that detects silent data loss."""

from __future__ import annotations

import datetime as dt
import json
import marshal
import sys
from collections.abc import Callable

import msgspec

from blixard.errors import InvalidRequest

_BINARY = (bytes, bytearray, memoryview)
_MARSHAL_VERSION = 2
"""Later versions spend time on finding shared objects."""


def encode_if_plain(value: object) -> bytes | None:
    """Return the value's JSON if it consists of exactly JSON's types, and otherwise None."""
    try:
        text = _encode(value)  # This goes first, because marshal does not stop at a circular reference.
        # An enum's member may equal its JSON. This is the fastest way to find one, since it rejects all subclasses.
        marshal.dumps(value, _MARSHAL_VERSION)  # type: ignore[arg-type]  # it raises for other types
    except (TypeError, ValueError, RecursionError):
        return None
    return text if _is_same(value, _decode(text)) else None


def encode_json(value: object) -> bytes:
    """Encode a value as JSON.

    Dates and similar types become strings, tuples become lists, dataclasses become objects, and numeric keys become
    strings. Raise ``ValueError`` for lossy cases: bytes, NaN, infinities and colliding keys. Errors from msgspec
    propagate.
    """
    text = _encode(value)
    decoded = _decode(text)
    if not _is_same(value, decoded):  # This rarely happens.
        if not _is_same(value, decoded, _normalize_via_msgpack):  # skip the slow check if only container types changed
            _check_values(value)
        if _encode(decoded) != text:
            json.loads(text, object_pairs_hook=_check_keys)
    return text


def require_json(value: object, what: str, *, field: str = "value") -> bytes:
    """Encode a value for which JSON is the only supported encoding, or raise ``InvalidRequest``."""
    try:
        return encode_json(value)
    except (TypeError, ValueError) as error:
        raise InvalidRequest(
            f"{what} cannot be serialized as JSON: {error}",
            field=field,
            hint="pass plain values (numbers, strings, lists, dictionaries); encode bytes as base64 or hex",
        ) from error


def _as_json(value: object) -> object:
    if isinstance(value, msgspec.Raw):
        return _decode(value)
    if isinstance(value, dt.date | dt.time) and value == value:  # noqa: PLR0124 -- NaT is not equal to itself
        return value.isoformat()
    if isinstance(value, dt.timedelta):
        return dt.timedelta(seconds=value.total_seconds())
    return to_builtin_scalar(value)


_encode = msgspec.json.Encoder(enc_hook=_as_json).encode
_decode = msgspec.json.Decoder().decode
_pack = msgspec.msgpack.Encoder(enc_hook=_as_json).encode
_unpack = msgspec.msgpack.Decoder().decode
_encode_strictly = json.JSONEncoder(allow_nan=False, check_circular=False).encode


def _is_same(value: object, decoded: object, change: Callable[[object], object] | None = None) -> bool:
    try:
        return bool((change(value) if change else value) == decoded)
    except Exception:  # noqa: BLE001 -- a user-defined __eq__ can raise anything
        return False


def _normalize_via_msgpack(value: object) -> object:
    """Normalize tuples to lists and dataclasses to dictionaries, preserving bytes, NaN and key types."""
    return _unpack(_pack(value))


def _check_values(value: object) -> None:
    plain = msgspec.to_builtins(value, builtin_types=_BINARY, enc_hook=_as_json)
    try:
        _encode_strictly(plain)
    except TypeError:
        raise ValueError("JSON does not support bytes") from None
    except ValueError:
        raise ValueError("JSON does not support NaN or infinity") from None


def _check_keys(pairs: list[tuple[str, object]]) -> None:
    seen: set[str] = set()
    for key, _ in pairs:
        if key in seen:
            raise ValueError(f"two dictionary keys both become {key!r} in JSON, so one entry would be lost")
        seen.add(key)


def to_builtin_scalar(value: object) -> object:
    """Convert a NumPy scalar or a subclass of ``str``, ``int`` or ``float`` to the built-in type.

    Raise ``TypeError`` for anything else. NumPy is never imported here.
    """
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):  # also called for dictionary keys
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in "biuf":
        plain = value.item()
        if isinstance(plain, int | float):
            return plain
    raise TypeError(f"{type(value).__qualname__} is not a number, string, list or dictionary")
