"""Finds the files that a Python file imports, directly or transitively, excluding installed packages."""

from __future__ import annotations

import ast
import functools
import hashlib
import importlib.machinery
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

import msgspec

from blixard.domain.rules.limits import MAX_BUNDLE_BYTES
from blixard.errors import InvalidRequest
from blixard.execution.bundling.added_paths import assigned_names, can_bundle, find_added_paths
from blixard.execution.bundling.archive import MAX_BUNDLE_FILES, check_sizes
from blixard.execution.bundling.listings import find_patterns
from blixard.execution.bundling.syntax import find_calls_and_imports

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


class _Scan(msgspec.Struct, frozen=True, kw_only=True):
    """What a module's source says about the files that it needs."""

    imports: tuple[Import, ...] = ()
    has_computed_import: bool = False
    exported_names: tuple[str, ...] = ()
    added_paths: tuple[Path, ...] = ()
    patterns: tuple[str, ...] = ()


_scans: dict[tuple[Path, bytes], _Scan] = {}
"""The scans by the file's path and the digest of its source, so that an edit parses only the edited file."""


def find_files(
    root: Path,
    entries: Collection[Path],
    watched: set[Path] | None = None,
    find_roots: Callable[[str], list[Path]] = lambda _: [],
    listed: list[tuple[Path, str]] | None = None,
) -> list[Found]:
    """Return ``entries`` and all files that they transitively import, sorted, without executing any of them.

    ``root`` and ``entries`` must be resolved paths. Every import statement counts, including those in branches and
    functions, as do ``import_module`` and ``__import__`` calls with a literal name. If a file computes or enumerates
    module names, all modules of its own package and of the packages it imports are included.

    ``find_roots`` returns the import roots of a module outside ``root``: none if the worker's environment provides it.
    ``watched`` collects the paths that change if a module is created where the search has looked, and ``listed``
    collects the glob patterns that the files use.

    Raises ``InvalidRequest`` if an entry is not valid Python or a symlink points outside ``root``.
    """
    search = _Search(root, set() if watched is None else watched, find_roots)
    for entry in entries:
        search.add(entry, root)
        search.add_roots(_scan(entry).added_paths)
        for directory in entry.parents:
            if directory == root:
                break
            search.add_package(directory, root)
    while search.waiting:
        path, base = search.waiting.pop()
        scan = _scan_or_empty(path)
        search.add_roots(scan.added_paths)
        if listed is not None:
            listed += [(path, pattern) for pattern in scan.patterns]
        packages = [found for item in scan.imports for found in search.follow(path, base, item)]
        if scan.has_computed_import:
            search.add_modules({*packages, *([(path.parent, base)] if path.parent != base else [])})
    return sorted(search.found)


def list_module_paths(directories: Iterable[Path], name: str) -> Iterator[Path]:
    """Yield the paths that a top-level package or source module would have in these directories."""
    return (directory / f"{name}{suffix}" for directory in directories for suffix in ("", ".py"))


