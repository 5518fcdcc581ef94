"""Supply an image's Python with the modules that run a function or script: Blixard's own, msgspec and cloudpickle.

They are kept apart from the image's packages, in one directory per version of Blixard, so an upgrade renews only them.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import importlib.util
import os
import shutil
import sysconfig
from pathlib import Path

import msgspec
from packaging.version import Version

from blixard.errors import ImageBuildFailed
from blixard.execution.backends.contract import MountedImage
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox import layout
from blixard.execution.backends.sandbox.plan import IMAGE
from blixard.execution.images.steps import Build
from blixard.execution.images.store import BuiltImage, measure_tree, rename_durably, sanitize_tree
from blixard.execution.images.vm_disks import pack_runtime
lazy from blixard.execution.images.packages import PackageInstaller

MIN_PYTHON, MIN_MSGSPEC = "3.11", "0.19"
MAX_RUNTIMES = 4
"""How many versions an image keeps. Workers of different versions may share a data directory."""
_PLACE = "/run/blixard/runtime"
_IMPORT = f"""
import sys
sys.path.insert(0, {_PLACE!r})
import blixard, blixard.execution.backends.executor.image, blixard.protocol.transport.problems, cloudpickle
for name in blixard.__all__:
    getattr(blixard, name)
"""
_UNCHECK_BYTECODE = f"""
import blixard.sandboxes.agent.interpreter, glob
for path in glob.glob("{_PLACE}/**/*.pyc", recursive=True):
    with open(path, "r+b") as file:
        file.seek(4)
        file.write(bytes([1]))
"""
"""A VM compiles copies of the sources, so the timestamps in its bytecode would not match."""


@functools.cache
def runtime_name() -> str:
    """Return the path of this installation's runtime among an image's files."""
    files, waiting = [], [layout.package_directory()]
    while waiting:  # Path.rglob is much slower, and each worker's first job with an image waits for this.
        for entry in list(os.scandir(waiting.pop())):
            if entry.name.endswith(".py"):
                files.append((entry.path, entry.stat().st_size, entry.stat().st_mtime_ns))
            elif entry.name != "__pycache__" and entry.is_dir(follow_symlinks=False):
                waiting.append(entry.path)
    state = [msgspec.__version__, sorted(files)]
    return f"runtime/{hashlib.sha256(repr(state).encode()).hexdigest()[:16]}"


def runtime_path() -> str:
    return f"{IMAGE}/{runtime_name()}"


def check_python(built: BuiltImage) -> None:
    """Raise ``ImageBuildFailed`` if the image can run only commands."""
    if not built.python or Version(built.python.rstrip("+")).release < Version(MIN_PYTHON).release:
        has = f"Python {built.python}" if built.python else "no Python"
        raise ImageBuildFailed(
            f"functions and scripts require Python {MIN_PYTHON} or later, and the image has {has}",
            hint="choose another Python or base, or run a command",
        )
    if Version(built.packages.get("msgspec", MIN_MSGSPEC)) < Version(MIN_MSGSPEC):
        raise ImageBuildFailed(
            f"functions and scripts require msgspec {MIN_MSGSPEC} or later, and the image has an older version",
            hint="upgrade msgspec, or run a command",
        )


async def add_runtime(
    build: Build, installer: PackageInstaller, built: BuiltImage, mounted: MountedImage, *, is_own_python: bool
) -> int:
    """Add the runtime to a built image, and return its size."""
    assert mounted.files is not None
    build.report("preparing its Python")
    runtime = build.make_directory(build.directory / "runtime")
    is_compatible = built.extension_suffix == sysconfig.get_config_var("EXT_SUFFIX")
    libraries = [name for name in ("cloudpickle", *["msgspec"] * is_compatible) if name not in built.packages]
    await asyncio.to_thread(_copy_packages, build, runtime, libraries + ["blixard"] * (not is_own_python))
    if is_own_python:  # Sandboxes without a base image use the worker's installation, which is already compiled.
        (runtime / "blixard").symlink_to(
            Path(layout.library_root() or Path(layout.package_directory()).parent) / "blixard"
        )
    else:
        if not is_compatible and "msgspec" not in built.packages:
            await installer.install_into(runtime, f"msgspec>={MIN_MSGSPEC}", built.python)
        # The import compiles exactly the modules that jobs need.
        python = [built.executable, "-I", "-c", _IMPORT + _UNCHECK_BYTECODE * build.in_vm]
        await build.run("loading Blixard in the image's Python", python, write={runtime: _PLACE}, image=mounted)
    if build.in_vm:
        runtime = await pack_runtime(build, runtime, runtime_name())
    return await asyncio.to_thread(_publish, runtime, Path(mounted.files) / runtime_name())


def _copy_packages(build: Build, runtime: Path, names: list[str]) -> None:
    for name in names:
        spec = importlib.util.find_spec(name)
        assert spec is not None
        shutil.copytree(
            Path(str(spec.origin)).parent,
            runtime / name,
            ignore=shutil.ignore_patterns("__pycache__") if build.in_vm else None,
        )
    for path in runtime.rglob("*"):
        build.chown_to_sandbox_user(path)
        if path.is_dir():
            path.chmod(0o755)  # the installation may be read-only


def _publish(runtime: Path, target: Path) -> int:
    """Move a runtime into its image, and return by how much the image has grown."""
    sanitize_tree(runtime)
    target.parent.mkdir(exist_ok=True)
    target.parent.chmod(0o755)
    before = measure_tree(target.parent)
    for old in sorted(target.parent.iterdir(), key=lambda path: -path.stat().st_mtime)[MAX_RUNTIMES - 1 :]:
        remove_tree(str(old))
    rename_durably(runtime, target)
    return measure_tree(target.parent) - before
