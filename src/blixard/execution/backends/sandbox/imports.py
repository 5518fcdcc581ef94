"""Choose the libraries to preload before a job's process is forked. The job imports all others itself."""

from __future__ import annotations

import base64
import functools
import itertools
import os
import re
from collections.abc import Iterable, Iterator

from blixard.domain.payload import FunctionPayload, ScriptPayload
from blixard.execution.backends.access import resolve_access
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.fork_safety import is_known_fork_safe
from blixard.execution.backends.sandbox.leading_imports import find_leading_imports

QUICK = frozenset({"numpy", "pandas"})
"""Libraries that load within a second and read only the environment variables in ``_READ_AT_IMPORT``."""
MAX_KNOWN_ENTRIES = 1024
_READ_AT_IMPORT = (
    *("OMP_", "GOMP_", "KMP_", "MKL_", "BLIS_", "GOTO_", "OPENBLAS_", "VECLIB_", "NUMEXPR_", "NPY_", "NUMPY_"),
    *("PANDAS_", "ARROW_", "JE_ARROW_", "MIMALLOC_", "GLIBC_", "MALLOC_", "LD_", "PYTHON"),
)
"""Prefixes of the environment variables that these libraries read on import."""
_CHUNK_CALLERS = "blixard.sdk.chunk:"
_HEAD_BYTES = 512
_find_function_name = re.compile(rb"[A-Za-z_][\w.]*:[\w.]+").search


def find_preload_libraries(execution: Execution, code: str, *, is_first: bool) -> tuple[str, ...]:
    """Return the job's leading imports, as far as preloading them in another process has the same effect.

    ``code`` is the bundle's directory. ``is_first`` is true if no other job of that bundle has run yet.
    """
    spec = execution.spec
    if any(name.startswith(_READ_AT_IMPORT) for name in spec.environment):
        return ()
    names = _find_imports(code, _entry_point(execution))
    # Preload only fast imports: many bundles run just one job, and a separate process would not import the rest any
    # faster.
    if spec.environment or is_first:
        return tuple(itertools.takewhile(QUICK.__contains__, names))
    tested = tuple(itertools.takewhile(is_known_fork_safe, names))
    # An untested library might read its configuration from the job's mounted files.
    return tested if tested != names and resolve_access(execution).mounts else names


def is_worth_awaiting(libraries: Iterable[str]) -> bool:
    """Return whether a job should wait for a preload in progress, instead of repeating the same imports.

    A waiting job cannot be cancelled, so the libraries must be known to load within a few seconds.
    """
    return all(is_known_fork_safe(name) and not name.startswith("torch") for name in libraries)


def _entry_point(execution: Execution) -> str:
    match execution.spec.payload:
        case FunctionPayload(function=function) if function.startswith(_CHUNK_CALLERS):
            return _peek_function_name(bytes(execution.arguments[:_HEAD_BYTES]))
        case FunctionPayload(function=function):
            return function
        # A script's directory comes first on ``sys.path``, and ``begin_job`` checks only the bundle's top level.
        case ScriptPayload(path=path) if "/" not in path and ":" not in path:
            return path
    return ""


def _peek_function_name(head: bytes) -> str:
    """Return the name of the function that a chunk calls, without unpickling anything in the worker."""
    if head.startswith(b'"'):
        text = head[1:].partition(b'"')[0]
        head = base64.b64decode(text[: len(text) // 4 * 4]) if re.fullmatch(rb"[A-Za-z0-9+/]*={0,2}", text) else b""
    found = _find_function_name(head)
    return found[0].decode() if found else ""


@functools.lru_cache(MAX_KNOWN_ENTRIES)
def _find_imports(code: str, entry: str) -> tuple[str, ...]:
    """Return the leading imports. Submodules of ``QUICK`` libraries are omitted, so that more jobs share a set."""
    names = find_leading_imports(code, entry) if entry else ()
    return tuple(dict.fromkeys(top if (top := re.split("[.:]", name)[0]) in QUICK else name for name in names))


def find_modules(directory: str) -> Iterator[str]:
    """Yield the paths of all Python source files under the directory."""
    for parent, _, names in os.walk(directory):
        yield from (os.path.join(parent, name) for name in sorted(names) if name.endswith(".py"))
