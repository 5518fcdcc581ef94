"""Finds the functions that a history names, and rewrites a call as earlier code wrote it."""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.domain.values.converters import NotCarried
from blixard.domain.values.typed_values import ValueCodec
from blixard.job.naming import undecorate
from blixard.sdk.replay.journal import CallShape
from blixard.sdk.submitting.arguments import find_signature

_decode_call = msgspec.json.Decoder(tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]).decode


def find_function(name: str) -> Callable[..., object] | None:
    """Return the undecorated function ``module:qualname``, or None if the present code does not have it."""
    module_name, _, path = name.partition(":")
    main = sys.modules["__main__"]
    is_script = module_name not in sys.modules and Path(getattr(main, "__file__", None) or "").stem == module_name
    try:
        module: object = main if is_script else importlib.import_module(module_name)
        found = functools.reduce(getattr, path.split("."), module)
    except (ImportError, AttributeError, ValueError):
        return None
    return undecorate(found) if callable(found) else None


def find_shape(arguments: bytes) -> CallShape | None:
    """Return the shape of encoded arguments, or None if their encoding is binary."""
    try:
        args, kwargs = _decode_call(arguments)
    except msgspec.DecodeError:
        return None
    return len(args), tuple(kwargs)


def reshape_call(function: Callable[..., object], arguments: bytes, shape: CallShape) -> bytes | None:
    """Return encoded arguments in another shape, or None if the function would then receive other values."""
    signature = find_signature(function)
    if signature is None or find_shape(arguments) is None:
        return None
    args, kwargs = _decode_call(arguments)
    count, keywords = shape
    positional = [name for name, each in signature.parameters.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
    defaults = {}
    for name, parameter in signature.parameters.items():
        with contextlib.suppress(NotCarried):  # It has no default, or none that can be passed.
            defaults[name] = msgspec.Raw(ValueCodec().write(parameter.default))
    values = defaults | dict(zip(positional, args, strict=False)) | kwargs
    passed = {*positional[:count], *keywords}
    if max(count, len(args)) > len(positional) or not passed <= values.keys():
        return None
    if any(values[name] != defaults.get(name) for name in values.keys() - passed):
        return None
    return msgspec.json.encode([[values[name] for name in positional[:count]], {key: values[key] for key in keywords}])
