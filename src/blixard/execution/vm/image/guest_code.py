"""Collects the Blixard modules that the guest needs by following their imports."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import blixard
from blixard.errors import InternalError
from blixard.execution.backends.findings import ProbeCache, file_stamp
from blixard.execution.vm.image.cpio import CpioEntry
from blixard.execution.vm.image.spec import hash_bytes

IMPORTED_BY_JOBS = (
    *sorted(set(blixard.HOMES.values())),
    *("blixard.client.blocking", "blixard.client.opening", "blixard.sdk.replay.run", "blixard.sdk.submitting.timing"),
    "blixard.sdk.submitting.plain_pickle",
    "blixard.integrations",
    "blixard.sdk.deployment",
)
"""Client modules that a job may import. A guest submits jobs only as a workflow, so their lazy imports are omitted."""
LIBRARY = "guest/lib"
"""The library's path in the initrd. init copies it to /opt/blixard/lib."""


def find_guest_code(findings: ProbeCache | None = None) -> tuple[CpioEntry, ...]:
    """Return the guest library's files as initrd entries, sorted by path.

    Finding them takes half a second, so ``findings`` caches the list until a module changes.
    """
    package = Path(blixard.__file__).parent
    paths = _gather(package) if findings is None else _gather_cached(package, findings)
    files = [CpioEntry(f"{LIBRARY}/{package.name}/{path}", (package / path).read_bytes()) for path in paths]
    files.append(CpioEntry(f"{LIBRARY}/start_agent.py", (package / "execution/vm/guest/init_agent.py").read_bytes()))
    return tuple(sorted(files, key=lambda entry: entry.path))


def _gather_cached(package: Path, findings: ProbeCache) -> list[str]:
    stamp = hash_bytes(file_stamp(*_list_modules(package)).encode())
    if (found := findings.get(str(package), stamp)) is None:
        found = "\n".join(_gather(package))
        findings.put(str(package), stamp, found)
    return found.split("\n")


def _list_modules(package: Path) -> list[str]:
    """Return the paths of all modules. pathlib is avoided because it would dominate the time of a cache hit."""
    return sorted(
        f"{directory}/{name}" for directory, _, names in os.walk(package) for name in names if name.endswith(".py")
    )


def _gather(package: Path) -> list[str]:
    """Return the paths of the modules that the guest needs, relative to the package."""
    collector = _ModuleCollector(package)
    for path in sorted((package / "execution/vm/guest").rglob("*.py")):
        collector.follow(_module_name(path, package), inside_functions=True)
    for module in (*IMPORTED_BY_JOBS, "blixard.sandboxes.agent.in_vm"):
        collector.follow(module, inside_functions=False)
    return [str(path.relative_to(package)) for path in collector.paths()]


def init_script() -> bytes:
    return (Path(blixard.__file__).parent / "execution/vm/guest/init.sh").read_bytes()


def _module_name(path: Path, package: Path) -> str:
    parts = path.relative_to(package.parent).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


class _ModuleCollector:
    """The modules of ``package`` collected so far, with their paths."""

    def __init__(self, package: Path) -> None:
        self._package = package
        self._found: dict[str, Path] = {}

    def paths(self) -> list[Path]:
        return list(self._found.values())

    def follow(self, module: str, *, inside_functions: bool) -> None:
        """Add a module with its parent packages and its imports, optionally including imports inside functions."""
        path = None if module in self._found else _locate(module, self._package)
        if path is None:
            return
        self._found[module] = path
        if "." in module:
            self.follow(module.rpartition(".")[0], inside_functions=inside_functions)
        for name in _find_imports(path, inside_functions):
            self.follow(name, inside_functions=inside_functions)


def _locate(module: str, package: Path) -> Path | None:
    base = package.parent.joinpath(*module.split("."))
    for path in (base / "__init__.py", base.with_suffix(".py")):
        if path.is_file():
            return path
    return None  # an attribute, not a module


def _find_imports(path: Path, inside_functions: bool) -> list[str]:
    """Return the Blixard names that a module imports, excluding ``TYPE_CHECKING`` imports."""
    names: list[str] = []
    for node in _runtime_nodes(ast.parse(path.read_bytes(), str(path)), inside_functions):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            if node.level:
                raise InternalError(f"{path} uses a relative import, so the guest library cannot be collected")
            names += [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
    return [name for name in names if name.split(".")[0] == "blixard"]


def _runtime_nodes(node: ast.AST, inside_functions: bool) -> Iterator[ast.AST]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not inside_functions:
        return
    yield node
    children: Iterable[ast.AST] = ast.iter_child_nodes(node)
    if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING"):
        children = node.orelse
    for child in children:
        yield from _runtime_nodes(child, inside_functions)
