"""Finds the name under which a worker imports a function.

``functools.wraps`` copies ``__module__`` and ``__qualname__``, so these may lead to another object.
"""

from __future__ import annotations

import ast
import functools
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

MAX_CACHED_ALIASES = 256


def find_name(function: Callable[..., object]) -> tuple[str, str] | None:
    """Return the module and qualified name that lead to exactly this function, or None if there are none."""
    module, name = function.__module__, function.__qualname__
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    # Compare by equality, since each lookup of a class method creates a new object.
    if found is function or getattr(found, "__blixard_function__", found) == function:
        return module, name
    return _find_alias(function)


def describe_misnamed(function: Callable[..., object]) -> str:
    """Return the warning for a function that ``find_name`` cannot name."""
    return (
        f"the job will run {function.__module__}:{function.__qualname__}, which is not the object that was submitted, "
        "so a wrapper may be skipped; write `name = app.job(wrapper(function))` at the top level of a module, "
        "outside the main block"
    )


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
    try:
        body = ast.parse(Path(vars(module).get("__file__") or "").read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return False
    guards = [node for node in body if isinstance(node, ast.If) and is_main_guard(node.test)]
    if module.__name__ == "__main__" != function.__module__ and not guards:
        return False  # Importing it would run the program again.
    definitions = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
    setters = [node for node in body if (node.name == name if isinstance(node, definitions) else _assigns(node, name))]
    return len(setters) == 1 and isinstance(setters[0], ast.Assign | ast.AnnAssign | definitions)


def _assigns(node: ast.stmt, name: str) -> bool:
    return any(
        isinstance(each, ast.Name) and each.id == name and isinstance(each.ctx, ast.Store) for each in ast.walk(node)
    )
