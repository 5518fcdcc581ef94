"""Finds globals that a function reads and that will have another value in a job, which imports the module again.

The module cannot be imported a second time to compare, because imports have side effects. A global is reported if it
no longer equals its literal, if only the submitting program sets it, or if it derives from the command line
or from a variable that the job lacks. Changes that only the function's own code makes, as to a cache, are not reported.
"""

from __future__ import annotations

import argparse
import ast
import collections
import functools
import inspect
import itertools
import logging
import os
import re
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path
from types import FunctionType, ModuleType
from typing import NamedTuple

from blixard.execution.bundling.bundler import import_root, is_installed, module_name
from blixard.execution.bundling.module_source import ANY, Dotted, ModuleSource, Usage

MAX_MODULES = 50
"""Limit on the modules parsed for one function, which bounds the delay of its first submission."""
_MISSING = object()
_MUTATORS = frozenset(
    {
        "append",
        "extend",
        "insert",
        "add",
        "update",
        "setdefault",
        "pop",
        "remove",
        "discard",
        "clear",
        "sort",
        "reverse",
    }
)
_CONTAINERS = (dict, list, set, collections.deque)
_COMMAND_LINE = frozenset({"argv", "parse_args", "parse_known_args", "docopt"})
_ENVIRONMENT = frozenset({"environ", "getenv"})
_SET_FOR_JOBS = frozenset({"PATH", "HOME", "TMPDIR", "LANG", "_"})
_DESKTOP = re.compile(r"TERM|COLORTERM|NO_COLOR|COLUMNS|LINES|XDG_\w+")
"""Variables that describe the submitter's terminal and directories, which are not those of the job."""


class _Global(NamedTuple):
    module: str
    name: str
    owner: ModuleType | None

    @property
    def value(self) -> object:
        return getattr(self.owner, "__dict__", {}).get(self.name, _MISSING)


_Attribute = tuple[_Global, str]
_Input = tuple[str, str]
"""The ``cause`` and ``variable`` of a ``Difference``."""
_FROM_COMMAND_LINE = "comes from the command line", ""


class Difference(NamedTuple):
    """A global, or a parameter's default, that has another value in a job."""

    name: str
    subject: str
    cause: str
    variable: str = ""
    """The environment variable that the job needs, if that is the cause."""

    @property
    def is_default(self) -> bool:
        return self.subject.startswith("default ")

    def describe(self) -> str:
        return f"the {self.subject} {self.cause}"


