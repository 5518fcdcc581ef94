"""Selection of the converter for a type annotation."""

from __future__ import annotations

import builtins
import collections
import collections.abc
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import inspect
import os
import sys
import types
import typing
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any  # annotations can be arbitrary objects

import msgspec

from blixard.domain.values.container_converters import (
    CollectionConverter,
    DictConverter,
    RecordConverter,
    RecordField,
    TupleConverter,
    TypedDictConverter,
)
from blixard.domain.values.converters import (
    ANYTHING,
    BytesConverter,
    Converter,
    EnumConverter,
    LeafConverter,
    PlainConverter,
    UnconvertibleAnnotation,
    UnionConverter,
    format_datetime,
    parse_datetime,
    read_timedelta,
)
from blixard.domain.values.json_text import to_builtin_scalar
from blixard.domain.values.pydantic_models import ModelConverter, is_model_class
from blixard.domain.values.signatures import get_annotations

_SCALARS: Mapping[Any, PlainConverter] = {
    None: PlainConverter("None", (type(None),)),
    type(None): PlainConverter("None", (type(None),)),
    bool: PlainConverter("bool", (bool,)),
    int: PlainConverter("int", (int,)),
    float: PlainConverter("float", (float, int)),
    str: PlainConverter("str", (str,)),
}
_COLLECTIONS = (list, set, frozenset, tuple, collections.deque)
_DICTIONARIES = (dict, collections.OrderedDict)
_ABSTRACT_TYPES: Mapping[Any, tuple[type, ...]] = {
    **dict.fromkeys((collections.abc.Sequence, collections.abc.Reversible), (list, tuple)),
    collections.abc.MutableSequence: (list,),
    **dict.fromkeys(
        (collections.abc.Iterable, collections.abc.Collection, collections.abc.Container), (list, tuple, set, frozenset)
    ),
    collections.abc.Set: (set, frozenset),
    collections.abc.MutableSet: (set,),
    **dict.fromkeys((collections.abc.Mapping, collections.abc.MutableMapping), (dict,)),
}
"""Maps abstract collection types to the concrete types that their values usually have."""
_STRING_TYPES = frozenset(
    (
        *("uuid.UUID", "fractions.Fraction", "zoneinfo.ZoneInfo"),
        *(f"ipaddress.IPv{n}{what}" for n in (4, 6) for what in ("Address", "Network", "Interface")),
    )
)
"""Classes that can be constructed from their string form. They are listed by name to avoid importing them."""
_QUALIFIERS = {typing.Final, typing.ClassVar, getattr(typing, "ReadOnly", typing.Final)}
"""Annotations that qualify a type without changing its values."""
_FOREIGN = "which is not serializable"
_PICKLE = "choose encoding='pickle', or pass plain values, a dataclass or a NamedTuple"


EVALUATION_ERRORS = (
    ArithmeticError,
    AttributeError,
    LookupError,
    NameError,
    RuntimeError,
    SyntaxError,
    TypeError,
    ValueError,
)
"""Exceptions that evaluating an annotation may raise. String annotations are arbitrary code."""


class AnnotationScope(msgspec.Struct, frozen=True):
    """The namespaces and type variable bindings in which annotations are evaluated."""

    names: Mapping[str, Any]
    local: Mapping[str, Any] = {}
    variables: Mapping[Any, Any] = {}


def get_converter(annotation: Any, scope: AnnotationScope) -> Converter:
    """Return the converter for an annotation. For missing or unusable annotations, it accepts only plain JSON."""
    if annotation is inspect.Parameter.empty:
        return ANYTHING
    try:
        return _convert(resolve(annotation, scope), scope)
    except RecursionError:
        return PlainConverter(
            str(annotation), reason=f"and its annotation {str(annotation)!r} is recursive", hint=_PICKLE
        )
    except EVALUATION_ERRORS as error:
        text = annotation if isinstance(annotation, str) else repr(annotation)
        hint = "import the annotation's names at run time, not under `if TYPE_CHECKING:`"
        return PlainConverter(text, reason=f"and its annotation {text!r} cannot be evaluated: {error}", hint=hint)


