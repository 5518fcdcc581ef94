"""Loads the error of a durable step as exceptions and plain data, because any worker's token can store one.

The pickle is parsed into inert ``Call`` objects, and only what is known to be harmless is built from them. Any other
object becomes a placeholder with its attributes and text. No value is ever a function: one stored as an attribute would
be called in place of a method.
"""

from __future__ import annotations

import contextlib
import enum
import pickle
import sys
import zoneinfo
from types import FunctionType, MemberDescriptorType
from typing import Any  # A pickle holds arbitrary values.

from blixard.job.calls import warn
from blixard.job.step_errors import _create, _create_validation_error, _Omitted
from blixard.sdk.installed.inert_pickle import Call, parse
from blixard.sdk.installed.plain_classes import (
    CONTAINERS,
    RECORD_CLASSES,
    VALUE_CLASSES,
    find_class,
    has_only_fields,
    is_error_class,
)

_FIND_CLASS = "blixard.job.step_errors:_find_class"


def load_plain_error(data: bytes) -> tuple[Exception, str]:
    """Return a stored error and its traceback. Invalid data may raise any ``Exception``."""
    (stored, trace), *appendix = parse(data)
    descriptions = dict(appendix[0]) if appendix else {}
    error = _Builder(descriptions).build(stored)
    if not isinstance(error, Exception) or not isinstance(trace, str):
        raise pickle.UnpicklingError("it is not an exception")
    return error, trace


class _Builder:
    def __init__(self, descriptions: dict[Call, tuple[str, str, list[str]]]) -> None:
        self._descriptions = descriptions
        """The ``str``, ``repr`` and base classes of objects. Errors from release 0.4 have none."""
        self._built: dict[int, Any] = {}

    def build(self, value: Any) -> Any:
        key = id(value)
        if key in self._built:
            return self._built[key]
        # A mutable value is registered before its content, which may refer to it.
        if isinstance(value, list):
            self._built[key] = []
            self._built[key].extend(map(self.build, value))
        elif isinstance(value, dict):
            self._built[key] = {}
            self._built[key].update((self.build(name), self.build(item)) for name, item in value.items())
        elif isinstance(value, tuple | set | frozenset):
            self._built[key] = type(value)(map(self.build, value))
        elif isinstance(value, Call):
            self._built[key] = self._build_call(value)
        elif isinstance(value, type) and issubclass(value, Call):
            self._built[key] = _build_reference(value.name)
        return self._built.get(key, value)

    def _build_call(self, call: Call) -> object:
        match call.name, call.args:
            case "blixard.job.step_errors:_create", (cls, args):
                error = _create(self._find_error_class(cls, call), self.build(args))
                return self._fill(call, error)
            case "blixard.job.step_errors:_create_validation_error", (_, *args):
                from pydantic_core import ValidationError

                return _create_validation_error(ValidationError, *map(self.build, args))
            case "blixard.job.step_errors:_new", (cls,):
                return self._build_object(call, cls.name, ())
            case "copy:copy", (value,):
                return self.build(value)
            case "builtins:getattr", (cls, str(member)) if isinstance(find_class(cls.name), enum.EnumType):
                return find_class(cls.name).__members__[member]
            case "_operator:or_", (left, right) if isinstance(self.build(left), enum.Flag):  # early Python 3.11
                return self.build(left) | self.build(right)
            case "", (Call(args=(cls, "_unpickle")), str(key), _) if cls.name == "zoneinfo:ZoneInfo":
                return zoneinfo.ZoneInfo(key)
            case "django.utils.functional:_lazy_proxy_unpickle", (function, (str(text),), *_) if (
                function.name == "django.utils.translation:gettext"
            ):
                return sys.modules["django.utils.translation"].gettext(text)
            case "django.utils.translation:_lazy_number_unpickle", (
                _,
                _,
                str(number),
                {"singular": str(singular), "plural": str(plural)},
            ):
                return sys.modules["django.utils.translation"].ngettext_lazy(singular, plural, number)
            case "tempfile:_TemporaryFileCloser", ():  # Part of urllib's HTTPError. It must not delete a file.
                return find_class(call.name)(self.build(call.state["file"]), "", delete=False)
        return self._build_object(call, call.name, self.build(call.args))

    def _build_object(self, call: Call, name: str, args: tuple[Any, ...]) -> object:
        cls = find_class(name)
        if cls is None:
            return self._build_placeholder(call, name)
        if issubclass(cls, enum.Enum):
            return _find_member(cls, *args)
        if is_error_class(cls):
            return self._build_extension_error(call, cls, args)
        with contextlib.suppress(TypeError):  # An argument may have become a placeholder.
            if name in VALUE_CLASSES:
                return self._fill_items(call, cls(*args))
            if name in RECORD_CLASSES or has_only_fields(cls):
                has_setter = name in RECORD_CLASSES and hasattr(cls, "__setstate__")
                return self._fill(call, _allocate(cls, args), has_setter=has_setter)
        base = next((base for base in CONTAINERS if issubclass(cls, base)), None)
        if base is None:
            return self._build_placeholder(call, name)
        fields = dict(zip(getattr(cls, "_fields", ()), args, strict=False))
        content = [args] if fields else [arg for arg in args[:1] if isinstance(arg, CONTAINERS)]
        container = type(cls.__name__, (base,), {})(*content)
        vars(container).update(fields)
        return self._fill(call, container)

    def _build_extension_error(self, call: Call, cls: Any, args: tuple[Any, ...]) -> object:
        """Build an error that pickles itself, such as psycopg2's. Methods that are written in Python are bypassed."""
        if any(isinstance(method, FunctionType) for method in (cls.__new__, cls.__init__, cls.__setstate__)):
            return self._fill(call, _create(cls, args))
        return self._fill(call, cls(*args), has_setter=cls.__setstate__ is not BaseException.__setstate__)

    def _build_placeholder(self, call: Call, name: str) -> object:
        label = f"<{name.replace(':', '.')}>"
        text, representation, _ = self._descriptions.get(call, (label, label, []))
        placeholder = self._fill(call, _make_placeholder(label))
        vars(placeholder).update(_str=str(text), _text=str(representation))
        return placeholder

    def _find_error_class(self, stored: Any, error: Call | None = None) -> Any:
        """Return an exception class, or a substitute with its name, bases and message if it is not imported."""
        if stored.name == _FIND_CLASS:
            module, name, parents = stored.args
            bases = tuple(find_class(parent.name) or self._find_error_class(parent) for parent in parents)
            error_bases = tuple(filter(is_error_class, bases))
            for cls in reversed(error_bases[0].__subclasses__()):
                if (cls.__module__, cls.__qualname__, cls.__bases__) == (module, name, bases) and is_error_class(cls):
                    return cls
            return _make_error_class(module, name, error_bases, self._get_text(error))
        cls = find_class(stored.name)
        if is_error_class(cls):
            return cls
        names = self._descriptions[error][2] if error in self._descriptions else []
        error_bases = tuple(filter(is_error_class, map(find_class, names)))
        module, _, name = stored.name.partition(":")
        if not error_bases and module not in sys.modules:
            statement = f"import {module}"
            warn(
                f"a step's stored {name!r} is replayed as a plain Exception, so handlers for its base classes do not "
                f"catch it; add {statement!r} at the top of the job's module"
            )
        return _make_error_class(module, name, error_bases or (Exception,), self._get_text(error))

    def _get_text(self, call: Call | None) -> str | None:
        return str(self._descriptions[call][0]) if call in self._descriptions else None

    def _fill(self, call: Call, target: Any, *, has_setter: bool = False) -> Any:
        """Give a new object its items and attributes."""
        self._built[id(call)] = target
        if isinstance(target, list | dict):
            self._fill_items(call, target)
        state = self.build(call.state)
        if has_setter and state is not None:
            target.__setstate__(state)
            return target
        for name, value in _list_attributes(find_class(call.name), state).items():
            _set_attribute(target, name, value)
        return target

    def _fill_items(self, call: Call, target: Any) -> Any:
        self._built[id(call)] = target
        for element in call.elements:
            target.append(self.build(element))
        for key, value in call.entries:
            target[self.build(key)] = self.build(value)
        return target


