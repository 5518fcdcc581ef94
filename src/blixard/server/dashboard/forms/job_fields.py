"""Read the fields that describe a job: its command and its arguments."""

from __future__ import annotations

import contextlib
import functools
import operator
import shlex
from collections.abc import Sequence
from typing import Any  # Arguments are arbitrary JSON.

import msgspec

from blixard.domain.dependency import INPUT_FILES, ResultSource
from blixard.domain.payload import CommandPayload, Encoding, FunctionPayload, Payload, WasmPayload
from blixard.domain.spec import JobSpec
from blixard.domain.values.converters import ANYTHING, NotCarried
from blixard.domain.values.stored_types import ANNOTATED, decode_types
from blixard.domain.values.typed_values import ValueCodec
from blixard.errors import InvalidRequest
from blixard.server.dashboard.forms.markup import normalize_newlines
from blixard.server.dashboard.page_request import read_json

ARGUMENTS = "arguments"


def read_command(text: str, old: JobSpec | None = None) -> JobSpec:
    """Return a spec that runs a command: a new one, or ``old`` with nothing else changed. Raises ``InvalidRequest``."""
    try:
        argv = tuple(shlex.split(text))
    except ValueError as error:
        raise InvalidRequest(f"cannot parse the command: {str(error).lower()}", field="command") from None
    if not argv or not argv[0]:
        raise InvalidRequest("the command is empty", field="command", hint="for example: ./backup --all")
    if old is None or not isinstance(old.payload, CommandPayload):
        return JobSpec(name=_name_after(argv), payload=CommandPayload(argv=argv))
    exact = {normalize_newlines(word): word for word in old.payload.argv}  # A browser cannot show a carriage return.
    payload = msgspec.structs.replace(old.payload, argv=tuple(exact.get(word, word) for word in argv))
    name = _name_after(argv) if old.name == _name_after(old.payload.argv) else old.name
    return msgspec.structs.replace(old, name=name, payload=payload)


def _name_after(argv: Sequence[str]) -> str:
    return argv[0].rpartition("/")[2] or "command"


def explain_fixed_arguments(payload: Payload, blob: str | None) -> str | None:
    """Return why a job's arguments cannot be edited, or None if they can."""
    if blob is not None:
        return "too large"
    is_binary = isinstance(payload, FunctionPayload) and payload.encoding not in {Encoding.JSON, Encoding.TYPED}
    return "not JSON" if is_binary else None


def read_arguments(text: str, payload: Payload, types: str | None, results: Sequence[ResultSource] = ()) -> msgspec.Raw:
    """Return edited arguments, or raise ``InvalidRequest`` if the job could not receive them.

    They keep their stored ``types``, and the places at which ``results`` of other jobs arrive.
    """
    raw = read_json(text, ARGUMENTS)
    shape, description = _describe_shape(payload)
    try:
        arguments = msgspec.json.decode(raw, type=shape)
    except msgspec.ValidationError, RecursionError:
        raise InvalidRequest(f"the arguments must be {description}", field=ARGUMENTS) from None
    if isinstance(payload, FunctionPayload):
        _check_types(arguments, types)
        for result in results:
            _check_placeholder(arguments, result)
    elif any(isinstance(each, str) and "\0" in each for each in arguments):
        raise InvalidRequest("an argument cannot contain a NUL character", field=ARGUMENTS)
    return raw


def _describe_shape(payload: Payload) -> tuple[Any, str]:
    if isinstance(payload, FunctionPayload):
        return tuple[list[Any], dict[str, Any]], 'the positional and the named ones, such as `[[1, 2], {"size": 3}]`'
    if isinstance(payload, WasmPayload) and payload.function:
        return list[int | float], "a list of numbers, such as `[1, 2.5]`"
    return list[str], 'a list of strings, such as `["--size", "3"]`'


def _check_types(arguments: tuple[list[Any], dict[str, Any]], types: str | None) -> None:
    """Check each argument that is no plain JSON, such as a date. Only the job can check those of its own classes."""
    codec = ValueCodec(lambda: ANYTHING, is_inline=False, keeps_types=True)
    try:
        positional, named = msgspec.convert(decode_types(types) or [{}, {}], tuple[dict[str, Any], dict[str, Any]])
    except NotCarried, msgspec.ValidationError:
        raise InvalidRequest("the stored types of the arguments are malformed", field=ARGUMENTS) from None
    nodes = [(str(index + 1), value, positional.get(str(index))) for index, value in enumerate(arguments[0])]
    for name, value, node in nodes + [(repr(name), value, named.get(name)) for name, value in arguments[1].items()]:
        try:
            if node not in (None, ANNOTATED):
                codec.read_exactly(value, node, flattens=True)
        except NotCarried as error:
            hint = "keep its types and its number of items, or submit the job from Python"
            raise InvalidRequest(f"argument {name}: {error}", field=ARGUMENTS, hint=hint) from None


def _check_placeholder(arguments: object, result: ResultSource) -> None:
    if result.path[0] == INPUT_FILES:
        return
    with contextlib.suppress(LookupError, TypeError):
        value: Any = functools.reduce(operator.getitem, result.path, arguments)  # type: ignore[arg-type]  # any JSON
        if value is None or (isinstance(value, list) and all(each is None for each in value)):
            return
    raise InvalidRequest(
        f"the result of {result.name or result.job} has lost its place in the arguments",
        field=ARGUMENTS,
        hint="leave the `null` that stands for it where it was",
    )
