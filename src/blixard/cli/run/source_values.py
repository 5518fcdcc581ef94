"""Evaluate constant expressions in a module and its local imports. Nothing is run, so the code may be untrusted."""

from __future__ import annotations

import ast
import builtins
import datetime as dt
import functools
import operator
import sys
import zoneinfo
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from blixard.domain.image import Image
from blixard.domain.job_limits import Limit, Share
from blixard.domain.payload import Encoding
from blixard.domain.requirements import Isolation
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.decorators import FunctionNode, find_function
from blixard.domain.unique import UniquePolicy, UniqueScope
from blixard.job.naming import is_main_guard

MAX_STEPS = 10_000
"""Maximum number of nodes in one value. Constants that refer to each other can otherwise grow exponentially."""
MAX_LENGTH = 32_768
MAX_NUMBER = 2**64
MAX_EXPONENT = 64
_CONSTRUCTORS: dict[str, Callable[..., object]] = {
    **{f"blixard.{kind.__name__}": kind for kind in (Image, Limit, RetryPolicy, Share)},
    "builtins.dict": dict,
    "datetime.datetime": dt.datetime,
    "datetime.timedelta": dt.timedelta,
    "zoneinfo.ZoneInfo": zoneinfo.ZoneInfo,
}
_CONSTANTS: dict[str, object] = {
    **{
        f"blixard.{kind.__name__}.{member.name}": member
        for kind in (Encoding, Isolation, UniquePolicy, UniqueScope)
        for member in kind
    },
    "datetime.UTC": dt.UTC,
    "datetime.timezone.utc": dt.UTC,
}
_OPERATORS: dict[type[ast.operator], Callable[[Any, Any], object]] = {  # The operands are the user's values.
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
    ast.LShift: operator.lshift,
    ast.BitOr: operator.or_,
}
_MUTATORS = frozenset(("add", "append", "clear", "extend", "insert", "pop", "remove", "setdefault", "update"))
_OS_ERRORS = {"socket.error": "OSError", "socket.timeout": "TimeoutError"}


class Unreadable(Exception):
    """The value is known only at runtime. ``candidates`` are the definitions that it may have."""

    def __init__(self, candidates: Sequence[Definition] = ()) -> None:
        super().__init__()
        self.candidates = candidates


class Source(NamedTuple):
    """An expression or a definition in a module."""

    module: Module
    node: ast.AST

    def resolve(self, node: ast.expr) -> Definition:
        """Follow names and imports to the definition of an expression in this module. Raises ``Unreadable``."""
        if isinstance(node, ast.Name):
            return self.module.look_up(node.id, (node.lineno, node.col_offset)) or f"builtins.{node.id}"
        if isinstance(node, ast.Attribute) and (found := _get_attribute(self.resolve(node.value), node.attr)):
            return found
        return Source(self.module, node)


