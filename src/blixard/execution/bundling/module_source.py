"""Finds the globals that each part of a module reads and writes, without running it."""

from __future__ import annotations

import ast
import collections
import contextlib
import importlib.util
from collections.abc import Iterable, Iterator, Sequence

from blixard.domain.rules.decorators import FunctionNode, job_decorators
from blixard.execution.bundling.parsed_options import ParsedOption
from blixard.job.naming import is_main_guard

Dotted = tuple[str, ...]
"""A global and the attributes that are accessed on it, such as ``("config", "TARGET")``."""
ANY = "__dict__"
"""Stands for an attribute whose name is computed."""
_Scope = FunctionNode | ast.Lambda | ast.ClassDef | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
_Block = ast.stmt | ast.ExceptHandler | ast.match_case


class Usage:
    """What a statement or a function's body does with globals."""

    def __init__(self, module: str, nodes: Iterable[ast.AST], definition: str = "") -> None:
        self.module = module
        self.definition = definition
        """The name of the function or class, if this is its body."""
        self.reads: set[Dotted] = set()
        self.calls: set[Dotted] = set()
        self.writes: set[Dotted] = set()
        self.identifiers: set[str] = set()
        """All names and attributes, including those of local variables."""
        self.strings: set[str] = set()
        self.defaults: set[tuple[object, str]] = set()
        """The literal arguments of calls such as ``getenv("NAME", "default")``."""
        self.options: list[ParsedOption] = []
        waiting = [(node, frozenset[str]()) for node in nodes]
        while waiting:
            node, local = waiting.pop()
            if isinstance(node, _Scope):
                local |= _local_names(node)
            waiting += [(child, local) for child in self._visit(node, local)]

    def _visit(self, node: ast.AST, local: frozenset[str]) -> Iterable[ast.AST]:
        """Record a node, and return the children that remain to be visited."""
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            name, rest = _split(node)
            self.identifiers.update(name)
            if name[0] not in local:
                (self.reads if isinstance(node.ctx, ast.Load) else self.writes).add(name)
            return rest
        if isinstance(node, FunctionNode):
            return node.body
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            self.strings.add(node.value)
        elif isinstance(node, ast.Call):
            if (name := _split(node.func)[0])[0] not in local:
                self.calls.add(name)
            if name[-1] == "add_argument" and (option := ParsedOption.read(node)):
                self.options.append(option)
            match [*node.args, *(keyword.value for keyword in node.keywords)]:
                case [ast.Constant(value=key), ast.Constant(value=default)]:
                    self.defaults.add((key, str(default)))
                case [target, key_node, _] if name == ("setattr",) and (owner := _split(target)[0])[0] not in local:
                    self.writes.add((*owner, str(key_node.value) if isinstance(key_node, ast.Constant) else ANY))
        return ast.iter_child_nodes(node)


