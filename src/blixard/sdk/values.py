"""Encodes arguments and decodes results of Python functions."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any  # Arguments and results can be of any type.

import msgspec

from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.encodings import read_value, suggest_replacement, write_value
from blixard.domain.values.json_text import encode_json
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.sdk.changes import warn_if_arguments_change, warn_if_result_changes
from blixard.sdk.connection import current_workflow
from blixard.sdk.parent import Parent

if TYPE_CHECKING:
    from blixard.domain.values.typed_calls import CallTypes


Function = Callable[..., object]
_JSON, _TYPED = Encoding.JSON, Encoding.TYPED  # avoids an enum lookup for each value of a map
_decode_json = msgspec.json.Decoder().decode


def get_types(encoding: Encoding, function: Function | None) -> CallTypes | None:
    """Return the types of a function's arguments and result, if the encoding uses them."""
    if encoding is not _TYPED or function is None:
        return None
    from blixard.domain.values.typed_calls import get_call_types  # Imported lazily: only the typed encoding needs it.

    return get_call_types(function)


def encode_arguments(
    encoding: Encoding,
    args: Sequence[object],
    kwargs: Mapping[str, object],
    pickled: Callable[[object], bytes] = pickle.dumps,
    function: Function | None = None,
) -> bytes:
    """Encode the arguments of a call. Raises ``InvalidRequest``, naming the argument, if one is not serializable."""
    if encoding is _TYPED and (types := get_types(encoding, function)) is not None:
        return check_size(types.write_call(args, kwargs))
    arguments = [list(args), dict(kwargs)]
    try:
        data = (
            encode_json(arguments, partial(warn_if_arguments_change, function, arguments))
            if encoding is _JSON and function is not None
            else write_value(encoding, arguments, pickled)
        )
    except InvalidRequest:
        raise
    except Exception as error:  # Serializing a user-defined type may raise anything.
        raise _serialization_error(encoding, args, kwargs, function, error) from error
    return check_size(data)


def check_size(data: bytes) -> bytes:
    """Return the encoded arguments unchanged, or raise ``LimitExceeded`` if they are too large."""
    if len(data) > MAX_ARGUMENTS_BYTES and current_workflow() is not None:
        raise LimitExceeded(
            f"the arguments are {len(data)} bytes; the limit is {MAX_ARGUMENTS_BYTES} (MAX_ARGUMENTS_BYTES)",
            field="arguments",
            hint="create the data in another child, and pass that child's handle instead of its result",
        )
    if len(data) > MAX_ARGUMENTS_BYTES:
        raise LimitExceeded(
            f"the arguments are {len(data)} bytes; the limit is {MAX_ARGUMENTS_BYTES} (MAX_ARGUMENTS_BYTES)",
            field="arguments",
            hint="send the data as an input file instead: f.options(input={'data': content}).submit(…)",
        )
    return data


def _serialization_error(
    encoding: Encoding,
    args: Sequence[object],
    kwargs: Mapping[str, object],
    function: Function | None,
    error: Exception,
) -> InvalidRequest:
    named = [*((str(index), value) for index, value in enumerate(args)), *kwargs.items()]
    invalid = next(((name, value) for name, value in named if not _is_serializable(encoding, value)), None)
    what = f"argument {invalid[0]} ({type(invalid[1]).__name__})" if invalid else "the arguments"
    others = [
        other
        for other in Encoding
        if other is not encoding and _is_serializable(other, [args, kwargs], get_types(other, function))
    ]
    culprit = invalid[1] if invalid else None
    plain = "the handle's .result()" if isinstance(culprit, Parent) else suggest_replacement(culprit)
    chosen = f", or choose encoding={' or '.join(repr(str(other)) for other in others)} for the job" if others else ""
    return InvalidRequest(
        f"{what} cannot be serialized as {encoding}: {error}", field="arguments", hint=f"pass {plain}{chosen}"
    )


def _is_serializable(encoding: Encoding, value: Any, types: CallTypes | None = None) -> bool:
    """Return whether the value is serializable. With ``types``, the value is that function's ``[args, kwargs]``."""
    try:
        write_value(encoding, value) if types is None else types.write_call(*value)
    except Exception:  # noqa: BLE001 -- a user's type may raise anything
        return False
    return True


def decode_result(encoding: Encoding, data: bytes | None, function: Function | None = None) -> object:
    """Decode a function's result. Nothing is unpickled unless the job was declared with that encoding.

    Raises ``InvalidRequest`` if the result does not match the function's return annotation.
    """
    if data is None:
        return None
    if encoding is _JSON:
        value = _decode_json(data)
        if function is not None:
            warn_if_result_changes(function, value)
        return value
    types = get_types(encoding, function)
    if types is None:
        return _decode(encoding, data)
    try:
        return types.read_result(_decode_json(data))
    except NotCarried as error:
        raise InvalidRequest(
            f"the result does not match the function's annotation: {error}",
            hint="the function has changed since the job ran; `app.handle(id).result()` returns the result's JSON",
        ) from None


def decode_arguments(
    encoding: Encoding, data: bytes, function: Function | None = None
) -> tuple[tuple[object, ...], dict[str, object]]:
    """Decode the arguments of one call as ``function`` receives them."""
    args, kwargs = msgspec.convert(_decode(encoding, data), tuple[list[object], dict[str, object]])
    if (types := get_types(encoding, function)) is not None:
        args, kwargs = types.read_arguments(args, kwargs)
    return tuple(args), kwargs


def _decode(encoding: Encoding, data: bytes) -> object:
    plain = _decode_json(data)
    return None if plain is None else read_value(encoding, plain, _unpickle)


def _unpickle(data: bytes) -> object:
    if (workflow := current_workflow()) is not None:
        if workflow.encoding is not Encoding.PICKLE:
            workflow.refuse("encoding")
        return pickle.loads(data)  # noqa: S301 -- the workflow has opted in
    from blixard.sdk.pickling import unpickle  # Imported lazily: it pulls in the bundler.

    return unpickle(data)
