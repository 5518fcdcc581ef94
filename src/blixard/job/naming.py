"""Finds the name under which a worker imports a function.

``functools.wraps`` copies ``__module__`` and ``__qualname__``, so these may lead to another object.
"""

from __future__ import annotations

import ast
import functools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import TypeVar

from blixard.errors import InvalidRequest

MAX_CACHED_ALIASES = 256
MAX_WRAPPERS = 50
T = TypeVar("T")


def undecorate(function: T) -> T:
    """Return the function inside an ``@app.job``, and any other object unchanged."""
    plain: T | None = getattr(function, "__blixard_function__", None)
    # An outer decorator copies this attribute, but its ``__wrapped__`` is the job function itself.
    return plain if plain is not None and plain is getattr(function, "__wrapped__", plain) else function


def find_job_function(function: object) -> object:
    """Return the outermost ``@app.job`` among a function and those that it wraps, or None."""
    return next((layer for layer in _unwrap(function) if hasattr(type(layer), "__blixard_options__")), None)


def check_named(function: Callable[..., object]) -> None:
    """Raise ``InvalidRequest`` for a callable without a name, such as a partial."""
    if not all(isinstance(getattr(function, name, None), str) for name in ("__module__", "__qualname__")):
        raise InvalidRequest(
            f"{function!r} is not a named function",
            field="function",
            hint="define a function with `def` at the top level of a file",
        )


def find_name(function: Callable[..., object]) -> tuple[str, str] | None:
    """Return the module and qualified name that lead to exactly this function, or None if there are none.

    Raises ``InvalidRequest`` if a worker would run the function without its wrapper, or another function.
    """
    module, name = function.__module__, function.__qualname__
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    # Compare by equality, since each lookup of a class method creates a new object.
    if found is function or undecorate(found) == function:
        if not (module == "__main__" and hasattr(function, "__wrapped__") and _is_wrapped_in_main(function)):
            return module, name
    elif alias := _find_alias(function):
        return alias
    else:
        layers = list(_unwrap(found))
        if function in layers:
            return module, name + ".__wrapped__" * layers.index(function)
        if isinstance(function, MethodType) or not any(layer in layers for layer in _unwrap(function)):
            _check_unambiguous(function, found)
            return None
    raise InvalidRequest(
        f"{module}:{name} refers to a different object on a worker, so the job would skip this function's wrapper",
        field="function",
        hint="write `name = app.job(wrapper(function))` at the top level of a module, and submit it "
        'under `if __name__ == "__main__":`',
    )


def _check_unambiguous(function: Callable[..., object], found: object) -> None:
    """Raise ``InvalidRequest`` if the module itself gives the function's name to ``found``, as it will on a worker.

    A mock, a reload or a second import also replaces the function, but only in this process.
    """
    own, other = (_get_definition(each) for each in (function, found))
    if own is None or other is None or own.__globals__ is not other.__globals__:
        return
    is_reloaded = own.__code__ is not other.__code__ and own.__code__.co_firstlineno == other.__code__.co_firstlineno
    if own.__qualname__ != other.__qualname__ or is_reloaded:
        return
    if isinstance(function, MethodType):
        reason, hint = "lacks the method's object or subclass", "call the method in a top-level function"
    else:
        reason, hint = "is defined again", "give each function its own name, or pass what differs as an argument"
    raise InvalidRequest(
        f"the job would run another function, because the name {own.__module__}:{own.__qualname__} {reason}",
        field="function",
        hint=hint,
    )


def _get_definition(function: object) -> FunctionType | None:
    *_, inner = _unwrap(function)
    inner = inner.__func__ if isinstance(inner, MethodType) else inner
    return inner if isinstance(inner, FunctionType) else None


def _unwrap(function: object) -> Iterator[object]:
    """Yield a function and those that it wraps, outermost first."""
    for _ in range(MAX_WRAPPERS):
        yield function
        if (function := getattr(function, "__wrapped__", None)) is None:
            return


@functools.lru_cache(MAX_CACHED_ALIASES)
def _is_wrapped_in_main(function: Callable[..., object]) -> bool:
    """Return whether the import leaves a bare function under this wrapper's name, and the main block replaces it."""
    setters = _find_setters(_parse(sys.modules["__main__"]), function.__qualname__)
    match [node for node in setters if not _has_main_guard(node)]:
        case [ast.FunctionDef(decorator_list=[]) | ast.AsyncFunctionDef(decorator_list=[])]:
            return len(setters) > 1
    return False


def describe_misnamed(function: Callable[..., object]) -> str:
    """Return the warning for a function that ``find_name`` cannot name."""
    return (
        f"the job will run {function.__module__}:{function.__qualname__}, which is not the object that was submitted, "
        "so a wrapper may be skipped; write `name = app.job(wrapper(function))` at the top level of a module, "
        "outside the main block"
    )


def get_import_root(path: Path, module: str) -> Path:
    """Return the directory on the import path from which a file is imported as ``module``."""
    depth = module.count(".") + (path.name == "__init__.py")
    return path.parents[min(depth, len(path.parents) - 1)]


def is_interactive(module: str) -> bool:
    """Return whether a module is an interactive session, that is, a ``__main__`` without a file."""
    file = getattr(sys.modules.get(module), "__file__", None)
    return module == "__main__" and (file is None or file.startswith("<"))


def is_main_guard(test: ast.expr) -> bool:
    """Return whether a condition holds only if the module runs as a program."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return any(map(is_main_guard, test.values))
    return isinstance(test, ast.Compare) and ast.unparse(test) in {"__name__ == '__main__'", "'__main__' == __name__"}


@functools.lru_cache(MAX_CACHED_ALIASES)
def _find_alias(function: Callable[..., object]) -> tuple[str, str] | None:
    for key, module in list(sys.modules.items()):
        if type(module) is not ModuleType or key.partition(".")[0] in sys.stdlib_module_names:
            continue
        for name, value in list(vars(module).items()):
            # Ask the type first, because lazy proxies run code on any attribute access.
            plain = value.__blixard_function__ if hasattr(type(value), "__blixard_options__") else value
            if plain is function and _is_set_on_import(module, name, function):
                return module.__name__, name
    return None


def _is_set_on_import(module: ModuleType, name: str, function: Callable[..., object]) -> bool:
    """Return whether a worker can import the module, and gets the value that the name has now."""
    body = _parse(module)
    if module.__name__ == "__main__" != function.__module__ and not any(map(_has_main_guard, body)):
        return False  # Importing it would run the program again.
    setters = _find_setters(body, name)
    # A loop's variable has its last value after the import.
    return bool(setters) and not any(_has_main_guard(node) or isinstance(node, ast.For | ast.While) for node in setters)


def _parse(module: ModuleType) -> list[ast.stmt]:
    try:
        return ast.parse(Path(vars(module).get("__file__") or "").read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return []


def _has_main_guard(node: ast.stmt) -> bool:
    return any(isinstance(each, ast.If) and is_main_guard(each.test) for each in ast.walk(node))


def _find_setters(body: list[ast.stmt], name: str) -> list[ast.stmt]:
    return [node for node in body if _assigns(node, name)]


def _assigns(node: ast.stmt, name: str) -> bool:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return node.name == name
    return any(
        isinstance(each, ast.Name) and each.id == name and isinstance(each.ctx, ast.Store) for each in ast.walk(node)
    )