class GlobalsCheck:
    """Analyzes a function once, so that each submission only has to compare a few values."""

    @classmethod
    def of_function(cls, function: Callable[..., object]) -> GlobalsCheck:
        file = getattr(sys.modules.get(function.__module__), "__file__", None)
        program = _Program(function.__module__, sys.modules, import_root(Path(file).resolve()) if file else None)
        return cls(program, list(program.find_bodies(function)))

    @classmethod
    def of_source(cls, path: Path, function: str) -> GlobalsCheck:
        """Analyze a function whose file is not imported. Only the differences with a ``variable`` are meaningful."""
        program = _Program(module_name(path), {}, import_root(path))
        return cls(program, program.find_definition(function))

    def __init__(self, program: _Program, start: list[Usage]) -> None:
        self._program = program
        job = program.follow(start)
        self._attributes = {name for usage in job for name in usage.identifiers}
        main = program.follow(program.main, calls_only=True)
        self._set_by_program = program.find_writes(main, self._attributes) | program.find_changed_objects(main, job)
        only_main = [usage for usage in main if usage not in job]
        passed = program.find_reads(only_main)
        caches = program.find_writes(job) - program.find_writes(only_main)
        self._unchanged: dict[_Global, object] = {}
        """The globals to watch, each with an object that is known to be the job's value."""
        for found in program.find_reads(job) - caches:
            literal = program.get_literal(found)
            is_constant = literal is not _MISSING and not isinstance(literal, _CONTAINERS)
            # The main block may fill a container by passing it to a function.
            is_filled = literal is not _MISSING and found in passed
            if is_constant or is_filled or found in self._set_by_program:
                self._unchanged[found] = _MISSING
        own = program.follow(start, other_jobs=False)
        self._derived = {
            Difference(found.name, f"global {found.name}", *source)
            for found in program.find_reads(own)
            for source in self._find_inputs(
                program.find_assignments(found, self._attributes), {found}, own if _is_namespace(found) else []
            )
        } | {
            Difference(parameter, f"default {owner}({parameter}=…)", *source)
            for owner, parameter, default in program.find_defaults(own)
            for source in self._find_inputs([default], set(), [])
        }

    def find_differences(self, variables: Container[str]) -> list[Difference]:
        """Return what differs now. ``variables`` are the names in the job's environment."""
        changed = {
            Difference(found.name, f"global {found.name}", "is set after the import")
            for found, known in list(self._unchanged.items())
            if found.value is not known and self._is_changed(found)
        }
        return sorted(changed.union(each for each in self._derived if each.variable not in variables))

    def _is_changed(self, found: _Global) -> bool:
        value, literal = found.value, self._program.get_literal(found)
        if type(value) is type(literal) and value == literal:
            if not isinstance(value, _CONTAINERS):
                self._unchanged[found] = value
            return False
        if found in self._set_by_program if literal is _MISSING else self._is_literal_in_job(found):
            return True
        self._unchanged.pop(found, None)
        return False

    def _is_literal_in_job(self, found: _Global) -> bool:
        """Return whether imports leave the literal alone. A registry, for example, is filled again in the job."""
        program = self._program
        writers = sum(found in program.find_writes([usage]) for usage in program.on_import)
        if isinstance(found.value, _CONTAINERS) and found not in self._set_by_program:
            writers += found in program.find_reads(program.on_import)
        is_certain = program.is_complete or found in self._set_by_program
        return found in program.find_writes(program.main) or (writers <= 1 and is_certain)

    def _find_inputs(self, statements: list[Usage], seen: set[_Global], readers: list[Usage]) -> Iterator[_Input]:
        """Yield what statements take from the submitter's process. ``readers`` use what they assign."""
        program, waiting, readers = self._program, list(statements), list(readers)
        for statement in waiting:  # The loop appends to this list.
            code = program.follow([statement], calls_only=True)
            for found in program.find_reads(code) - seen:
                seen.add(found)
                waiting += program.find_assignments(found, None)
            yield from self._find_variables(code)
            if not any(usage.identifiers & _COMMAND_LINE for usage in code):
                readers += code
            elif len(sys.argv) > 1 and not any(map(_is_namespace, program.find_writes([statement]))):
                yield _FROM_COMMAND_LINE
        for found, attribute in program.find_attributes(readers)[0]:
            if found in seen and _is_namespace(found):
                yield from self._find_options(vars(found.value), attribute)

    def _find_options(self, values: dict[str, object], attribute: str) -> Iterator[_Input]:
        """Yield what an attribute of a namespace of ``argparse`` takes from the submitter's process."""
        declared = [(usage, option) for usage in self._program.on_import for option in usage.options]
        for name in values.keys() if attribute == ANY else values.keys() & {attribute}:
            own = [(usage, option) for usage, option in declared if option.name == name]
            yield from self._find_variables([usage for usage, _ in own])
            is_changed = any(option.is_changed(values[name], sys.argv[1:]) for _, option in own)
            if len(sys.argv) > 1 and (is_changed or not own):
                yield _FROM_COMMAND_LINE

    def _find_variables(self, code: list[Usage]) -> Iterator[_Input]:
        if not any(usage.identifiers & _ENVIRONMENT for usage in code):
            return
        for name in {text for usage in code for text in usage.strings} & os.environ.keys() - _SET_FOR_JOBS:
            is_same = (
                name.startswith("BLIXARD_")
                or _DESKTOP.fullmatch(name)
                or any(
                    (name, os.environ[name]) in usage.defaults
                    or (name in usage.strings and any("environ" in written for written in usage.writes))
                    for usage in (*code, *self._program.on_import)
                )
            )
            if not is_same:
                yield f"comes from ${name}", name