class Module:
    """A local module. Its imports are searched for in ``root``."""

    def __init__(self, path: Path, root: Path, loaded: dict[Path, Module] | None = None) -> None:
        self._path, self._root = path, root
        self._loaded = {} if loaded is None else loaded
        self.tree = ast.parse(path.read_bytes() if path.is_file() else "")

    def look_up(self, name: str, position: tuple[int, int] = (sys.maxsize, 0)) -> Definition | None:
        """Return what a global is at a line and column, or None if it is not bound there. Raises ``Unreadable``."""
        found: list[Definition] = []
        for statement, top in reversed(self._statements):
            if (statement.end_lineno or 0, statement.end_col_offset or 0) <= position:
                definition = self._read_binding(statement, name)
                found += [definition] if definition else []
                if definition and statement is top:  # Only a binding outside any block hides the earlier ones.
                    break
        if len(found) > 1 or (found and name in self._mutated):
            raise Unreadable(found)
        return next(iter(found), None)

    def get_attribute(self, name: str) -> Definition | None:
        """Return a global or a submodule."""
        submodule = self._load(self._path.parent / name) if self._path.name == "__init__.py" else None
        return submodule or self.look_up(name)

    @functools.cached_property
    def _statements(self) -> list[tuple[ast.stmt, ast.stmt]]:
        """The statements that an import can run, each with the top-level statement that contains it."""
        return [(statement, top) for top in self.tree.body for statement in _flatten(top)]

    @functools.cached_property
    def _mutated(self) -> set[str]:
        names: set[str] = set()
        for node in ast.walk(self.tree):
            match node:
                case ast.Global():
                    names.update(node.names)
                case ast.Subscript(value=ast.Name(id=name), ctx=ast.Store() | ast.Del()):
                    names.add(name)
                case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr=method)) if method in _MUTATORS:
                    names.add(name)
        return names

    def _read_binding(self, statement: ast.stmt, name: str) -> Definition | None:
        source = Source(self, statement)
        match statement:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                return source if statement.name == name else None
            case ast.Import() | ast.ImportFrom():
                return next(filter(None, (self._read_import(statement, each, name) for each in statement.names)), None)
            case ast.Assign(targets=targets, value=value) if name in map(ast.unparse, targets):
                return source.resolve(value)
            case ast.AnnAssign(target=ast.Name(id=target)):
                return source.resolve(statement.value) if target == name and statement.value else None
        own = (part for part in ast.iter_child_nodes(statement) if isinstance(part, ast.expr | ast.withitem))
        stored = (node for part in own for node in ast.walk(part) if isinstance(node, ast.Name))
        return source if any(node.id == name and isinstance(node.ctx, ast.Store) for node in stored) else None

    def _read_import(self, statement: ast.Import | ast.ImportFrom, alias: ast.alias, name: str) -> Definition | None:
        if alias.name != "*" and (alias.asname or alias.name.partition(".")[0]) != name:
            return None
        if isinstance(statement, ast.Import):
            return self._import(alias.name if alias.asname else name, 0)
        module = self._import(statement.module or "", statement.level)
        if alias.name == "*":
            return module.look_up(name) if isinstance(module, Module) else None
        return _get_attribute(module, alias.name) or Source(self, statement)

    def _import(self, dotted: str, level: int) -> Module | str:
        if not level and dotted.partition(".")[0] in {"blixard", *sys.stdlib_module_names}:
            return dotted
        parents = self._path.parents
        base = parents[min(level, len(parents)) - 1] if level else self._root
        return self._load(base.joinpath(*dotted.split("."))) or dotted

    def _load(self, stem: Path) -> Module | None:
        path = stem / "__init__.py"
        if not path.is_file() and (file := Path(f"{stem}.py")).is_file():
            path = file
        elif not stem.is_dir():
            return None
        if not path.resolve().is_relative_to(self._root):  # Other files' constants must not reach the job.
            return None
        if path not in self._loaded:
            try:
                self._loaded[path] = Module(path, self._root, self._loaded)
            except OSError, SyntaxError, ValueError:
                raise Unreadable from None
        return self._loaded[path]


Definition = Source | Module | str
"""What a name refers to. A string is the dotted name of something that is not defined in a local module."""


def _flatten(statement: ast.AST) -> Iterator[ast.stmt]:
    if isinstance(statement, ast.If) and is_main_guard(statement.test):
        children: Sequence[ast.AST] = statement.orelse
    else:
        children = () if isinstance(statement, FunctionNode | ast.ClassDef) else list(ast.iter_child_nodes(statement))
    if isinstance(statement, ast.stmt):
        yield statement
    for child in children:
        if isinstance(child, ast.stmt | ast.ExceptHandler | ast.match_case):
            yield from _flatten(child)


def _get_attribute(owner: Definition, name: str) -> Definition | None:
    if isinstance(owner, str):
        return f"{owner}.{name}"
    if isinstance(owner, Module):
        return owner.get_attribute(name)
    method = find_function(owner.node.body, name) if isinstance(owner.node, ast.ClassDef) else None
    return None if method is None else Source(owner.module, method)


def read_keywords(call: Source) -> dict[str, Source]:
    """Return the items of a call's keyword arguments, or of a dictionary. Raises ``Unreadable`` for unknown keys."""
    match call.node:
        case ast.Call(keywords=keywords):
            items = [(keyword.arg, keyword.value) for keyword in keywords]
        case ast.Dict(keys=keys, values=values):
            items = [(_read_key(call, key), value) for key, value in zip(keys, values, strict=True)]
        case _:
            raise Unreadable
    found: dict[str, Source] = {}
    for name, value in items:
        found |= read_keywords(_find_dictionary(call, value)) if name is None else {name: Source(call.module, value)}
    return found