def resolve(annotation: Any, scope: AnnotationScope) -> Any:
    """Evaluate all forward references in the annotation. Evaluation errors propagate."""

    def placeholder() -> None: ...

    placeholder.__annotations__ = {"value": annotation}
    return typing.get_type_hints(placeholder, dict(scope.names), dict(scope.local), include_extras=False)["value"]


def _convert(annotation: Any, scope: AnnotationScope) -> Converter:
    annotation = _unwrap(annotation, scope)
    if annotation is Any or annotation is object:
        return ANYTHING
    if annotation in _SCALARS:
        return _SCALARS[annotation]
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Literal:
        return _union_converter([_convert(type(value), scope) for value in arguments])
    if origin in {typing.Union, types.UnionType}:
        return _union_converter([_convert(each, scope) for each in arguments])
    return _class_converter(origin or annotation, arguments, scope)


def _unwrap(annotation: Any, scope: AnnotationScope) -> Any:
    """Unwrap type variables, qualifiers, ``NewType`` and type aliases."""
    while True:
        if annotation in scope.variables:
            annotation = scope.variables[annotation]
        elif isinstance(annotation, typing.TypeVar):
            kinds = annotation.__constraints__ or (annotation.__bound__ or Any,)
            annotation = typing.Union[kinds]  # noqa: UP007 -- built from a tuple at run time
        elif typing.get_origin(annotation) in _QUALIFIERS:
            annotation = typing.get_args(annotation)[0]
        elif hasattr(annotation, "__supertype__"):
            annotation = annotation.__supertype__
        elif type(annotation).__name__ == "TypeAliasType":  # Python 3.12+
            annotation = annotation.__value__
        else:
            return annotation


def _union_converter(members: Iterable[Converter]) -> Converter:
    """Return a converter for a union. A union of native JSON types needs no type tags."""
    known: dict[str, Converter] = {}
    for member in [each for candidate in members for each in getattr(candidate, "members", (candidate,))]:
        if not known.setdefault(member.name, member).reads(member):
            reason = f"the annotation has two types named {member.name}"
            return UnconvertibleAnnotation(member.name, reason, "rename one of the types")
    converters = list(known.values())
    if len(converters) == 1:
        return converters[0]
    if all(isinstance(member, PlainConverter) and member.forms for member in converters):
        return PlainConverter(" | ".join(known), {form for member in converters for form in member.forms})
    return UnionConverter(converters)


def _class_converter(cls: Any, arguments: tuple[Any, ...], scope: AnnotationScope) -> Converter:
    if cls in _ABSTRACT_TYPES:
        return _union_converter(
            [_class_converter(each, _adapt_arguments(each, arguments), scope) for each in _ABSTRACT_TYPES[cls]]
        )
    if cls in _DICTIONARIES:
        key, value = (_convert(each, scope) for each in arguments or (Any, Any))
        return DictConverter(cls, key, value)
    if cls is collections.Counter:
        return DictConverter(cls, _convert(arguments[0] if arguments else Any, scope), _SCALARS[int])
    if cls is tuple and arguments[-1:] != (...,) and arguments:
        return TupleConverter([_convert(each, scope) for each in arguments if each != ()])
    if cls in _COLLECTIONS:
        return CollectionConverter(cls, _convert(arguments[0] if arguments else Any, scope))
    if not isinstance(cls, type):
        return PlainConverter(str(cls), reason=_FOREIGN, hint=_PICKLE)
    bound = tuple(_unwrap(each, scope) for each in arguments)
    return (
        _leaf_converter(cls)
        or find_record_converter(cls, bound)
        or PlainConverter(
            cls.__qualname__, reason=_FOREIGN, hint=_PICKLE, parts=[get_converter(each, scope) for each in bound]
        )
    )