def _build_reference(name: str) -> object:
    """Return a class or function that is used as a value, if calling it is harmless, or else a placeholder."""
    cls = find_class(name)
    if cls in (bool, *CONTAINERS) or (is_error_class(cls) and cls.__module__ == "builtins"):
        return cls
    return _make_placeholder(name if cls is None else type.__repr__(cls))


def _make_placeholder(text: str) -> _Omitted:
    placeholder = _Omitted(None)
    vars(placeholder)["_text"] = text
    return placeholder


def _make_error_class(module: str, name: str, bases: tuple[type, ...], message: str | None) -> type:
    if module == "builtins":  # `_create` would trust the constructor that the class inherits.
        module = "unknown"
    members: dict[str, object] = {"__module__": str(module), "__qualname__": name}
    if message is not None:
        # This base also keeps later errors, which have other messages, from finding the class by its bases.
        bases = (type("StoredMessage", (), {"__str__": lambda _: message, "__slots__": ()}), *bases)
    return type(name.rpartition(".")[2], bases, members)


def _find_member(cls: Any, value: object) -> object:
    """Return a member of an enumeration without calling its ``_missing_`` hook."""
    for member in cls.__members__.values():
        if member.value == value:
            return member
    return cls(value) if issubclass(cls, enum.Flag) and type(value) is int else value


def _allocate(cls: Any, args: tuple[Any, ...]) -> object:
    """Create an instance without running a constructor that is written in Python."""
    base = cls
    while isinstance(base.__new__, FunctionType):
        base = base.__base__
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return tuple.__new__(cls, args)
    if not issubclass(cls, CONTAINERS):
        return base.__new__(cls)
    instance = base.__new__(cls, *args[:1])
    if isinstance(instance, set | dict):
        instance.update(*args[:1])
    elif isinstance(instance, list) and args:
        instance.extend(args[0])
    return instance


def _list_attributes(cls: Any, state: object) -> dict[Any, Any]:
    match state:
        case {"__dict__": dict(fields)} | dict(fields):  # Pydantic's models nest their fields.
            return dict(fields)
        case list(values):  # a frozen dataclass with slots
            return dict(zip(getattr(cls, "__dataclass_fields__", ()), values, strict=False))
        case (dict() | None as attributes, dict(slots)):
            return {**(attributes or {}), **slots}
    return {}


def _set_attribute(target: object, name: str, value: object) -> None:
    """Set an attribute without running a property or ``__setattr__``."""
    member = next((vars(base)[name] for base in type(target).__mro__ if name in vars(base)), None)
    with contextlib.suppress(AttributeError, TypeError):  # It is read-only, or the class has changed.
        if isinstance(target, BaseException) and name in {"args", "__cause__"}:
            vars(BaseException)[name].__set__(target, value)
        elif isinstance(member, MemberDescriptorType):
            member.__set__(target, value)
        else:
            vars(target)[name] = value
