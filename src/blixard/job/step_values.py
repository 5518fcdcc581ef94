"""Encodes and decodes the results of steps and the values of signals."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Any  # Steps return arbitrary values.

import msgspec

from blixard.domain.step import check_step_value
from blixard.domain.values.annotated_classes import ClassNotAnnotated
from blixard.domain.values.annotations import AnnotationScope, get_converter
from blixard.domain.values.converters import ANYTHING, Converter, NotCarried
from blixard.domain.values.pydantic_models import is_model_class
from blixard.domain.values.stored_types import REFUSED, encode_types
from blixard.domain.values.typed_calls import CallTypes
from blixard.domain.values.typed_json import attach_types
from blixard.domain.values.typed_values import ValueCodec
from blixard.errors import InvalidRequest, ValueRefused
from blixard.job.naming import undecorate


class StepCodec:
    """Converts one call's value to the JSON that is stored, and back.

    A step's result is stored before it is read, so a retry that declares a refused type does not repeat the step.
    """

    def __init__(self, codec: ValueCodec, subject: str, remedy: str) -> None:
        """``subject`` names the value in errors. ``remedy`` says how to declare the class ``{}``."""
        self._codec = codec
        self._subject = subject
        self._remedy = remedy

    def write(self, value: object) -> bytes:
        """Raise ``InvalidRequest`` for a value that cannot be stored."""
        try:
            data = self._codec.write(value)
        except NotCarried as error:
            data = self._write_refused(value, error)
        check_step_value(len(data))
        return data

    def _write_refused(self, value: object, error: NotCarried) -> bytes:
        """Return the plain form of a value that would not arrive equal, with types that make its reader refuse it."""
        if self._codec.keeps_types:
            with contextlib.suppress(TypeError, ValueError, RecursionError):
                plain = msgspec.json.encode(value, enc_hook=_dump_model)
                return attach_types(plain, encode_types((REFUSED, str(error))))
        hint = "return plain values, such as a row's ID, or a dataclass or pydantic model of them"
        raise ValueRefused(f"{self._subject} cannot be stored: {error}", field="value", hint=hint) from None

    def read(self, data: bytes) -> Any:
        try:
            return self._codec.read(data)
        except ClassNotAnnotated as error:
            hint = self._remedy.format(error.name)
            raise ValueRefused(f"{self._subject} cannot be read: {error}", field="returns", hint=hint) from None
        except NotCarried as error:
            hint = (
                "declare the type that the value has, or get its plain JSON with returns=dict, list or str; "
                "`blixard retry --new-code` then continues with the stored value"
            )
            raise ValueRefused(f"{self._subject} cannot be read: {error}", field="returns", hint=hint) from None


def _dump_model(value: Any) -> object:
    if not is_model_class(type(value)):
        raise TypeError(type(value))
    return value.model_dump(mode="json", warnings=False)


_STEP_REMEDY = (
    "name {0} in the function's return annotation, or use step_options(returns={0}); `blixard retry --new-code` then "
    "continues without repeating the step"
)
_WAIT_REMEDY = "pass the type to the wait, as in returns={0}"
PLAIN = StepCodec(ValueCodec(keeps_types=False), "the step's result", _STEP_REMEDY)


def parse_returns(returns: object) -> Converter | None:
    """Return the converter for the option ``returns``, if it is set. Raises ``InvalidRequest``."""
    if isinstance(returns, str | int | float | list | dict | tuple):
        raise InvalidRequest(f"returns must be a type, such as list[int], got {returns!r}", field="returns")
    return None if returns is None else get_converter(returns, AnnotationScope({}))


def make_step_codec(
    name: str, function: Callable[..., object], returns: Converter | None, *, keeps_types: bool
) -> StepCodec:
    while isinstance(function, functools.partial):
        function = function.func
    is_decorated = returns is None and hasattr(undecorate(function), "__wrapped__")
    codec = ValueCodec(lambda: returns or _find_result_type(function), returns is not None, keeps_types, is_decorated)
    return StepCodec(codec, f"the result of step {name!r}", _STEP_REMEDY)


def make_signal_codec(returns: object, *, keeps_types: bool) -> StepCodec:
    converter = parse_returns(returns)
    codec = ValueCodec(lambda: converter or ANYTHING, converter is not None, keeps_types)
    return StepCodec(codec, "the signal's value", _WAIT_REMEDY)


def _find_result_type(function: Callable[..., object]) -> Converter:
    """Return the converter for what a callable returns. It is not cached, since each call may have a new closure."""
    if isinstance(function, type):
        return get_converter(function, AnnotationScope({}))
    is_callable_object = not inspect.isroutine(function) and not hasattr(function, "__wrapped__")
    return CallTypes(type(function).__call__ if is_callable_object else function).returned
