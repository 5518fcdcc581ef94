"""Detect the user's own project, so that hints never suggest installing an unrelated package of the same name."""

from __future__ import annotations

import contextlib
import re
import shlex
import sys
import tomllib
from pathlib import Path

from blixard.system.installation import choose_installer


def find_local_project(name: str, start: Path) -> Path | None:
    """Return the project that encloses ``start`` if it, or a package or module in it, has this name."""
    start = start.absolute()
    for directory in (start, *start.parents):
        if any((directory / file).is_file() for file in ("pyproject.toml", "setup.py")):
            module = name.replace("-", "_")
            sources = (f"{module}/__init__.py", f"{module}.py", f"src/{module}", f"src/{module}.py")
            if _normalize(name) == _read_name(directory) or any((directory / path).exists() for path in sources):
                return directory
    return None


def project_install_command(directory: Path) -> str:
    """Return the command that installs a project from its directory."""
    args = ["-e", str(directory)]
    return shlex.join(choose_installer(["install", *args], ["pip", "install", "--python", sys.executable, *args]))


def _read_name(directory: Path) -> str | None:
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        settings = tomllib.loads((directory / "pyproject.toml").read_text("utf-8"))
        return _normalize((settings.get("project") or settings["tool"]["poetry"])["name"])
    return None


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()
