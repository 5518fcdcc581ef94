"""Statically finds the directories that a Python file adds to ``sys.path``."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from blixard.system.platforms import IS_WINDOWS

_INSTALLED = {"site-packages", "dist-packages"}
"""Directories of installed packages, which are not bundled."""
_IDENTITY_CALLS = {"str", "fspath", "abspath", "realpath", "normpath", "resolve", "absolute", "as_posix"}
"""Functions and methods that return an equivalent path."""


def find_added_paths(nodes: Iterable[ast.AST], file: Path, names: Mapping[str, ast.expr]) -> list[Path]:
    """Return the paths that these nodes pass to ``sys.path.insert``, ``append`` or ``extend``.

    Only expressions built from ``__file__`` and literals are recognized.
    """
    return list(filter(None, (evaluate_path(node, file, names) for node in _iter_path_additions(nodes))))


def assigned_names(tree: ast.Module) -> dict[str, ast.expr]:
    """Map each name assigned at module level to its expression."""
    return {
        target.id: node.value
        for node in tree.body
        if isinstance(node, ast.Assign)
        for target in node.targets
        if isinstance(target, ast.Name)
    }


def can_bundle(path: Path) -> bool:
    """Return whether modules in this directory can be bundled. Like Python, skip unsearchable directories."""
    return path.name not in _INSTALLED and os.access(path, os.X_OK, effective_ids=not IS_WINDOWS) and path.is_dir()


def _iter_path_additions(nodes: Iterable[ast.AST]) -> Iterator[ast.expr]:
    for node in nodes:
        match node:
            case ast.Call(
                func=ast.Attribute(
                    value=ast.Attribute(value=ast.Name(id="sys"), attr="path"), attr="insert" | "append" | "extend"
                ),
                args=[*_, added],
            ):
                yield from added.elts if isinstance(added, ast.List | ast.Tuple) else [added]


def evaluate_path(node: ast.expr, file: Path, names: Mapping[str, ast.expr]) -> Path | None:
    """Statically evaluate a path expression. Return None if its value is known only at runtime."""
    match node:
        case ast.Constant(value=str(text)):
            return Path(text)
        case ast.Name(id="__file__"):
            return file
        case ast.Name(id=name) if name in names:
            others = {other: value for other, value in names.items() if other != name}  # avoids infinite recursion
            return evaluate_path(names[name], file, others)
        case ast.Attribute(value=inner, attr="parent") | ast.Call(func=ast.Attribute(attr="dirname"), args=[inner]):
            path = evaluate_path(inner, file, names)
            return None if path is None else path.parent
        case ast.Subscript(value=ast.Attribute(value=inner, attr="parents"), slice=ast.Constant(value=int(number))):
            path = evaluate_path(inner, file, names)
            return None if path is None or number >= len(path.parents) else path.parents[number]
        case ast.BinOp(left=first, op=ast.Div(), right=second):
            return _join_paths([first, second], file, names)
        case ast.Call(func=ast.Attribute(attr="join" | "Path") | ast.Name(id="join" | "Path"), args=parts):
            return _join_paths(parts, file, names)
        case ast.Call(func=ast.Attribute(value=inner, attr="joinpath"), args=parts):
            return _join_paths([inner, *parts], file, names)
        case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name), args=[inner]) if name in _IDENTITY_CALLS:
            return evaluate_path(inner, file, names)
        case ast.Call(func=ast.Attribute(value=inner, attr=name), args=[]) if name in _IDENTITY_CALLS:
            return evaluate_path(inner, file, names)
    return None


def _join_paths(parts: list[ast.expr], file: Path, names: Mapping[str, ast.expr]) -> Path | None:
    paths = [evaluate_path(part, file, names) for part in parts]
    known = [path for path in paths if path is not None]
    return Path(os.path.normpath(Path(*known))) if len(known) == len(paths) else None
