"""Serializes and restores a value as a job would."""

from __future__ import annotations

import base64
import pickle

import msgspec

from blixard.domain.payload import Encoding
from blixard.sdk.values import encode_arguments

AS_JSON = {Encoding.JSON, Encoding.TYPED}


def carried(encoding: Encoding, value: object) -> object:
    """Return what the job receives as its only argument, as the executor reads it."""
    data = msgspec.json.decode(encode_arguments(encoding, (value,), {}))
    if encoding not in AS_JSON:
        packed = base64.b64decode(data, validate=True)
        data = msgspec.msgpack.decode(packed) if encoding is Encoding.MSGPACK else pickle.loads(packed)
    return data[0][0]