def _read_key(place: Source, node: ast.expr | None) -> str | None:
    if node is None:
        return None
    if not isinstance(key := evaluate(Source(place.module, node)), str):
        raise Unreadable
    return key


def _find_dictionary(place: Source, node: ast.expr) -> Source:
    match found := place.resolve(node):
        case Source(node=ast.Dict()):
            return found
        case Source(node=ast.Call(func=ast.Name(id="dict"), args=[])):
            return found
    raise Unreadable


def evaluate(source: Source, *, has_exceptions: bool = False) -> object:
    """Return the value of a constant expression, with names in place of exception classes. Raises ``Unreadable``."""
    try:
        return _Evaluator(has_exceptions=has_exceptions).evaluate(source, source.node)
    except TypeError, ValueError, ArithmeticError, LookupError, OSError, RecursionError:
        raise Unreadable from None


class _Evaluator:
    def __init__(self, *, has_exceptions: bool) -> None:
        self._has_exceptions = has_exceptions
        self._steps = 0

    def evaluate(self, place: Source, node: ast.AST) -> Any:  # The value may have any type.
        self._steps += 1
        if self._steps > MAX_STEPS or not isinstance(node, ast.expr):
            raise Unreadable
        found = place.resolve(node)
        if isinstance(found, Source):
            return self._evaluate_definition(found)
        if isinstance(found, Module):
            raise Unreadable
        return _name_exception(found) if self._has_exceptions else _CONSTANTS[found]

    def _evaluate_definition(self, source: Source) -> object:
        value = functools.partial(self.evaluate, source)
        match node := source.node:
            case ast.Constant():
                return _check_size(node.value)
            case ast.ClassDef() if self._has_exceptions:
                return node.name
            case ast.List() | ast.Tuple():
                items = self._evaluate_items(source, node.elts)
                return items if isinstance(node, ast.List) else tuple(items)
            case ast.Dict():
                return {name: self.evaluate(item, item.node) for name, item in read_keywords(source).items()}
            case ast.UnaryOp(op=ast.USub()):
                return -value(node.operand)
            case ast.BinOp():
                return _calculate(node.op, value(node.left), value(node.right))
            case ast.JoinedStr():
                return _check_size("".join(map(value, node.values)))
            case ast.FormattedValue(conversion=-1, format_spec=None) if type(part := value(node.value)) in {str, int}:
                return str(part)
            case ast.Call() if isinstance(callee := source.resolve(node.func), str):
                keywords = {name: self.evaluate(item, item.node) for name, item in read_keywords(source).items()}
                return _CONSTRUCTORS[callee](*self._evaluate_items(source, node.args), **keywords)
        raise Unreadable

    def _evaluate_items(self, place: Source, nodes: Sequence[ast.expr]) -> list[object]:
        items: list[object] = []
        for node in nodes:
            is_starred = isinstance(node, ast.Starred)
            value = self.evaluate(place, node.value if isinstance(node, ast.Starred) else node)
            if is_starred and not isinstance(value, list | tuple):
                raise Unreadable
            items += value if is_starred else [value]
        return items


def _calculate(operation: ast.operator, left: object, right: object) -> object:
    """Apply an operator, unless the result could exhaust the memory."""
    is_arithmetic = all(isinstance(each, int | float | dt.timedelta) for each in (left, right))
    if not (is_arithmetic or isinstance(operation, ast.Add | ast.BitOr)):
        raise Unreadable
    if isinstance(operation, ast.Pow | ast.LShift) and isinstance(right, int) and right > MAX_EXPONENT:
        raise Unreadable
    return _check_size(_OPERATORS[type(operation)](left, right))


def _check_size(result: object) -> object:
    if isinstance(result, int) and abs(result) > MAX_NUMBER:
        raise Unreadable
    if isinstance(result, str | bytes) and len(result) > MAX_LENGTH:
        raise Unreadable
    return result


def _name_exception(dotted: str) -> str:
    """Return the last part of a class's name, because a library may export it from another module than its own."""
    module, _, name = dotted.rpartition(".")
    if module == "builtins":
        if not (isinstance(kind := getattr(builtins, name, None), type) and issubclass(kind, BaseException)):
            raise Unreadable
        return kind.__name__
    name = _OS_ERRORS.get(dotted, name)
    if not name[:1].isupper() or name.isupper():
        raise Unreadable
    return name
