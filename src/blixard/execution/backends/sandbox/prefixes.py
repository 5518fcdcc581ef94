"""Select the parts of a prefix that programs need. A prefix is /usr, /usr/local or a Python environment.

People and tools also keep projects, settings and credentials in prefixes, so this is an allowlist.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Collection, Iterator

from blixard.execution.backends.sandbox.package_records import CONDA_RECORDS, find_installed_files

VENV_SETTINGS = "pyvenv.cfg"
_MARKERS = (VENV_SETTINGS, CONDA_RECORDS)
STANDARD = frozenset(
    ("bin", "sbin", "lib", "lib32", "lib64", "libx32", "libexec", "include", "share", "man", "games", VENV_SETTINGS)
)
_MIXED = frozenset(("etc", "var"))
"""Directories in which the files of packages lie beside the user's."""
_NOT_PROGRAMS = frozenset(("src", "home", "tmp", "local", "envs", "pkgs", *_MIXED))
_ACTIVATION = re.compile(r"\.|(pre|post)?(de)?activate(?![a-z-])", re.IGNORECASE)
"""Names in an environment's bin where people export secrets, with their backups and hidden files."""
_COMMANDS = "/usr/local/bin"


def list_names(directory: str) -> list[str]:
    """Return a directory's entries, or none if it cannot be read."""
    try:
        return sorted(os.listdir(directory))
    except OSError:
        return []


def find_environment_parts(prefix: str) -> list[str]:
    """Return the parts of a Python environment or installation."""
    parts, names = _find_installed_parts(prefix), list_names(prefix)
    if any(marker in names for marker in _MARKERS):
        return parts
    # Nothing records the files of a plain installation, or of a conda environment that was packed for an image.
    others = [name for name in names if name not in _NOT_PROGRAMS and not name.startswith(".")]
    return sorted({*parts, *filter(os.path.isdir, (f"{prefix}/{name}" for name in (*others, "etc/fonts")))})


def _find_installed_parts(prefix: str) -> list[str]:
    """Return a prefix's standard directories, and what its package managers have installed beside them."""
    names = list_names(prefix)
    parts = [f"{prefix}/{name}" for name in names if name in STANDARD or name == CONDA_RECORDS]
    others = [name for name in names if name not in STANDARD and name != CONDA_RECORDS and not name.startswith(".")]
    if others:  # Most virtual environments have none, and need not have their records read.
        # Only a shell that activates a conda environment reads etc/conda.
        files = {name for name in find_installed_files(prefix) if not name.startswith("etc/conda/")}
        installed = {name.partition("/")[0] for name in files}
        for name in installed.intersection(others):
            parts += _cover_files(prefix, name, files) if name in _MIXED else [f"{prefix}/{name}"]
    return sorted(parts)


def _cover_files(prefix: str, name: str, files: Collection[str]) -> list[str]:
    """Return the fewest paths that cover exactly those of ``files`` that are below ``name``."""
    path = f"{prefix}/{name}"
    if name in files:
        return [path]
    inner = {file for file in files if file.startswith(f"{name}/")}
    children = list_names(path) if inner else []
    parts = [part for child in children for part in _cover_files(prefix, f"{name}/{child}", inner)]
    return [path] if parts and parts == [f"{path}/{child}" for child in children] else parts


def find_activation_scripts(directory: str) -> list[str]:
    """Return the names in an environment's bin that hold its variables. A symlink reveals nothing, and is left out."""
    names = filter(_ACTIVATION.match, list_names(directory))
    return [name for name in names if not os.path.islink(f"{directory}/{name}")]


def find_system_parts(prefix: str) -> list[str]:
    """Return the parts of /usr or /usr/local, with the programs that have their own directory, like /usr/local/go."""
    parts = _find_installed_parts(prefix)
    for name in list_names(prefix):
        path = f"{prefix}/{name}"
        if path not in parts and name not in _NOT_PROGRAMS and not name.startswith(".") and not os.path.islink(path):
            parts += _find_program_parts(path)
    return parts


def _find_program_parts(directory: str) -> Iterator[str]:
    names = list_names(directory)
    if any(marker in names for marker in _MARKERS):
        yield from find_environment_parts(directory)
        return
    shown = [name for name in names if not name.startswith(".")]
    is_project = shown != names  # It has a file such as .git or .env.
    has_programs = {"bin", "lib", "lib64"} & {*names} or glob.glob(f"{glob.escape(directory)}/*/bin")
    if (has_programs and not is_project) or _provides_command(directory):
        yield from (f"{directory}/{name}" for name in shown) if is_project else [directory]


def _provides_command(directory: str) -> bool:
    links = filter(os.path.islink, (f"{_COMMANDS}/{name}" for name in list_names(_COMMANDS)))
    return any(os.path.realpath(link).startswith(f"{directory}/") for link in links)