class ModuleSource:
    """The parts of a module: what runs on import, what runs in the main block, and the bodies of its definitions."""

    def __init__(self, name: str, package: str | None, tree: ast.Module) -> None:
        self.name = name
        self.on_import: list[Usage] = []
        self.in_main: list[Usage] = []
        imports = list(_find_imports(tree, package))
        self.imported = [name, *(origin for _, origin in imports)]
        """The absolute dotted names of the module and of everything that it imports."""
        self.origins = dict(imports)
        self.literals: dict[str, object] = {}
        """The values of the globals that the import assigns only once, from a literal."""
        self.definitions: dict[str, list[FunctionNode]] = collections.defaultdict(list)
        """The top-level functions, and the methods of each class."""
        self._bodies: dict[str, Usage] = {}
        self._add(tree.body, self.on_import)
        writes = collections.Counter(written[0] for usage in self.on_import for written in usage.writes)
        is_dynamic = "*" in self.origins or any(usage.identifiers & {"globals", "exec"} for usage in self.on_import)
        for node in () if is_dynamic else tree.body:
            match node:
                case ast.Assign([ast.Name(id=key)], value) | ast.AnnAssign(ast.Name(id=key), _, ast.expr() as value):
                    if writes[key] == 1 and key not in self.origins and key not in self.definitions:
                        with contextlib.suppress(ValueError, TypeError):
                            self.literals[key] = ast.literal_eval(value)

    def get_body(self, name: str) -> Usage:
        if name not in self._bodies:
            self._bodies[name] = Usage(self.name, self.definitions.get(name, ()), name)
        return self._bodies[name]

    def find_defaults(self, name: str) -> Iterator[tuple[str, str, Usage]]:
        """Yield each computed default of a function or of a class's methods, after its function and parameter."""
        for function in self.definitions.get(name, ()):
            args = function.args
            positional = zip(reversed([*args.posonlyargs, *args.args]), reversed(args.defaults), strict=False)
            for arg, default in (*positional, *zip(args.kwonlyargs, args.kw_defaults, strict=True)):
                if default is not None and not isinstance(default, ast.Constant):
                    yield function.name, arg.arg, Usage(self.name, [default])

    def find_methods(self, cls: str, name: str) -> Iterator[tuple[str, Usage]]:
        """Yield the name of a method's ``self``, and its body, in which local names count as globals."""
        for method in self.definitions.get(cls, ()):
            if method.name == name and (parameters := [*method.args.posonlyargs, *method.args.args]):
                yield parameters[0].arg, Usage(self.name, method.body)

    def _add(
        self, body: Sequence[ast.AST], part: list[Usage], conditions: Sequence[ast.AST] = (), owner: Dotted = ()
    ) -> None:
        """Add one usage per statement. It includes the headers of the enclosing blocks; ``owner`` is its class."""
        for node in body:
            if isinstance(node, ast.If) and is_main_guard(node.test):
                self._add(node.body, self.in_main)
                self._add(node.orelse, part)
            elif isinstance(node, FunctionNode | ast.ClassDef):
                self._add_definition(node, part, (*owner, node.name))
            elif not (isinstance(node, ast.AnnAssign) and node.value is None):
                children = list(ast.iter_child_nodes(node))
                nested = [child for child in children if isinstance(child, _Block)]
                header = [*conditions, *(child for child in children if not isinstance(child, _Block))]
                part.append(usage := Usage(self.name, header))
                usage.writes = {(*owner, *name) for name in usage.writes}
                self._add(nested, part, header, owner)

    def _add_definition(self, node: FunctionNode | ast.ClassDef, part: list[Usage], name: Dotted) -> None:
        functions = self.definitions[name[0]]
        part.append(Usage(self.name, [ast.Call(decorator, [], []) for decorator in node.decorator_list]))
        if isinstance(node, ast.ClassDef):
            part[-1].calls.update(_split(base)[0] for base in (*node.bases, *(each.value for each in node.keywords)))
            self._add(node.body, part, owner=name)
            return
        functions.append(node)
        if node.decorator_list and len(name) == 1 and not any(job_decorators(node)):
            # A framework such as Click calls the function on behalf of the main block.
            self.in_main.append(Usage(self.name, [ast.Call(ast.Name(node.name, ast.Load()), [], [])]))


def _split(node: ast.expr) -> tuple[Dotted, list[ast.expr]]:
    """Split ``a.b[key].c`` into its names and the remaining expressions. The first name is empty for ``f().c``."""
    names: list[str] = []
    rest: list[ast.expr] = []
    while isinstance(node, ast.Attribute | ast.Subscript):
        if isinstance(node, ast.Attribute):
            names.insert(0, node.attr)
        else:
            rest.append(node.slice)
        node = node.value
    return ((node.id, *names), rest) if isinstance(node, ast.Name) else (("", *names), [*rest, node])


def _local_names(scope: ast.AST) -> set[str]:
    bound, declared = set[str](), set[str]()
    waiting = list(ast.iter_child_nodes(scope))
    while waiting:
        match node := waiting.pop():
            case ast.Global(names=names):
                declared.update(names)
            case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                bound.add(name)
            case _ if not isinstance(node, ast.alias):  # Imports are resolved through ``ModuleSource.origins``.
                bound.add(getattr(node, "name", None) or "")
        if not isinstance(node, _Scope):
            waiting += ast.iter_child_nodes(node)
    return bound - declared


def _find_imports(tree: ast.Module, package: str | None) -> Iterator[tuple[str, str]]:
    waiting: list[ast.AST] = [tree]
    while waiting:
        node = waiting.pop()
        waiting += [child for child in ast.iter_child_nodes(node) if isinstance(child, _Block)]
        if isinstance(node, ast.Import):
            for alias in node.names:
                target = alias.name if alias.asname else alias.name.partition(".")[0]
                yield from ((alias.name, alias.name), (alias.asname or target, target))
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                yield from ((alias.asname or alias.name, f"{module}.{alias.name}") for alias in node.names)
