"""Encodes arguments and decodes results of Python functions."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any  # Arguments and results can be of any type.

import msgspec

from blixard.domain.payload import Encoding, get_spec_encoding
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES
from blixard.domain.rules.run_age import RunAge
from blixard.domain.values.converters import Converter, NotCarried
from blixard.domain.values.encodings import read_value, suggest_replacement, write_value
from blixard.domain.values.json_text import encode_if_plain
from blixard.domain.values.typed_json import find_types
from blixard.errors import InvalidRequest, LimitExceeded, ValueRefused
from blixard.sdk.connection import current_workflow

if TYPE_CHECKING:
    from blixard.domain.values.call_values import CallCodec
    from blixard.domain.values.typed_values import ValueCodec


Function = Callable[..., object]
_JSON, _TYPED = Encoding.JSON, Encoding.TYPED  # avoids an enum lookup for each value of a map
_decode_json = msgspec.json.Decoder().decode


def find_codec(encoding: Encoding | None, function: Function | None, *, keeps_types: bool = True) -> CallCodec | None:
    """Return the codec of a function whose encoding is the default, None, or ``typed``."""
    if encoding is not None and encoding is not _TYPED:
        return None
    from blixard.domain.values.call_values import CallCodec  # Imported lazily: plain values do not need it.

    return CallCodec(function, encoding is _TYPED, keeps_types)


def encode_arguments(
    encoding: Encoding | None,
    args: Sequence[object],
    kwargs: Mapping[str, object],
    pickled: Callable[[object], bytes] = pickle.dumps,
    function: Function | None = None,
) -> bytes:
    """Encode the arguments of a call. Raises ``InvalidRequest``, naming the argument, if one is not serializable."""
    arguments = [list(args), dict(kwargs)]
    if encoding is None and (plain := encode_if_plain(arguments)) is not None:
        return check_size(plain)
    if (codec := find_codec(encoding, function, keeps_types=_may_store_types())) is not None:
        return check_size(codec.write_call(args, kwargs))
    assert encoding is not None
    try:
        data = write_value(encoding, arguments, pickled)
    except InvalidRequest:
        raise
    except Exception as error:  # Serializing a user-defined type may raise anything.
        raise _serialization_error(encoding, args, kwargs, function, error) from error
    return check_size(data)


def encode_signal(value: object, encoding: Encoding | None) -> bytes:
    """Encode a signal's value. The wait decides whether it accepts its classes. Raises ``ValueRefused``."""
    from blixard.domain.values.typed_values import ValueCodec  # Imported lazily, as above.

    try:
        return ValueCodec(keeps_types=encoding is not _JSON and _may_store_types()).write(value)
    except NotCarried as error:
        hint = "send plain values, a dataclass or a pydantic model"
        raise ValueRefused(f"the signal's value cannot be serialized: {error}", field="value", hint=hint) from None


def _may_store_types() -> bool:
    """Return False in a workflow that was stored before 0.10, whose children and continuations keep its conversions."""
    if current_workflow() is None:
        return True
    from blixard.job.current import find_run_age  # Imported lazily: submitters do not need it.

    return find_run_age() is not RunAge.STORED_EARLIER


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
        if other is not encoding and _is_serializable(other, [args, kwargs], find_codec(other, function))
    ]
    plain = suggest_replacement(invalid[1] if invalid else None)
    chosen = f", or choose encoding={' or '.join(repr(str(other)) for other in others)} for the job" if others else ""
    return InvalidRequest(
        f"{what} cannot be serialized as {encoding}: {error}", field="arguments", hint=f"pass {plain}{chosen}"
    )


def _is_serializable(encoding: Encoding, value: Any, codec: CallCodec | None = None) -> bool:
    """Return whether the value is serializable. With ``codec``, the value is that function's ``[args, kwargs]``."""
    try:
        write_value(encoding, value) if codec is None else codec.write_call(*value)
    except Exception:  # noqa: BLE001 -- a user's type may raise anything
        return False
    return True


def decode_result(encoding: Encoding | None, data: bytes | None, function: Function | None = None) -> object:
    """Decode a function's result. Nothing is unpickled unless the job was declared with that encoding.

    Raises ``ValueRefused`` if the result has a class that the function's return annotation does not name.
    """
    if data is None:
        return None
    if encoding is None and find_types(data) is None:
        return _decode_json(data)
    if (codec := find_codec(encoding, function)) is None:
        return _decode(get_spec_encoding(encoding), data)
    return None if data == b"null" else _read(codec.result, data, "the result", function)


def decode_yielded(
    encoding: Encoding | None, data: bytes, function: Function | None, returns: Converter | None = None
) -> object:
    """Decode a stream's value, which is JSON in every encoding. Raises ``ValueRefused`` like ``decode_result``."""
    if returns is not None:
        from blixard.domain.values.typed_values import ValueCodec  # Imported lazily: most values are plain.

        codec = ValueCodec(lambda: returns, is_inline=True, keeps_types=encoding is not _JSON)
    elif encoding is not _JSON and (found := find_codec(_TYPED if encoding is _TYPED else None, function)):
        codec = found.yielded
    else:
        return _decode_json(data)
    return _read(codec, data, "a value of the stream", function, hint="pass its type, as in stream(returns=Chunk)")


def _read(codec: ValueCodec, data: bytes, subject: str, function: Function | None, hint: str = "") -> object:
    try:
        return codec.read(data)
    except NotCarried as error:
        plain = "app.handle(id, encoding='json') returns plain JSON"
        remedy = "use the function's own handle, f.handle(id)"
        if function is not None:
            remedy = error.hint or "the function has changed since the job ran"
        remedies = "; ".join(filter(None, (hint, remedy, plain)))
        raise ValueRefused(f"{subject} cannot be read: {error}", hint=remedies) from None


def decode_arguments(
    encoding: Encoding, data: bytes, function: Function | None = None
) -> tuple[tuple[object, ...], dict[str, object]]:
    """Decode the arguments of one call as ``function`` receives them. ``encoding`` is that of the spec."""
    args, kwargs = msgspec.convert(_decode(encoding, data), tuple[list[object], dict[str, object]])
    if (codec := find_codec(None if encoding is _JSON else encoding, function)) is not None:
        args, kwargs = codec.read_call(args, kwargs, find_types(data))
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
