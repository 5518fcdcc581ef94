"""Pickles the error of a durable step. Only that job loads it, and an installed app restricts how.

A replay cannot pass a step whose error is lost. An incomplete copy is therefore better than none.
"""

from __future__ import annotations

import contextlib
import copy
import copyreg
import io
import pickle
import sys
import traceback
from collections.abc import Callable, Iterator
from types import FunctionType, MemberDescriptorType
from typing import Any, NoReturn, cast  # Pickle's hooks take and return arbitrary objects.

from blixard.errors import LimitExceeded, StepChanged
from blixard.job.advice import STORED_ERROR_NOTE
from blixard.job.calls import warn

MAX_TRACEBACK_LENGTH = 8_000
MAX_ERROR_BYTES = 190 * 1024
"""Fits in a job call as Base64."""
SHORT_TEXT, SHORT_VALUE = 32_000, 500
"""The lengths to which a large error's strings are cut, and if that fails, its strings and collections."""
MAX_DESCRIBED_OBJECTS = 100
Loader = Callable[[bytes], tuple[Exception, str]]
_loaders: list[Loader] = []


def set_loader(loader: Loader) -> None:
    """Make this process load errors and their tracebacks with ``loader`` instead of unpickling them."""
    _loaders[:] = [loader]


def dump_error(error: Exception) -> bytes:
    """Return a pickle that ``load_error`` can load. Pickling user-defined objects may raise anything."""
    with contextlib.suppress(Exception):
        return _dump(error, sys.maxsize)
    warn(f"a replay gets a shortened copy of the step's {type(error).__name__}; read its details inside the step")
    with contextlib.suppress(Exception):
        return _dump(error, SHORT_TEXT)
    return _dump(error, SHORT_VALUE)


def load_error(data: bytes) -> Exception:
    error, trace = _loaders[-1](data) if _loaders else _ErrorUnpickler(io.BytesIO(data)).load()
    vars(error).setdefault("__notes__", []).append(f"{STORED_ERROR_NOTE}{trace}")
    return cast("Exception", error)


def _dump(error: Exception, longest: int) -> bytes:
    out = io.BytesIO()
    trace = "".join(traceback.format_tb(error.__traceback__)[1:]).rstrip()[-MAX_TRACEBACK_LENGTH:]
    pickler = _ErrorPickler(out, longest)
    pickler.dump((error, trace))
    if out.tell() > MAX_ERROR_BYTES:
        raise LimitExceeded(f"it is larger than {MAX_ERROR_BYTES} bytes")
    data = out.getvalue()
    if _loaders:
        # A second pickle describes the objects that the loader may have to replace.
        pickler.dump(list(_describe(pickler.objects[:MAX_DESCRIBED_OBJECTS])))
        if out.tell() <= MAX_ERROR_BYTES:
            data = out.getvalue()
    load_error(data)
    return data


def _describe(objects: list[object]) -> Iterator[tuple[object, tuple[str, str, list[str]]]]:
    for value in objects:
        bases = [base for base in type(value).__mro__[1:] if issubclass(base, BaseException)]
        with contextlib.suppress(Exception):
            yield value, (str(value), repr(value), [f"{base.__module__}:{base.__qualname__}" for base in bases])


class _ErrorUnpickler(pickle.Unpickler):
    def persistent_load(self, value: object) -> object:
        return value


class _ErrorPickler(pickle.Pickler):
    def __init__(self, out: io.BytesIO, longest: int) -> None:
        super().__init__(out, protocol=4)
        self._longest = longest
        self.objects: list[object] = []

    def persistent_id(self, value: Any) -> object:
        """Replace a long value. No other hook sees the built-in types."""
        if type(value) in {str, bytes} and len(value) > self._longest:
            return value[: self._longest // 2] + value[-self._longest // 2 :]
        if self._longest == SHORT_VALUE and type(value) in {list, tuple, set, dict} and len(value) > SHORT_VALUE:
            return _Omitted(value)
        return None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, BaseException):
            self.objects.append(value)
            return _reduce_error(value)
        with contextlib.suppress(Exception):
            if isinstance(value, type | FunctionType | _Omitted):
                pickle.dumps(value)
                return NotImplemented
            if self._longest > SHORT_VALUE and not _has_finalizer(value) and not _is_local(type(value)):
                self.objects.append(value)
                return _reduce_object(value)
        if isinstance(value, type) and issubclass(value, BaseException):
            return _find_class, (value.__module__, value.__qualname__, value.__bases__)
        return copy.copy, (_Omitted(value),)


def _is_local(cls: type) -> bool:
    """Return whether a class cannot be imported. Django's lazy strings are pickled without their local classes."""
    return "<locals>" in cls.__qualname__ and not cls.__module__.startswith("django.utils.")


