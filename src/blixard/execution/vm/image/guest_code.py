"""Collects the guest library: the part of Blixard that a job can import."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import blixard
from blixard.execution.vm.image.cpio import CpioEntry

ADAPTERS = ("agents", "integrations", "langgraph", "openai_agents", "pydantic_ai", "sqlalchemy")
"""These import the libraries that they adapt, which a job's image supplies."""
JOB_PACKAGES = (
    *ADAPTERS,
    *("testing.job_double", "sdk", "client", "sandboxes.agent", "execution.bundling", "execution.guest"),
    *("execution.backends", "job", "protocol", "telemetry", "domain", "config", "system", "errors", "launch"),
)
"""What a job can import. An import contract in pyproject.toml keeps these from importing the rest of Blixard."""
LIBRARY = "guest/lib"
"""The library's path in the initrd. init copies it to /opt/blixard/lib."""
_ROOT = Path(blixard.__file__).parent


def find_guest_code() -> tuple[CpioEntry, ...]:
    """Return the guest library's files as initrd entries, sorted by path."""
    sources = {source for name in JOB_PACKAGES for source in _list_sources(name)}
    files = [CpioEntry(f"{LIBRARY}/blixard/{source}", (_ROOT / source).read_bytes()) for source in sources]
    files.append(CpioEntry(f"{LIBRARY}/start_agent.py", (_ROOT / "execution/guest/init_agent.py").read_bytes()))
    return tuple(sorted(files, key=lambda entry: entry.path))


def _list_sources(name: str) -> Iterator[str]:
    """Yield the files of a module or a whole package, and of its parents, relative to Blixard's directory."""
    path = Path(*name.split("."))
    yield from (str(parent / "__init__.py") for parent in path.parents)
    if (_ROOT / path).is_dir():
        yield from (str(source).removeprefix(f"{_ROOT}/") for source in (_ROOT / path).rglob("*.py"))
    else:
        yield f"{path}.py"


def init_script() -> bytes:
    return (_ROOT / "execution/guest/init.sh").read_bytes()
