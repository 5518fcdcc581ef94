"""Finds the files that a Python file imports, directly or transitively, excluding installed packages."""

from __future__ import annotations

import ast
import functools
import importlib.machinery
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from blixard.domain.rules.limits import MAX_BUNDLE_BYTES
from blixard.errors import InvalidRequest
from blixard.execution.bundling.added_paths import find_added_paths
from blixard.execution.bundling.listings import find_patterns

_SUFFIXES = (*importlib.machinery.EXTENSION_SUFFIXES, *importlib.machinery.SOURCE_SUFFIXES)
_OWN_PACKAGE = "blixard"
"""Never bundled, not even from a checkout, since every worker has it."""
_NOT_UTF8 = ("(unicode error) 'utf-8' codec", "Non-UTF-8 code")
"""Prefixes of Python's errors for non-UTF-8 source files; the second is used since 3.14."""
MAX_COMPUTED_BYTES = MAX_BUNDLE_BYTES // 4
"""Size limit for bundling a whole package because the code imports from it dynamically."""
Found = tuple[Path, Path]
"""A file and its import root. A file that is imported both as ``src.b`` and as ``b`` appears twice."""


class Import(msgspec.Struct, frozen=True):
    """An import statement: ``import module``, or ``from module import names`` with ``level`` leading dots."""

    module: str
    names: tuple[str, ...] = ()
    level: int = 0


def find_files(
    root: Path,
    entry: Path,
    missed: set[Path] | None = None,
    find_roots: Callable[[str], list[Path]] = lambda _: [],
    listed: list[tuple[Path, str]] | None = None,
) -> list[Found]:
    """Return ``entry`` and all files that it transitively imports, sorted, without executing any of them.

    ``root`` and ``entry`` must be resolved paths. Every import statement counts, including those in branches and
    functions, as do ``import_module`` and ``__import__`` calls with a literal name. If a file computes or enumerates
    module names, all modules of its own package and of the packages it imports are included.

    ``find_roots`` returns the import roots of a module outside ``root``: none if the worker's environment provides it.
    ``missed`` collects the paths where missing modules would be found if they were created, and ``listed`` collects the
    glob patterns that the files use.

    Raises ``InvalidRequest`` if ``entry`` is not valid Python or a symlink points outside ``root``.
    """
    search = _Search(root, set() if missed is None else missed, find_roots)
    search.add(entry, root)
    for directory in entry.parents:
        if directory == root:
            break
        search.add_package(directory, root)
    while search.waiting:
        path, base = search.waiting.pop()
        tree = _parse_or_empty(path, is_entry=path == entry)
        search.added += find_added_paths(tree, path)
        if listed is not None:
            listed += [(path, pattern) for pattern in find_patterns(tree, path)]
        packages = [
            found
            for node in ast.walk(tree)
            for item in _find_imports(node)
            for found in search.follow(path, base, item)
        ]
        if any(map(_has_computed_import, ast.walk(tree))):
            search.add_modules({*packages, *([(path.parent, base)] if path.parent != base else [])})
    return sorted(search.found)


class _Search:
    def __init__(self, root: Path, missed: set[Path], find_roots: Callable[[str], list[Path]]) -> None:
        self.root = root
        self.missed = missed
        self.find_roots = functools.cache(find_roots)
        self.added: list[Path] = []
        """Directories that the found files add to ``sys.path``."""
        self.found: set[Found] = set()
        self.waiting: list[Found] = []

    def add(self, path: Path, root: Path) -> None:
        if (path, root) in self.found:
            return
        if root == self.root:  # symlinks are common in other roots, and Python follows them
            check_inside(root, path)
        self.found.add((path, root))
        if path.suffix == ".py":
            self.waiting.append((path, root))

    def add_modules(self, packages: set[Found]) -> None:
        """Add all modules of these packages, skipping packages larger than ``MAX_COMPUTED_BYTES``."""
        for directory, root in packages:
            files = [path for path in directory.rglob("*.py") if _is_module(path.relative_to(directory))]
            self.missed |= {directory, *(path.parent for path in files)}
            if sum(path.stat().st_size for path in files) <= MAX_COMPUTED_BYTES:
                for path in files:
                    if path.resolve().is_relative_to(root):
                        self.add(path, root)

    def follow(self, importer: Path, importer_root: Path, item: Import) -> list[Found]:
        """Add the files that an import refers to. Return the package directories involved, with their roots."""
        roots = [importer_root] if item.level else self._import_roots(item.module.partition(".")[0])
        return [found for root in roots for found in self._follow_in(root, importer, item)]

    def _follow_in(self, root: Path, importer: Path, item: Import) -> list[Found]:
        if (base := _resolve_import_base(root, importer, item.level)) is None:
            return []
        module = self._walk(base, item.module.split(".") if item.module else [], root)
        if module is None:
            top = item.module.partition(".")[0]
            self._record_miss(base, top)
            return [(base / top, root)] if top.isidentifier() and (base / top).is_dir() else []
        names = _exported_names(module / "__init__.py") if "*" in item.names else item.names
        packages = [module, *(self._walk(module, [name], root) for name in names)]
        return [(package, root) for package in packages if package not in {None, root}]

    def _import_roots(self, name: str) -> list[Path]:
        """Return the import root of a top-level module, or all roots of a namespace package. Blixard has none."""
        if name == _OWN_PACKAGE:
            return []
        if name in sys.stdlib_module_names:
            return [self.root]
        if holder := next((root for root in (self.root, *self.added) if _has_module(root, name)), None):
            return [holder]
        others = self.find_roots(name)
        return [root for root in others if _has_module(root, name)][:1] or others or [self.root]

    def _record_miss(self, directory: Path, name: str) -> None:
        if not name.isidentifier() or name in sys.stdlib_module_names:
            return
        location = directory / name
        if not location.is_dir() and _module_file(directory, name) is None:
            self.missed |= {location, location.with_name(f"{name}.py")}

    def _walk(self, directory: Path, parts: list[str], root: Path) -> Path | None:
        """Add the module ``parts`` and its parent packages. Return its directory if it is a package, else None."""
        self.add_package(directory, root)
        for part in parts:
            if not part.isidentifier():
                return None
            package = directory / part
            if not (package / "__init__.py").is_file() and (module := _module_file(directory, part)):
                self.add(module, root)
                return None
            if not package.is_dir():
                return None
            directory = package
            self.add_package(directory, root)
        return directory

    def add_package(self, directory: Path, root: Path) -> None:
        if directory != root and (directory / "__init__.py").is_file():
            self.add(directory / "__init__.py", root)


