"""Writes a graph's value as JSON from which it arrives equal, or refuses it.

LangGraph's serializer loses tuples and subclasses, and builds any class that stored data names. Here, a value is a
scalar, or a list of its kind and its content. Equal values have equal forms, which lets checkpoints share them.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import enum
import functools
import importlib
import math
import pickle
from collections.abc import Mapping
from typing import Any  # A graph's state may hold any value.

import msgspec
from langgraph.types import Send
from pydantic import BaseModel

from blixard.agents.plain_data import is_own_class
from blixard.domain.values.converters import ANYTHING, NotCarried
from blixard.domain.values.stored_types import COLLECTIONS, MAPPINGS, decode_types, encode_types
from blixard.domain.values.type_reader import TypeReader
from blixard.domain.values.type_writer import TypeWriter
from blixard.errors import StepChanged, ValueRefused
from blixard.sdk.installed.plain_classes import INSTALLED_PACKAGES, find_class

_FACTORIES: Mapping[str, type] = {**COLLECTIONS, **MAPPINGS, "int": int, "float": float, "str": str, "bool": bool}
_DATA_MODULES = (
    *(f"langchain_core.{name}." for name in ("agents", "documents", "messages", "outputs")),
    *("langgraph.checkpoint.serde.types.", "langgraph.types."),
)
"""The frameworks' modules whose classes only hold data."""
_HINT = (
    "keep standard values, messages, and dataclasses or Pydantic models from the top level of your modules in the "
    "graph's state; pass other objects in its context"
)


def encode(value: object) -> Any:
    """Return the value's form, or raise ``ValueRefused``."""
    try:
        return _encode(value)
    except RecursionError:
        return _pickle(value)


def _encode(value: Any) -> Any:
    cls = type(value)
    if value is None or cls is bool or (cls is int and value.bit_length() < 64):
        return value
    if cls is str:
        return value if value.isascii() else _encode_text(value)
    if cls is float and math.isfinite(value):
        return value
    if cls is int:
        return ["int", hex(value)]
    return _encode_container(value) or _encode_instance(value) or _encode_standard(value) or _pickle(value)


def _encode_text(text: str) -> Any:
    try:
        text.encode()
    except UnicodeEncodeError:
        return ["text", text.encode(errors="surrogatepass").decode("latin-1")]
    return text


def _encode_container(value: Any) -> list[Any] | None:
    cls = type(value)
    if cls in MAPPINGS.values():
        return [cls.__name__, *[_encode(each) for item in value.items() for each in item]]
    if cls is list or cls is tuple:
        return [cls.__name__, *map(_encode, value)]
    if cls is set or cls is frozenset:
        return [cls.__name__, *sorted(map(_encode, value), key=msgspec.json.encode)]
    if cls is collections.deque:
        return ["deque", _encode(list(value)), value.maxlen]
    if cls is collections.defaultdict and value.default_factory in (None, *_FACTORIES.values()):
        return ["defaultdict", getattr(value.default_factory, "__name__", None), _encode(dict(value))]
    if cls is Send:
        return ["Send", value.node, _encode(value.arg), _encode(value.timeout)]
    return None


def _encode_instance(value: Any) -> list[Any] | None:
    cls: Any = type(value)
    name = f"{cls.__module__}:{cls.__qualname__}"
    if name.startswith("langgraph.checkpoint.serde.types:_Transcript"):
        raise ValueRefused("a TranscriptChannel cannot be stored in steps", hint="use a checkpointer that supports it")
    if _find_data_class(name) is not cls:
        return None
    if isinstance(value, enum.Enum):
        content = value.value
    elif isinstance(value, BaseModel):
        content = value.__getstate__()
    elif isinstance(value, tuple):
        content = tuple(value)
    else:
        names = [*(field.name for field in dataclasses.fields(value)), *getattr(value, "__dict__", ())]
        content = {key: getattr(value, key) for key in names if hasattr(value, key) and not key.startswith("__")}
    return ["instance", name, _encode(content)]


def _encode_standard(value: object) -> list[Any] | None:
    """Use the codec of job results for dates, decimals and the like. It would flatten their subclasses."""
    with contextlib.suppress(NotCarried):
        form, node = TypeWriter(lambda: ANYTHING, is_checked=True, records_all=True).write(value)
        if type(form) is str and type(decode(stored := ["standard", form, encode_types(node)])) is type(value):
            return stored
    return None