class _Program:
    """The user's modules. Names in their source are resolved through their current values, if they are ``loaded``."""

    def __init__(self, entry: str, loaded: Mapping[str, ModuleType], root: Path | None) -> None:
        self._entry, self._loaded, self._root = entry, loaded, root
        self._placeholders: dict[str, ModuleType | None] = {}
        self._sources: dict[str, ModuleSource] = {}
        self._assignments: dict[str, dict[_Global, list[Usage]]] = {}
        self.is_complete = True
        self._load(entry)
        main = self._load("__main__")
        self.main = [] if main is None else [*main.in_main, *(() if entry == "__main__" else main.on_import)]
        """The top-level code that does not run in the job."""

    @functools.cached_property
    def on_import(self) -> list[Usage]:
        """The code that may run while the job imports its modules."""
        names = [self._entry]
        for name in names:  # The loop appends to this list.
            source = self._load(name)
            for imported in () if source is None else source.imported:
                parents = itertools.accumulate(imported.split("."), "{}.{}".format)
                names += [each for each in parents if each not in names and self._find_module(each)]
        sources = filter(None, map(self._load, names))
        return self.follow([usage for source in sources for usage in source.on_import], calls_only=True)

    def _find_module(self, name: str) -> ModuleType | None:
        if name in self._loaded:
            return self._loaded[name]
        if name not in self._placeholders:
            self._placeholders[name] = _make_placeholder(self._root, name) if self._root and name else None
        return self._placeholders[name]

    def _get_global(self, module: str, name: str) -> _Global:
        return _Global(module, name, self._find_module(module))

    def find_definition(self, name: str) -> list[Usage]:
        """Return the code of a function in the entry module."""
        return self.follow([Usage(self._entry, [ast.Name(name.partition(".")[0], ast.Load())])])[1:]

    def _load(self, name: str) -> ModuleSource | None:
        if name not in self._sources:
            module = self._find_module(name)
            if type(module) is not ModuleType or not _is_user_file(name, vars(module).get("__file__")):
                return None
            if len(self._sources) >= MAX_MODULES:
                self.is_complete = False
                return None
            self._sources[name] = _parse(module)
        return self._sources[name]

    def _resolve(self, module: str, name: Dotted) -> tuple[_Global, Dotted] | None:
        """Follow imports to the global that a name refers to, and return it with the remaining attributes."""
        found, rest = self._get_global(module, name[0]), name[1:]
        for _ in range(MAX_MODULES):  # Imports can form a cycle.
            if (source := self._load(found.module)) is None:
                return None
            value, origin = found.value, source.origins.get(found.name, "")
            parent, _, member = origin.rpartition(".")
            target = self._find_module(origin) if value is _MISSING else value
            if type(target) is ModuleType:
                if not rest:
                    return None
                found, rest = self._get_global(target.__name__, rest[0]), rest[1:]
            elif parent and (value is _MISSING or value is self._get_global(parent, member).value):
                found = self._get_global(parent, member)
            else:
                return found, rest
        return None

    def _resolve_all(self, usage: Usage, names: Iterable[Dotted]) -> Iterator[tuple[_Global, Dotted]]:
        return filter(None, (self._resolve(usage.module, name) for name in sorted(names)))

    def get_literal(self, found: _Global) -> object:
        return self._sources[found.module].literals.get(found.name, _MISSING)

    def find_bodies(self, value: object) -> Iterator[Usage]:
        """Yield the user's code that runs when a function, class or instance is used, including its wrappers."""
        for _ in range(MAX_MODULES):  # ``__wrapped__`` can form a cycle.
            if type(value) is FunctionType:
                names = [(value.__globals__.get("__name__", ""), value.__code__.co_qualname)]
            else:
                names = _list_classes(value)
            for module, name in names:
                if (source := self._load(module)) is not None:
                    yield source.get_body(name.partition(".")[0])
            if (value := inspect.getattr_static(value, "__wrapped__", None)) is None:
                return

    def follow(self, start: Iterable[Usage], *, calls_only: bool = False, other_jobs: bool = True) -> list[Usage]:
        """Return ``start`` and all code that it refers to. Jobs that it submits have their own environment."""
        code = list(start)
        seen = set(code)
        for usage in code:  # The loop appends to this list.
            for found, rest in self._resolve_all(usage, usage.calls if calls_only else usage.reads):
                # An attribute of a function, such as ``f.submit`` or ``group.command``, does not call it.
                is_function = hasattr(type(found.value), "__blixard_options__") or type(found.value) is FunctionType
                if rest and is_function and (calls_only or not other_jobs):
                    continue
                source = self._sources[found.module]
                bodies = [*self.find_bodies(found.value), *([] if rest else [source.get_body(found.name)])]
                code += [body for body in dict.fromkeys(bodies) if body not in seen]
                seen.update(bodies)
        return code

    def find_reads(self, code: Iterable[Usage]) -> set[_Global]:
        """Return the globals that the code reads, except for loggers and apps, which do not affect results."""
        read = {found for usage in code for found, _ in self._resolve_all(usage, usage.reads)}
        return {
            found
            for found in read
            if not issubclass(kind := type(found.value), logging.Logger) and not kind.__module__.startswith("blixard.")
        }

    def find_writes(self, code: Iterable[Usage], attributes: Container[str] | None = None) -> set[_Global]:
        """Return the globals that the code rebinds or mutates. Of their attributes, only ``attributes`` count."""
        written: set[_Global] = set()
        for usage in code:
            for found, rest in self._resolve_all(usage, usage.writes):
                if not rest or attributes is None or rest[0] in attributes:
                    written.add(found)
            for found, rest in self._resolve_all(usage, (name for name in usage.calls if name[-1] in _MUTATORS)):
                if rest and issubclass(type(found.value), _CONTAINERS):
                    written.add(found)
        return written

    def find_defaults(self, code: list[Usage]) -> list[tuple[str, str, Usage]]:
        """Return the computed default arguments of the functions in ``code``."""
        return [each for usage in code for each in self._sources[usage.module].find_defaults(usage.definition)]

    def find_changed_objects(self, main: list[Usage], job: list[Usage]) -> set[_Global]:
        """Return the objects with an attribute that ``main`` changes and ``job`` only reads, also through methods."""
        read, own = self.find_attributes(job)
        return {
            found
            for found, name in self.find_attributes(main)[1] - own
            if name == ANY or read & {(found, name), (found, ANY)}
        }

    def find_attributes(self, code: Iterable[Usage]) -> tuple[set[_Attribute], set[_Attribute]]:
        """Return the attributes of globals that the code reads, and those that it changes."""
        read, changed = set[_Attribute](), set[_Attribute]()
        for usage in code:
            read |= {(found, (*rest, ANY)[0]) for found, rest in self._resolve_all(usage, usage.reads)}
            changed |= _select_changes(self._resolve_all(usage, usage.writes), self._resolve_all(usage, usage.calls))
        waiting = list(read)
        for found, attribute in waiting:  # The loop appends to this list.
            for module, cls in _list_classes(found.value):
                for me, body in source.find_methods(cls, attribute) if (source := self._load(module)) else ():
                    reads, writes, calls = (
                        [(found, name[1:]) for name in names if name[0] == me]
                        for names in (body.reads, body.writes, body.calls)
                    )
                    changed |= _select_changes(writes, calls)
                    new = {(found, (*rest, ANY)[0]) for _, rest in reads} - read
                    waiting += new
                    read |= new
        return read, changed

    def find_assignments(self, found: _Global, attributes: Container[str] | None) -> list[Usage]:
        """Return the statements with which a module sets up its global on import."""
        if found.module not in self._assignments:
            index = self._assignments[found.module] = {}
            for usage in self._sources[found.module].on_import:
                for written in self._find_targets(usage, None):
                    index.setdefault(written, []).append(usage)
        candidates = self._assignments[found.module].get(found, [])
        return [usage for usage in candidates if found in self._find_targets(usage, attributes)]

    def _find_targets(self, statement: Usage, attributes: Container[str] | None) -> set[_Global]:
        changed = self.find_attributes([statement])[1]
        objects = {found for found, name in changed if attributes is None or name == ANY or name in attributes}
        return objects | self.find_writes(self.follow([statement], calls_only=True), attributes)