def _has_finalizer(value: Any) -> bool:
    """Return whether deleting a copy could release something that the original still uses."""
    if type(value).__name__ == "_TemporaryFileCloser":  # Also part of urllib's HTTPError.
        return bool(value.delete)
    return isinstance(getattr(type(value), "__del__", None), FunctionType)


def _reduce_object(value: Any) -> Any:
    cls = type(value)
    if cls.__name__ == "CIMultiDictProxy":  # aiohttp's headers are a view of a picklable mapping.
        return cls, (value.copy(),)
    if (cls.__module__, cls.__name__) == ("http.client", "HTTPResponse"):
        return _new, (cls,), {**vars(value), "fp": io.BytesIO(_peek_body(value)), "chunked": False, "length": None}
    return copyreg.dispatch_table[cls](value) if cls in copyreg.dispatch_table else value.__reduce_ex__(4)


def _peek_body(response: Any) -> bytes:
    """Return the start of an HTTP response's unread body, and leave it there for the job to read."""
    if response.fp is None:
        return b""
    source = _new(type(response))
    vars(source).update(vars(response))
    response.fp, response.chunked = io.BufferedReader(source, MAX_ERROR_BYTES), False
    return bytes(response.fp.peek())


def _reduce_error(error: BaseException) -> Any:
    """Bypass constructors, which often take other arguments than their base, and reducers, which often drop state."""
    cls = type(error)
    reduce: Any = next(
        base.__reduce__
        for base in cls.__mro__
        if issubclass(base, BaseException) and not isinstance(base.__reduce__, FunctionType)
    )
    if cls.__module__.startswith("pydantic_core") and cls.__name__ == "ValidationError":
        title, _, *options = reduce(error)[1]
        return _create_validation_error, (cls, title, cast("Any", error).errors(), *options)
    if getattr(reduce, "__objclass__", cls).__module__ != "builtins":  # Only an extension type knows its own state.
        return NotImplemented
    state: dict[str, object] = {"args": error.args, "__cause__": error.__cause__}
    for base in cls.__mro__:
        for name, member in vars(base).items():
            if isinstance(member, MemberDescriptorType) and hasattr(error, name):
                value = getattr(error, name)
                if base.__module__ != "builtins" or (value is not None and name != "obj"):
                    state[name] = value
    # HTTPError caches wrappers of its file's methods.
    state |= {k: v for k, v in vars(error).items() if not (isinstance(v, FunctionType) and hasattr(v, "_closer"))}
    return _create, (cls, reduce(error)[1]), state, None, None, _set_state


# Stored pickles name everything below, so it must not move.


class _Omitted:
    """Stands for an object that cannot be stored, such as a socket. Keeps its text and its scalar attributes."""

    def __init__(self, value: object) -> None:
        self._text = type(value).__name__
        with contextlib.suppress(Exception):
            self._text = repr(value)[:SHORT_VALUE]
            scalars = {str, bytes, int, float, bool, type(None)}
            vars(self).update({k: v for k, v in vars(value).items() if type(v) in scalars and not k.startswith("_")})

    def __repr__(self) -> str:
        return self._text

    def __str__(self) -> str:
        return str(vars(self).get("_str", self._text))

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise StepChanged(
            f"{name!r} of {self._text} could not be stored with the step's error", hint="use it inside the step"
        )


def _new(cls: Any) -> Any:
    return cls.__new__(cls)


def _find_class(module: str, name: str, bases: tuple[type, ...]) -> type:
    """Return the latest definition of a class that cannot be imported, or else a class with its name and bases."""
    classes: list[type] = bases[0].__subclasses__()
    for cls in reversed(classes):
        if (cls.__module__, cls.__qualname__, cls.__bases__) == (module, name, bases):
            return cls
    return type(name.rpartition(".")[2], bases, {"__module__": module, "__qualname__": name})


def _create_validation_error(cls: Any, title: str, lines: list[dict[str, Any]], *options: object) -> object:
    for line in lines:
        if "url" not in line:  # Pydantic can look up only its own error types.
            line["type"] = sys.modules[cls.__module__].PydanticCustomError(line["type"], line["msg"], line.get("ctx"))
    return cls.from_exception_data(title, lines, *options)


def _create(cls: type[BaseException], args: tuple[object, ...]) -> BaseException:
    base: Any = cls
    while base.__module__ != "builtins":
        base = base.__base__
    error: BaseException = base.__new__(cls, *args)
    base.__init__(error, *args)
    return error


def _set_state(error: BaseException, state: dict[str, object]) -> None:
    for name, value in state.items():
        with contextlib.suppress(AttributeError):  # The constructor has set the read-only ones.
            BaseException.__setattr__(error, name, value)
