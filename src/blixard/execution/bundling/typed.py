"""Bundles functions defined in a notebook or REPL. They have no source file, so they are pickled."""

from __future__ import annotations

import functools
import importlib.util
import io
import pickle
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import cloudpickle  # type: ignore[import-untyped]  # no type stubs

from blixard.errors import InvalidRequest
from blixard.job.naming import undecorate

INTERACTIVE_MODULE = "__interactive__"
"""The module that a worker imports in place of the session."""
_PICKLE = f"{INTERACTIVE_MODULE}.pickle"
# Changing this text changes bundle digests, which repeated `map` calls use to find earlier results.
_LOADER = '''"""What was typed into an interactive session of Python {version}, as far as one function needs it."""
import sys
from pathlib import Path

if sys.version_info[:2] != {version_info}:
    here = ".".join(map(str, sys.version_info[:2]))
    raise RuntimeError(
        f"{name} was typed into a session of Python {version}, and this worker runs Python {{here}}: "
        "put the function into a file, which any version can read"
    )
import cloudpickle  # type: ignore[import-untyped]  # the library has no types

{name} = cloudpickle.loads(Path(__file__).with_name("{pickle}").read_bytes())
'''


def pack_interactive(function: Callable[..., object], name: str) -> dict[str, bytes]:
    """Return the files, by path, of a bundle whose ``INTERACTIVE_MODULE`` contains the function.

    Session variables that the function uses are captured by value; installed modules are imported by name. Raises
    ``InvalidRequest`` if it uses a value that cannot be pickled, such as an open file.
    """
    out = io.BytesIO()
    try:
        ValuePickler(out).dump(function)
    except (pickle.PicklingError, TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(
            f"{name} uses a value from this session that cannot be sent to a worker: {error}",
            field="function",
            hint="create the value inside the function, or pass the data to build it as an argument",
        ) from error
    version = sys.version_info[:2]
    loader = _LOADER.format(version=".".join(map(str, version)), version_info=tuple(version), name=name, pickle=_PICKLE)
    return {f"{INTERACTIVE_MODULE}.py": loader.encode(), _PICKLE: out.getvalue(), **_cloudpickle_sources()}


class ValuePickler(cloudpickle.Pickler):  # type: ignore[misc]  # no type stubs
    """Pickles definitions from ``__main__`` by value, and everything else by reference."""

    def reducer_override(self, obj: object) -> Any:  # Returns a __reduce__() value.
        # Replace a referenced job function with the undecorated function, so that its App is not pickled.
        if (plain := undecorate(obj)) is not obj:
            return functools.partial, (plain,)
        return super().reducer_override(obj)


@functools.cache
def _cloudpickle_sources() -> Mapping[str, bytes]:
    """Return cloudpickle's source files, since workers may not have it installed."""
    spec = importlib.util.find_spec("cloudpickle")
    assert spec is not None and spec.origin is not None  # noqa: PT018 - imported above
    directory = Path(spec.origin).parent
    return {f"cloudpickle/{path.name}": path.read_bytes() for path in sorted(directory.glob("*.py"))}
