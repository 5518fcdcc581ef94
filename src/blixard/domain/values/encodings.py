"""Serialization of function arguments and results in each encoding. See ``typed_values`` for ``typed``."""

from __future__ import annotations

import base64
import pickle
from collections import deque
from collections.abc import Callable, Iterator, MappingView, Sequence
from typing import Any  # jobs pass arbitrary values

import msgspec

from blixard.domain.payload import Encoding
from blixard.domain.values.json_text import encode_json, to_builtin_scalar

_pack = msgspec.msgpack.Encoder(enc_hook=to_builtin_scalar).encode
_unpack = msgspec.msgpack.Decoder().decode
_JSON, _TYPED, _MSGPACK = (each.value for each in (Encoding.JSON, Encoding.TYPED, Encoding.MSGPACK))
"""Plain strings, because using the enum would cause more copy-on-write page faults in each job's process."""


def write_value(encoding: str, value: object, pickled: Callable[[object], bytes] = pickle.dumps) -> bytes:
    """Serialize the value as JSON; binary encodings become a base64 string. The value's class may raise anything."""
    if encoding in (_JSON, _TYPED):
        return encode_json(value)
    packed = _pack_lossless(value) if encoding == _MSGPACK else pickled(value)
    return b'"' + base64.b64encode(packed) + b'"'


def suggest_replacement(value: object) -> str:
    """Suggest a replacement for the value that every encoding supports, for use in an error hint."""
    if hasattr(value, "__fspath__"):
        return "str(path)"
    if hasattr(value, "hold_place"):  # a handle or batch of the SDK
        return "the handle's .result()"
    if isinstance(value, Iterator | MappingView | range | deque):
        return "list(values)"
    return "plain values (numbers, strings, lists, dictionaries)"


def read_value(encoding: str, plain: Any, unpickled: Callable[[bytes], object] = pickle.loads) -> Any:
    """Deserialize a value from decoded JSON. Pickle can execute code, so it is used only if ``encoding`` says so."""
    if encoding in (_JSON, _TYPED):
        return plain
    packed = base64.b64decode(plain, validate=True)
    return _unpack(packed) if encoding == _MSGPACK else unpickled(packed)


def set_at_path(container: Any, path: Sequence[str | int], value: Any) -> Any:
    """Set the item at ``path`` in nested containers, and return the outermost one. Tuples are replaced."""
    key, *rest = path
    changed: Any = list(container) if type(container) is tuple else container
    changed[key] = set_at_path(container[key], rest, value) if rest else value
    return tuple(changed) if type(container) is tuple else changed


def _pack_lossless(value: object) -> bytes:
    """Serialize the value as MessagePack.

    Raise ``ValueError`` if two dictionary keys collide, as an enum member and its value do.
    """
    packed = _pack(value)
    if _pack(_unpack(packed)) != packed:
        raise ValueError("two dictionary keys are identical in msgpack, so one entry would be lost")
    return packed