class _Search:
    def __init__(self, root: Path, watched: set[Path], find_roots: Callable[[str], list[Path]]) -> None:
        self.root = root
        self.watched = watched
        self.find_roots = functools.cache(find_roots)
        self.added: list[Path] = []
        """Directories that the found files add to ``sys.path``."""
        self.found: set[Found] = set()
        self.waiting: list[Found] = []
        # Most imports of a project repeat an earlier one.
        self._import_roots = functools.cache(self._find_import_roots)
        self._step = functools.cache(self._take_step)

    def add_roots(self, paths: Iterable[Path]) -> None:
        for path in paths:
            if not can_bundle(path):
                self.watched.add(path.absolute())
            elif path.resolve() not in self.added:
                self.added.append(path.resolve())
                self._import_roots.cache_clear()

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
            self.watched |= {directory, *(path.parent for path in files)}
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
            return [(base / top, root)] if top.isidentifier() and (base / top).is_dir() else []
        names = item.names
        if "*" in names and (module / "__init__.py").is_file():
            names = _scan_or_empty(module / "__init__.py").exported_names
        packages = [module, *(self._walk(module, [name], root) for name in names)]
        return [(package, root) for package in packages if package not in {None, root}]

    def _find_import_roots(self, name: str) -> list[Path]:
        """Return the import root of a top-level module, or all roots of a namespace package. Blixard has none."""
        if name == _OWN_PACKAGE:
            return []
        if name in sys.stdlib_module_names:
            return [self.root]
        self.watched.update(list_module_paths([self.root, *self.added], name))
        if holder := next((root for root in (self.root, *self.added) if _has_module(root, name)), None):
            return [holder]
        others = self.find_roots(name)
        return [root for root in others if _has_module(root, name)][:1] or others or [self.root]

    def _walk(self, directory: Path, parts: list[str], root: Path) -> Path | None:
        """Add the module ``parts`` and its parent packages. Return its directory if it is a package, else None."""
        self.add_package(directory, root)
        for part in parts:
            if (package := self._step(directory, part, root)) is None:
                return None
            directory = package
        return directory

    def _take_step(self, directory: Path, name: str, root: Path) -> Path | None:
        """Add the module ``name`` of a directory. Return its directory if it is a package, else None."""
        if not name.isidentifier():
            return None
        if directory == root and name not in sys.stdlib_module_names:
            self.watched.update(list_module_paths([root], name))
        package = directory / name
        if not (package / "__init__.py").is_file() and (module := _module_file(directory, name)):
            self.add(module, root)
            return None
        if not package.is_dir():
            return None
        self.add_package(package, root)
        return package

    def add_package(self, directory: Path, root: Path) -> None:
        # A root is watched only by the names of modules, because programs write other files there.
        if directory != root:
            self.watched.add(directory)
            if (directory / "__init__.py").is_file():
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
    return _parse_source(path, _read_source(path))


def _read_source(path: Path) -> bytes:
    """Return a file's content. Raises ``LimitExceeded``, without reading it, if no bundle could contain it."""
    check_sizes({str(path): path.stat().st_size})
    return path.read_bytes()


def _parse_source(path: Path, source: bytes) -> ast.Module:
    try:
        return ast.parse(source, filename=str(path))
    except SyntaxError as error:
        location = f"{path}, line {error.lineno}" if error.lineno else str(path)
        is_text = error.lineno and not error.msg.startswith(_NOT_UTF8)
        hint = "fix the file" if is_text else "save the file as UTF-8"
        raise InvalidRequest(f"{location}: {error.msg}", field="file", hint=hint) from error
    except ValueError as error:  # null bytes, as in UTF-16; a SyntaxError since Python 3.11.4
        raise InvalidRequest(f"{path}: {error}", field="file", hint="save the file as UTF-8") from error


def _scan(path: Path) -> _Scan:
    """Return what a module needs, or raise the errors of ``parse``."""
    source = _read_source(path)
    key = path, hashlib.sha256(source).digest()
    if (scan := _scans.get(key)) is None:
        tree = _parse_source(path, source)
        nodes, names = find_calls_and_imports(tree), assigned_names(tree)
        if len(_scans) >= 2 * MAX_BUNDLE_FILES:
            _scans.clear()
        scan = _scans[key] = _Scan(
            imports=tuple(dict.fromkeys(item for node in nodes for item in _find_imports(node))),
            has_computed_import=any(map(_has_computed_import, nodes)),
            exported_names=_find_exported_names(tree),
            added_paths=tuple(find_added_paths(nodes, path, names)),
            patterns=tuple(find_patterns(nodes, path, names)),
        )
    return scan


def _scan_or_empty(path: Path) -> _Scan:
    try:
        return _scan(path)
    except InvalidRequest:  # A broken file may be imported only in a branch that never runs.
        return _Scan()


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


def _find_exported_names(tree: ast.Module) -> tuple[str, ...]:
    """Return the names in a literal ``__all__``, since a star import loads any that are submodules."""
    for node in tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id="__all__")], value=ast.List(elts=items) | ast.Tuple(elts=items)):
                return tuple(item.value for item in items if isinstance(item, ast.Constant) and type(item.value) is str)
    return ()