def _adapt_arguments(cls: type, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    return (*arguments, ...) if cls is tuple and arguments else arguments


@functools.cache
def _leaf_converters() -> Mapping[Any, Converter]:
    converters = [
        LeafConverter(decimal.Decimal, read=lambda form: decimal.Decimal(str(form))),
        LeafConverter(complex),
        LeafConverter(dt.datetime, format_datetime, partial(parse_datetime, dt.datetime)),
        LeafConverter(dt.date, dt.date.isoformat, dt.date.fromisoformat),
        LeafConverter(dt.time, format_datetime, partial(parse_datetime, dt.time)),
        LeafConverter(dt.timedelta, msgspec.to_builtins, read_timedelta),
        BytesConverter(bytes),
        BytesConverter(bytearray),
    ]
    return {leaf.cls: leaf for leaf in converters}


def _path_converter(cls: type) -> Converter:
    """Return the converter for a path class. Its instances may be of a subclass, as with ``Path``."""
    return LeafConverter(type(cls()), name=cls.__name__)


def _leaf_converter(cls: type) -> Converter | None:
    """Return the converter for a scalar class, or None if the class is not a supported scalar."""
    if cls in _leaf_converters():
        return _leaf_converters()[cls]
    if cls is os.PathLike and (pathlib := sys.modules.get("pathlib")):
        return _union_converter([_SCALARS[str], _path_converter(pathlib.Path)])
    if cls.__module__.partition(".")[0] == "pathlib":
        return _path_converter(cls)
    if issubclass(cls, enum.Enum) and len(cls):
        return EnumConverter(cls)
    if f"{cls.__module__}.{cls.__qualname__}" in _STRING_TYPES:
        return LeafConverter(cls)
    numpy = sys.modules.get("numpy")
    if numpy is not None and issubclass(cls, numpy.generic):
        return LeafConverter(cls, to_builtin_scalar, forms=(bool, int, float, str))
    return None


@functools.lru_cache(maxsize=4096)
def find_record_converter(cls: Any, arguments: tuple[Any, ...] = ()) -> Converter | None:
    """Return the converter for a dataclass, msgspec struct, attrs class, pydantic model, NamedTuple or TypedDict."""
    if is_model_class(cls):
        return ModelConverter(cls)
    if (fields := _record_fields(cls)) is None:
        return None
    names = ", ".join(getattr(each, "__qualname__", str(each)) for each in arguments)
    name = f"{cls.__qualname__}[{names}]" if names else cls.__qualname__
    variables = _type_bindings(cls, arguments)

    def resolve_fields() -> list[RecordField]:
        types = _field_converters(cls, variables)
        return [RecordField(*field, types.get(field[0], ANYTHING)) for field in fields]

    return (
        TypedDictConverter(cls, name, resolve_fields)
        if typing.is_typeddict(cls)
        else RecordConverter(cls, name, resolve_fields)
    )


def _record_fields(cls: Any) -> list[tuple[str, str, str | None]] | None:
    """Return the name, JSON key and constructor argument of each field, or None if the class has no fields."""
    if dataclasses.is_dataclass(cls):
        return [(field.name, field.name, field.name if field.init else None) for field in dataclasses.fields(cls)]
    if issubclass(cls, msgspec.Struct):
        return list(zip(cls.__struct_fields__, cls.__struct_encode_fields__, cls.__struct_fields__, strict=True))
    if hasattr(cls, "__attrs_attrs__"):
        return [(field.name, field.name, field.alias if field.init else None) for field in cls.__attrs_attrs__]
    if typing.is_typeddict(cls) or (issubclass(cls, tuple) and hasattr(cls, "_fields")):
        return [(name, name, name) for name in getattr(cls, "_fields", None) or get_annotations(cls)]
    return None


def _type_bindings(cls: Any, arguments: Sequence[Any]) -> dict[Any, Any]:
    """Return the type variable bindings of a class and its bases."""
    bindings = dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False))
    for base in getattr(cls, "__orig_bases__", ()):
        bindings = _type_bindings(typing.get_origin(base), typing.get_args(base)) | bindings
    return {variable: bound for variable, bound in bindings.items() if variable is not bound}


def _field_converters(cls: Any, variables: Mapping[Any, Any]) -> dict[str, Converter]:
    """Return a converter for each annotation of a class, evaluated in the module that defines it."""
    converters: dict[str, Converter] = {}
    for base in reversed(cls.__mro__):
        scope = AnnotationScope(vars(sys.modules.get(base.__module__, builtins)), {base.__name__: base}, variables)
        converters |= {name: get_converter(each, scope) for name, each in get_annotations(base).items()}
    return converters
