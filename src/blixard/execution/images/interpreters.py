"""Find the Python of an image on this host. Only the host's own interpreters run here, never anything from an image."""

from __future__ import annotations

import contextlib
import os
import platform
import subprocess
import sys
from collections.abc import Iterable
lazy import importlib.metadata

import msgspec
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from uv import find_uv_bin

from blixard.domain.image import Image, python_range
from blixard.errors import ImageBuildFailed
from blixard.execution.backends.sandbox.layout import is_subpath

TIMEOUT = 60.0
_DESCRIBE = "import json, os, sys; print(json.dumps([os.path.realpath(sys.executable), sys.base_prefix, sys.version]))"


class HostPython(msgspec.Struct, frozen=True, array_like=True):
    executable: str
    prefix: str
    version: str


def worker_python() -> HostPython:
    return HostPython(os.path.realpath(sys.executable), sys.base_prefix, sys.version)


def find_python(python: str | None) -> HostPython:
    """Return the worker's Python if it is in the range, or else one that uv finds. Raises ``ImageBuildFailed``."""
    if python is None or is_worker_python(python):
        return worker_python()
    find = [find_uv_bin(), "python", "find", "--no-config", "--no-project", "--system", "--no-python-downloads"]
    try:
        executable = _capture_output(*find, "--no-cache", python_range(python)).strip()
        found = msgspec.json.decode(_capture_output(executable, "-I", "-S", "-c", _DESCRIBE), type=HostPython)
    except subprocess.SubprocessError as error:
        raise ImageBuildFailed(
            f"this worker has Python {platform.python_version()} and no interpreter matching {python}",
            hint=f"run `uv python install '{python}'` on the worker, or use a base such as python:3.13-slim",
        ) from error
    if is_subpath(os.path.realpath(os.path.expanduser("~")), found.prefix):  # noqa: PTH111 -- compared as text
        raise ImageBuildFailed(f"the directory of {found.executable} contains the worker's home directory")
    return found


def _capture_output(*argv: str) -> str:
    return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=TIMEOUT, cwd="/").stdout


def is_worker_python(python: str) -> bool:
    return SpecifierSet(python_range(python)).contains(".".join(map(str, sys.version_info[:3])))


def is_installed(image: Image) -> bool:
    """Return whether the worker's own Python has everything that the image asks for."""
    if image.lock or image.base or (image.python and not is_worker_python(image.python)):
        return False
    importlib.metadata.MetadataPathFinder().invalidate_caches()
    try:
        return _all_installed(image.packages, "", set())
    except ValueError:  # invalid metadata, or a marker that cannot be evaluated
        return False


def contradicts_installed(requirements: Iterable[str]) -> bool:
    """Return whether one of the requirements names a source, or the worker's own Python has the wrong version of it."""
    for text in requirements:
        with contextlib.suppress(ValueError, importlib.metadata.PackageNotFoundError):
            wanted = Requirement(text)
            if wanted.name.lower() == "blixard" or (wanted.marker is not None and not wanted.marker.evaluate()):
                continue
            if wanted.url or not wanted.specifier.contains(importlib.metadata.version(wanted.name), prereleases=True):
                return True
    return False


def _all_installed(requirements: Iterable[str], extra: str, seen: set[tuple[str, str]]) -> bool:
    """Check requirements, and those of the extras that they name. Other dependencies were checked by the installer."""
    for requirement in map(Requirement, requirements):
        marker = requirement.marker
        if (marker and not marker.evaluate({"extra": extra})) or (extra and "extra" not in str(marker)):
            continue
        try:
            found = importlib.metadata.distribution(requirement.name)
        except importlib.metadata.PackageNotFoundError:
            if requirement.name.lower() == "blixard":  # run from a checkout
                continue
            return False
        if requirement.url or not requirement.specifier.contains(found.version, prereleases=True):
            return False
        for name in requirement.extras:
            if (requirement.name, name) not in seen:
                seen.add((requirement.name, name))
                if not _all_installed(found.requires or (), name, seen):
                    return False
    return True