def _pickle(value: object) -> list[Any]:
    refusal = f"a value of type {type(value).__qualname__} cannot be stored"
    if INSTALLED_PACKAGES:
        raise ValueRefused(f"{refusal}, because an installed app does not unpickle stored data", hint=_HINT)
    try:
        pickle.loads(data := pickle.dumps(value))  # noqa: S301 -- just written
    except Exception as error:
        raise ValueRefused(f"{refusal}: {error}", hint=_HINT) from error
    # Unlike Base64, this leaves text readable for the check that no secret is stored.
    return ["pickle", data.decode("latin-1")]


def decode(form: Any) -> Any:
    """Return a new copy of the value. Raises ``StepChanged`` if this process cannot build it."""
    if type(form) is not list:
        return form
    kind, *content = form
    if kind in MAPPINGS:
        items = dict(zip(map(decode, content[::2]), map(decode, content[1::2]), strict=True))
        return items if kind == "dict" else MAPPINGS[kind](items)
    match kind, *content:
        case "deque", items, limit:
            return collections.deque(decode(items), limit)
        case "defaultdict", factory, items:
            return collections.defaultdict(factory and _FACTORIES[factory], decode(items))
        case "Send", node, argument, timeout:
            return Send(node, decode(argument), timeout=decode(timeout))
        case "int", digits:
            return int(digits, 16)
        case "text", text:
            return text.encode("latin-1").decode(errors="surrogatepass")
        case "standard", text, types:
            return TypeReader(lambda: ANYTHING).read(text, decode_types(types))
        case "instance", name, state if cls := _find_data_class(name):
            return _build(cls, decode(state))
        case "pickle", data if not INSTALLED_PACKAGES:
            return pickle.loads(data.encode("latin-1"))  # noqa: S301 -- as a step's error is
        case _ if kind in COLLECTIONS:
            return COLLECTIONS[kind](map(decode, content))
    what = f"the class {content[0]}" if kind == "instance" else "a pickle"
    hint = "define the class under that name, and import it at the top of the job's module; or use `blixard rerun ID`"
    raise StepChanged(f"the graph's stored state has {what}, which this process cannot load", hint=hint)


def _find_data_class(name: str) -> Any:
    """Stored data must not make an installed app import other modules, or build a library's objects."""
    module = name.partition(":")[0]
    is_listed = f"{module}.".startswith(_DATA_MODULES)
    if (cls := find_class(name)) is None and (is_listed or not INSTALLED_PACKAGES):
        with contextlib.suppress(ImportError):  # A node that is now skipped may have imported it.
            importlib.import_module(module)
        cls = find_class(name)
    is_trusted = is_listed or module.partition(".")[0] in INSTALLED_PACKAGES - {"blixard"}
    # A module's attribute may be a class that it has imported.
    if cls is None or cls.__module__ != module or not _is_data(cls):
        return None
    return cls if is_trusted or is_own_class(cls) else None


@functools.lru_cache(1024)
def _is_data(cls: type) -> bool:
    if dataclasses.is_dataclass(cls):
        return cls.__new__ is object.__new__
    return issubclass(cls, enum.Enum | BaseModel) or (issubclass(cls, tuple) and hasattr(cls, "_fields"))


def _build(cls: Any, state: Any) -> object:
    """Constructors and validators may change a value, so they do not run again. New fields get their defaults."""
    if issubclass(cls, enum.Enum):
        return cls(state)
    if issubclass(cls, tuple):
        return tuple.__new__(cls, state)
    instance = object.__new__(cls)
    if isinstance(instance, BaseModel):
        values = state["__dict__"]
        for name, info in cls.model_fields.items():
            if name not in values and not info.is_required():
                values[name] = info.get_default(call_default_factory=True, validated_data=values)
        instance.__setstate__(state)
        return instance
    for field in dataclasses.fields(cls):
        if field.name not in state and field.default_factory is not dataclasses.MISSING:
            state[field.name] = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            state.setdefault(field.name, field.default)
    for name, value in state.items():
        object.__setattr__(instance, name, value)
    return instance