def _resolve_import_base(root: Path, importer: Path, level: int) -> Path | None:
    """Return the directory in which an import is resolved, or None if it is outside the root."""
    directory = importer.parents[level - 1] if 0 < level <= len(importer.parents) else root
    return directory if directory.is_relative_to(root) else None


def _has_module(root: Path, name: str) -> bool:
    return _module_file(root, name) is not None or (root / name / "__init__.py").is_file()


def _module_file(directory: Path, name: str) -> Path | None:
    return next((path for suffix in _SUFFIXES if (path := directory / f"{name}{suffix}").is_file()), None)


def check_inside(root: Path, path: Path) -> None:
    """Raise ``InvalidRequest`` if ``path`` resolves to a location outside ``root``."""
    if not path.resolve().is_relative_to(root):
        raise InvalidRequest(
            f"{path} is a symlink to {path.resolve()}, which is outside {root}",
            field="bundle",
            hint="copy the file there, or install it as a package in the worker's environment",
        )


def parse(path: Path) -> ast.Module:
    """Parse a source file. Raises ``InvalidRequest`` with the file and line on a syntax error."""
    try:
        return ast.parse(path.read_bytes(), filename=str(path))
    except SyntaxError as error:
        location = f"{path}, line {error.lineno}" if error.lineno else str(path)
        is_text = error.lineno and not error.msg.startswith(_NOT_UTF8)
        hint = "fix the file" if is_text else "save the file as UTF-8"
        raise InvalidRequest(f"{location}: {error.msg}", field="file", hint=hint) from error
    except ValueError as error:  # null bytes, as in UTF-16; a SyntaxError since Python 3.11.4
        raise InvalidRequest(f"{path}: {error}", field="file", hint="save the file as UTF-8") from error


def _parse_or_empty(path: Path, *, is_entry: bool) -> ast.Module:
    try:
        return parse(path)
    except InvalidRequest:
        # A broken file may be imported only in a branch that never runs.
        if is_entry:
            raise
        return ast.Module(body=[], type_ignores=[])


def _find_imports(node: ast.AST) -> Iterator[Import]:
    match node:
        case ast.Import(names=names):
            for alias in names:
                yield Import(alias.name)
        case ast.ImportFrom(module=module, names=names, level=level):
            yield Import(module or "", tuple(alias.name for alias in names), level)
        case ast.Call(func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module")):
            yield from _find_dynamic_imports(node)


def _find_dynamic_imports(call: ast.Call) -> Iterator[Import]:
    """Yield the module that ``import_module`` or ``__import__`` loads, or its package if the name is computed."""
    match call.args[:1]:
        case [ast.Constant(value=str(name))]:
            module = name.lstrip(".")
        case (
            [ast.JoinedStr(values=[ast.Constant(value=str(name)), *_])]
            | [ast.BinOp(left=ast.Constant(value=str(name)))]
            | [ast.Call(func=ast.Attribute(value=ast.Constant(value=str(name)), attr="format"))]
        ):
            module = name.partition("{")[0].rpartition(".")[0].lstrip(".")
        case _:
            name = module = ""
    if module:
        yield Import(module, level=len(name) - len(name.lstrip(".")))
    for argument in (*call.args[1:2], *(keyword.value for keyword in call.keywords if keyword.arg == "package")):
        if isinstance(argument, ast.Constant) and isinstance(argument.value, str):
            yield Import(argument.value, (module,) if module else ())


def _has_computed_import(node: ast.AST) -> bool:
    """Return whether the node imports a computed module name or enumerates a package's modules."""
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=[first, *_]):
            is_import = name in {"import_module", "__import__"} and not isinstance(first, ast.Constant)
            return is_import or name in {"iter_modules", "walk_packages"}
    return False


def _is_module(path: Path) -> bool:
    return all(part.isidentifier() and part != "__pycache__" for part in path.with_suffix("").parts)


def _exported_names(package: Path) -> tuple[str, ...]:
    """Return the names in a literal ``__all__``, since a star import loads any that are submodules."""
    if not package.is_file():
        return ()
    try:
        body = parse(package).body
    except InvalidRequest:
        return ()
    for node in body:
        match node:
            case ast.Assign(targets=[ast.Name(id="__all__")], value=ast.List(elts=items) | ast.Tuple(elts=items)):
                return tuple(item.value for item in items if isinstance(item, ast.Constant) and type(item.value) is str)
    return ()
