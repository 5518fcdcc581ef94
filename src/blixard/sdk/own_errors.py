"""Gives a job's error the classes of the user's project and libraries, so that ``except CardDeclined`` matches it.

The job names the classes, and is untrusted. It can select only among those that this process has already imported, and
none of their code runs: no constructor, metaclass or ``__init_subclass__``.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NoReturn, cast  # Attributes can have any type.

from blixard import errors
from blixard.errors import BlixardError, JobError
from blixard.job.current import find_run_age
from blixard.sdk.error_classes import MISLEADING, E, combine, list_classes

_EXCLUDED = (*MISLEADING, MemoryError, BlixardError)
_INSTALLED = frozenset(("site-packages", "dist-packages"))


class OwnError(Exception):
    """The first base of such an error. It keeps the other classes from treating it as one of their own instances."""

    # A parent is retried by its own policy, even if the child's class derives from NonRetryable or RetryAfter.
    __blixard_retryable__ = True
    __blixard_retry_after__ = None
    __repr__ = BaseException.__repr__
    __setattr__ = BaseException.__setattr__
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __init_subclass__(cls) -> None:
        """Do nothing, so that a registry of the user's subclasses does not see this one."""

    def __bool__(self) -> bool:
        return True

    def __str__(self) -> str:
        return JobError.__str__(self) if isinstance(self, JobError) else str(self.message)

    def __getattribute__(self, name: str) -> Any:
        """Hide the other classes' defaults and properties, which may differ from what the job's exception had."""
        state = BaseException.__getattribute__(self, "__dict__")
        if name in state:
            return state[name]
        if name == "code" and any(map(_has_own_code, type(self).__mro__)):
            raise AttributeError(name)  # A handler would take Blixard's error code for that of its own class.
        owner = next((cls for cls in type(self).__mro__ if name in vars(cls)), OwnError)
        is_native = name.startswith("__") or owner.__module__ in {"builtins", errors.__name__}
        if not is_native and not isinstance(vars(owner).get(name), FunctionType):
            raise AttributeError(name)
        return BaseException.__getattribute__(self, name)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the error has no attribute {name!r}, because the attributes of a job's exception do not travel with it; "
            "put the detail in the exception's message, or return it as the job's result"
        )

    def __reduce__(self) -> tuple[object, ...]:
        own = tuple(f"{cls.__module__}.{cls.__qualname__}" for cls in type(self).__bases__[2:])
        return rebuild, (tuple(list_classes(cast("type[BlixardError]", type(self)))), own, vars(self))


def _has_own_code(cls: type) -> bool:
    constructor = getattr(vars(cls).get("__init__"), "__code__", None)
    names = (*vars(cls), *(() if constructor is None else (*constructor.co_names, *constructor.co_varnames)))
    return "code" in names and cls.__module__ != errors.__name__


def add_own_classes(error: E, names: Iterable[str], function: Callable[..., object] | None) -> E:
    """Return the error as an instance of those of the named classes that a caller of ``function`` may expect."""
    if find_run_age().is_old:  # Its replay must take the branch that it took under an earlier release.
        return error
    classes = [cls for name in names for cls in _find_classes(name) if _is_expected(cls, function)]
    return _derive_error(type(error), classes, vars(error)) if classes else error


def rebuild(native: tuple[str, ...], own: tuple[str, ...], state: dict[str, object]) -> BlixardError:
    """Return an error with these classes and attributes. Pickles refer to this function."""
    return _derive_error(combine(native), [cls for name in own for cls in _find_classes(name)], state)


def _derive_error(native: type[E], classes: Iterable[type], state: dict[str, object]) -> E:
    derived = _derive_class(cast("type", native), tuple(dict.fromkeys(classes)))
    error = cast("E", _allocate(derived))
    vars(error).update(state)
    error.args = (error.message,)
    if isinstance(error, SyntaxError):  # A traceback prints this instead of str(error).
        error.msg = str(error)
    return error


@functools.lru_cache(maxsize=256)
def _derive_class(native: type, classes: tuple[type, ...]) -> type:
    """Return a class with the name of ``native`` that derives from as many of ``classes`` as possible."""
    derived, added = native, list[type]()
    for cls in classes:
        if cls not in derived.__mro__:
            with contextlib.suppress(TypeError):  # The class is final, or its layout or metaclass conflicts.
                metaclass = type(cls) if issubclass(type(cls), type(derived)) else type(derived)
                bases = (OwnError, native, *added, cls)
                candidate = type.__new__(metaclass, native.__name__, bases, {"__module__": errors.__name__})
                _allocate(candidate)
                derived, added = candidate, [*added, cls]
    return derived


def _allocate(cls: Any) -> BaseException:
    base = cls
    while base.__module__ != "builtins":
        base = base.__base__
    return cast("BaseException", base.__new__(cls))


def _find_classes(name: str) -> Iterator[type]:
    """Yield the imported exception classes that a job knows as ``module.Class``. A script may have two copies."""
    parts = name.split(".")
    for length in range(1, len(parts)):
        for module in _find_modules(".".join(parts[:length])):
            found: object = module
            for part in parts[length:]:
                found = vars(found).get(part) if isinstance(found, ModuleType | type) else None
            if isinstance(found, type) and _is_allowed(found):
                yield found


def _find_modules(name: str) -> Iterator[object]:
    yield sys.modules.get(name)
    main = sys.modules.get("__main__")
    file = PurePath(getattr(main, "__file__", None) or "__main__").with_suffix("")
    if list(file.parts[-len(parts := name.split(".")) :]) == parts:  # A job imports the main script by its name.
        yield main


def _is_allowed(cls: type) -> bool:
    is_foreign = _get_package(cls.__module__) not in {"builtins", "blixard"}
    return is_foreign and issubclass(cls, Exception) and not issubclass(cls, _EXCLUDED) and not hasattr(cls, "__del__")


def _is_expected(cls: type, function: Callable[..., object] | None) -> bool:
    """Return whether a class is the project's, or from a package that the function's module imports at the top.

    Whether any other package is imported can differ between the attempts of a workflow.
    """
    package = _get_package(cls.__module__)
    file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    if package not in sys.stdlib_module_names and _INSTALLED.isdisjoint(PurePath(file).parts):
        return True
    return function is not None and package in _list_imported_packages(function)


def _list_imported_packages(function: Callable[..., object]) -> set[str]:
    names = getattr(inspect.unwrap(function), "__globals__", {})
    modules = [names.get("__name__"), *map(_find_module_name, list(names.values()))]
    return {_get_package(name) for name in modules if isinstance(name, str)}


def _find_module_name(value: Any) -> object:
    kind = type(value)  # ``isinstance`` would evaluate a lazy object, such as Django's settings.
    if issubclass(kind, ModuleType):
        return value.__name__
    return (value if issubclass(kind, type | FunctionType | BuiltinFunctionType) else kind).__module__


def _get_package(module: str) -> str:
    """Return a module's top-level package. ``csv``, for example, has its error in ``_csv``."""
    package = module.partition(".")[0]
    return package.removeprefix("_") if package.removeprefix("_") in sys.stdlib_module_names else package
