"""Finds conditions that depend on a clock in code that is replayed, without running it.

A replay reads the clock again, so a loop that polls until ``time.time() + 10`` never ends. The journal cannot notice
this, because every replay makes the same calls. Other uses of a clock are harmless, or change a call and are reported.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterable, Iterator

from blixard.domain.rules.decorators import FunctionNode, find_function
from blixard.execution.bundling.module_source import ModuleSource

_TIME_FUNCTIONS = ("time", "monotonic", "perf_counter")
_CLOCKS = frozenset(
    {
        *(f"time.{name}{unit}" for name in _TIME_FUNCTIONS for unit in ("", "_ns")),
        *(f"datetime.datetime.{name}" for name in ("now", "utcnow", "today")),
        "datetime.date.today",
        "django.utils.timezone.now",
    }
)
_SUSPENDING = frozenset({"sleep", "wait_for", "wait_for_any", "wait_for_any_async"})


def describe_clock_reads(source: bytes, function: str | None, *, is_workflow: bool) -> list[str]:
    """Return a warning for each clock that decides a condition in a top-level function, or for None, in a script.

    Functions of the same module count if the code calls them directly, which excludes those that it runs as steps.
    """
    if not is_workflow and b"current_job" not in source:
        return []
    tree, origins = _parse(source)
    entry = tree if function is None else find_function(tree.body, function)
    bodies = [] if entry is None else _list_bodies(tree, entry)
    if not is_workflow and not any(_suspends(node, origins) for body in bodies for node in body):
        return []
    clocks = sorted({clock for body in bodies for clock in _find_deciding_clocks(body, origins)})
    return [
        f"a condition depends on {clock}(), which gives another time in each replay, so a loop with a deadline may "
        "never end; use blixard.current_job().now() instead"
        for clock in clocks
    ]


@functools.lru_cache(1)
def _parse(source: bytes) -> tuple[ast.Module, dict[str, str]]:
    """Return a module's tree and the origins of its imports. Its functions are usually checked in a row."""
    tree = ast.parse(source)
    return tree, ModuleSource("", None, tree).origins


def _list_bodies(tree: ast.Module, entry: ast.Module | FunctionNode) -> list[list[ast.AST]]:
    """Return the nodes of ``entry``, and those of each function that it calls."""
    scopes = [entry]
    bodies = []
    for scope in scopes:  # The loop appends to this list.
        body = list(_walk(scope.body))
        bodies.append(body)
        for node in body:
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                called = find_function(tree.body, node.func.id)
                if called is not None and called not in scopes:
                    scopes.append(called)
    return bodies


def _walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield nodes and their descendants, except for nested functions, which are usually steps."""
    waiting = list(nodes)
    while waiting:
        node = waiting.pop()
        if not isinstance(node, FunctionNode | ast.Lambda | ast.ClassDef):
            yield node
            waiting += ast.iter_child_nodes(node)


def _resolve(callee: ast.expr, origins: dict[str, str]) -> str:
    """Return the full dotted name of an imported object, or an empty string."""
    if isinstance(callee, ast.Attribute):
        owner = _resolve(callee.value, origins)
        return owner and f"{owner}.{callee.attr}"
    return origins.get(callee.id, "") if isinstance(callee, ast.Name) else ""


def _suspends(node: ast.AST, origins: dict[str, str]) -> bool:
    """Return whether this is a call such as ``job.sleep()``, as opposed to ``time.sleep()``."""
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return False
    return node.func.attr in _SUSPENDING and not _resolve(node.func, origins)


def _find_deciding_clocks(body: list[ast.AST], origins: dict[str, str]) -> Iterator[str]:
    """Yield the clocks that the conditions read, directly or through local variables."""
    values: dict[str, list[ast.expr]] = {}
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                if isinstance(target, ast.Name):
                    values.setdefault(target.id, []).append(node.value)
    expressions = [node.test for node in body if isinstance(node, ast.While | ast.If)]
    for expression in expressions:  # The loop appends to this list.
        for node in _walk([expression]):
            if isinstance(node, ast.Name):
                expressions += values.pop(node.id, [])
            elif isinstance(node, ast.Call) and (name := _resolve(node.func, origins)) in _CLOCKS:
                yield name
