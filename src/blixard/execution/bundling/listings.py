"""Detects code that globs or lists files that are not bundled. In a job, it would silently find nothing."""

from __future__ import annotations

import ast
import os
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation
from blixard.domain.rules.decorators import FunctionNode
from blixard.domain.spec import JobSpec
from blixard.execution.bundling.added_paths import assigned_names, evaluate_path
from blixard.execution.bundling.archive import Bundle
from blixard.execution.bundling.syntax import find_calls_and_imports
from blixard.job.naming import is_main_guard


def find_patterns(nodes: Iterable[ast.AST], file: Path, names: Mapping[str, ast.expr]) -> Iterator[str]:
    """Yield a pattern for each glob or directory listing whose path can be evaluated statically."""
    for node in nodes:
        if isinstance(node, ast.Call) and (pattern := _listing_pattern(node, file, names)) is not None:
            yield os.path.normpath(pattern)


def _listing_pattern(call: ast.Call, file: Path, names: Mapping[str, ast.expr]) -> Path | None:
    name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    owner = call.func.value if isinstance(call.func, ast.Attribute) else None
    start = evaluate_path(owner, file, names) if owner and name in {"glob", "rglob", "iterdir"} else None
    match name, call.args:
        case "glob" | "rglob", [ast.Constant(value=str(argument)), *_] if start is not None:
            return start / ("**" if name == "rglob" else "") / argument
        case "iterdir", [] if start is not None:
            return start / "*"
        case "glob" | "iglob", [pattern, *_] if owner is None or getattr(owner, "id", "") == "glob":
            return evaluate_path(pattern, file, names)
        case (("listdir" | "scandir"), []):
            return Path("*")
        case (("listdir" | "scandir" | "walk"), [directory, *_]) if owner is None or getattr(owner, "id", "") == "os":
            location = evaluate_path(directory, file, names)
            return None if location is None else location / "*"
    return None


def limit_depth(pattern: str) -> tuple[str, ...]:
    """Limit a recursive pattern to two levels, since scanning a whole tree could add minutes to a submission."""
    return (pattern.replace("**/", ""), pattern.replace("**/", "*/")) if "**" in pattern else (pattern,)


def find_job_patterns(file: Path, spec: JobSpec, location: Path) -> Iterator[str]:
    """Yield the patterns in the code that a job runs, with ``location`` as its ``__file__``."""
    tree = _parse_job_code(file, spec)
    return find_patterns(find_calls_and_imports(tree), location, assigned_names(tree))


def _parse_job_code(file: Path, spec: JobSpec) -> ast.Module:
    """Parse a module. For a function job, omit the main block and the functions that only this block uses."""
    tree = ast.parse(file.read_bytes())
    guards = [node for node in tree.body if isinstance(node, ast.If) and is_main_guard(node.test)]
    if not guards or not isinstance(spec.payload, FunctionPayload):
        return tree
    module, _, entry = spec.payload.function.partition(":")
    kept = [
        each for node in tree.body for each in (node.orelse if isinstance(node, ast.If) and node in guards else [node])
    ]
    if module.rpartition(".")[2] == file.stem:  # Any function of another module may be called from outside.
        functions = {node.name: node for node in kept if isinstance(node, FunctionNode)}
        unused = _find_used(guards, functions) - {functions.get(entry)}
        unused -= _find_used([node for node in kept if node not in unused], functions)
        kept = [node for node in kept if node not in unused]
    return ast.Module(kept, [])


def _find_used(start: Iterable[ast.stmt], functions: Mapping[str, ast.stmt]) -> set[ast.stmt]:
    found = list(start)
    for node in found:  # The loop appends to this list.
        names = {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
        found += [functions[name] for name in names & functions.keys() if functions[name] not in found]
    return set(found)


def describe_unbundled_file(bundle: Bundle, spec: JobSpec) -> str | None:
    """Return a warning about the first file under the bundle's root that the job searches for but cannot see."""
    for file in bundle.searching:
        # A prefix marks the paths that derive from ``__file__``. They lead into the job's copy, whatever is granted.
        for marked in find_job_patterns(file, spec, Path(f"{os.devnull}{file}")):
            pattern = marked.removeprefix(os.devnull)
            if not Path(pattern).is_relative_to(bundle.root):
                continue
            wanted = str(Path(pattern).relative_to(bundle.root))
            for name in _find_matches(bundle.root, wanted):
                item = name if name.parent == Path() else name.parent
                start = f"{file.name} searches for {shlex.quote(wanted)} next to the code, such as {name}, but a job"
                if pattern == marked and not _is_visible(bundle.root / name, spec):
                    path = str(bundle.root / item)
                    return f"{start} needs a grant: --allow-read {shlex.quote(path)} (in Python: allow_read=[{path!r}])"
                if pattern != marked and name.as_posix() not in bundle.files:
                    return (
                        f"{start} gets only imported modules and included files: --include {shlex.quote(str(item))} "
                        f"(in Python: include=[{str(item)!r}])"
                    )
    return None


def _find_matches(root: Path, pattern: str) -> Iterator[Path]:
    names = (path.relative_to(root) for each in limit_depth(pattern) for path in root.glob(each) if path.is_file())
    return (name for name in names if not any(part.startswith(".") or part == "__pycache__" for part in name.parts))


def _is_visible(path: Path, spec: JobSpec) -> bool:
    return spec.requirements.isolation is Isolation.MINIMAL or any(map(path.is_relative_to, spec.grants.seen()))