def _is_namespace(found: _Global) -> bool:
    return type(found.value) is argparse.Namespace


def _select_changes(
    writes: Iterable[tuple[_Global, Dotted]], calls: Iterable[tuple[_Global, Dotted]]
) -> set[_Attribute]:
    """Return the attributes that are assigned, or mutated as containers. ``self.session.add()`` is neither."""
    return {(found, rest[0]) for found, rest in writes if rest} | {
        (found, rest[0])
        for found, rest in calls
        if rest[1:] and rest[-1] in _MUTATORS
        if rest[0] == ANY or issubclass(type(inspect.getattr_static(found.value, rest[0], None)), _CONTAINERS)
    }


def _list_classes(value: object) -> list[tuple[str, str]]:
    """Return the module and name of each class in which a class or an instance looks up its methods."""
    cls = value if issubclass(type(value), type) and isinstance(value, type) else type(value)
    return [(base.__module__, base.__qualname__) for base in cls.__mro__]


def _make_placeholder(root: Path, name: str) -> ModuleType | None:
    """Return an empty module for a project's file that has not been imported, or None if there is no such file."""
    stem, module = root.joinpath(*name.split(".")), ModuleType(name)
    for file, package in ((stem / "__init__.py", name), (Path(f"{stem}.py"), name.rpartition(".")[0])):
        if file.is_file():
            module.__file__, module.__package__ = str(file), package
            return module
    return module if stem.is_dir() else None


def _is_user_file(module: str, file: str | None) -> bool:
    top = module.partition(".")[0]
    if top == "blixard" or top in sys.stdlib_module_names or not file or "/site-packages/" in file:
        return False
    return file.endswith(".py") and Path(file).is_file() and not is_installed(Path(file).resolve())


@functools.lru_cache(2 * MAX_MODULES)
def _parse(module: ModuleType) -> ModuleSource:
    return ModuleSource(module.__name__, module.__package__, ast.parse(Path(str(module.__file__)).read_bytes()))
