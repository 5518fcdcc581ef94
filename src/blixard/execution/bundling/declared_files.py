"""Reads the ``include`` option of a job's decorator without running its module."""

from __future__ import annotations

import ast
from pathlib import Path

from blixard.domain.rules.decorators import find_function, job_decorators
from blixard.execution.bundling.added_paths import assigned_names, evaluate_path
from blixard.execution.bundling.archive import read_module


def read_included(archive: bytes, root: Path, function: str) -> set[Path] | None:
    """Return the paths that ``module:function`` includes, or None if they are known only at runtime.

    ``archive`` is a bundle of the directory ``root``.
    """
    module, _, name = function.partition(":")
    path = root / module.replace(".", "/")
    file = path / "__init__.py" if (path / "__init__.py").is_file() else path.with_suffix(".py")
    try:
        tree = ast.parse(read_module(archive, module) or b"")
    except (SyntaxError, ValueError, RecursionError):
        return None
    names = assigned_names(tree)
    value = _find_option(tree, name)
    if isinstance(value, ast.Name):
        value = names.get(value.id, value)
    if not isinstance(value, ast.List | ast.Tuple):
        return None
    paths = {evaluate_path(item, file, names) for item in value.elts}
    return None if None in paths else set(filter(None, paths))


def _find_option(tree: ast.Module, name: str) -> ast.expr:
    function = find_function(tree.body, name)
    calls = [] if function is None else [call for _, call in job_decorators(function) if isinstance(call, ast.Call)]
    values = (keyword.value for call in calls for keyword in call.keywords if keyword.arg == "include")
    return next(values, ast.List(elts=[]))
