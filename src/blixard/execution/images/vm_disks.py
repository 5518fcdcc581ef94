"""Images for VMs: the disks that a build runs on, and those that it leaves among the image's files."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import msgspec
from uv import find_uv_bin

from blixard.domain.payload import FunctionPayload
from blixard.execution.backends.contract import MountedImage
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox.plan import GENERATED, IMAGE, VENV, ImagePython
from blixard.execution.backends.vm_disks import VmDisks
from blixard.execution.images.steps import Build
from blixard.execution.images.store import FILES, BuiltImage
from blixard.execution.vm.image.ext4 import create_empty_disk
from blixard.execution.vm.image.spec import DEFAULT_SUITE, GUEST_PYTHON

GUEST_VERSION = GUEST_PYTHON[DEFAULT_SUITE]
GUEST_EXECUTABLE = f"/usr/bin/python{GUEST_VERSION}"
GUEST_UV = f"{IMAGE}/uv"

_BASE, _LAYER, _FILES = "base.ext4", "layer.ext4", "files.ext4"
_DISKS = "disks"
_SOURCE, _TARGET = f"{GENERATED}/source", f"{GENERATED}/disk"
_PACK = FunctionPayload(function="blixard.execution.images.pack:pack_disk")
_RELINK = FunctionPayload(function="blixard.execution.images.pack:relink_environment")
_GUEST_LIBRARY, _GUEST_PACKAGES = "/opt/blixard/lib", "/opt/blixard/site-packages"


async def open_system(build: Build, environment: dict[str, str]) -> MountedImage:
    """Return the writable system in which the image's own code runs. For a VM, ``build.root`` is final from now on."""
    root = None if build.image.base is None else str(build.root)
    system = MountedImage(root=root, is_writable=True, environment=environment)
    if not build.in_vm:
        return system
    directory, tools = build.directory / _DISKS, build.directory / "tools.ext4"
    if not directory.exists():
        directory.mkdir()
        if root is not None:
            await _pack(build, build.root, "", directory / _BASE)
        await _pack(build, Path(find_uv_bin()), GUEST_UV.removeprefix(IMAGE), tools)
        # Without a journal, the disk can be mounted read-only although its VM never unmounted it.
        await asyncio.to_thread(create_empty_disk, directory / _LAYER, 3 * build.settings.max_size, has_journal=False)
    disks = VmDisks(base=_find(directory / _BASE), files=str(tools), state=str(directory / _LAYER))
    return msgspec.structs.replace(system, disks=disks)


async def replace_tools(build: Build, system: MountedImage, source: Path, place: str) -> MountedImage:
    """Stop the build's VM, and return the system for another one that has ``source`` below ``IMAGE`` instead of uv."""
    await build.vm.finish()
    await _pack(build, source, place, disk := build.directory / _FILES)
    return msgspec.structs.replace(system, disks=msgspec.structs.replace(system.disks, files=str(disk)))


async def move_environment_to_vm(build: Build) -> MountedImage:
    """Pack the environment that the host has installed, and return the system of a VM that has it instead of uv."""
    system = await open_system(build, {})
    disk = await _pack_environment(build)
    return msgspec.structs.replace(system, disks=msgspec.structs.replace(system.disks, files=str(disk)))


async def replace_with_disks(build: Build) -> None:
    """Finish a build for VMs: its files become disks, and its root an empty directory."""
    directory, files = build.directory / _DISKS, build.directory / FILES
    if directory.exists():
        await build.vm.finish()
        _seal(directory / _LAYER)
    elif build.image.base is not None:
        directory.mkdir()
        await _pack(build, build.root, "", directory / _BASE)
    else:
        directory.mkdir()
        await _pack_environment(build)
    for path in (files, build.root):
        await asyncio.to_thread(remove_tree, str(path))
    build.root.mkdir()
    directory.rename(files)


async def pack_runtime(build: Build, runtime: Path, name: str) -> Path:
    """Return a new directory with a disk that has ``runtime`` at the path ``name``."""
    directory = build.directory / "runtime-disk"
    directory.mkdir()
    await _pack(build, runtime, f"/{name}", directory / _FILES)
    return directory


def add_disks(mounted: MountedImage, built: BuiltImage, runtime: str) -> MountedImage:
    """Describe an image to a VM. ``runtime`` is the relative path of a base's runtime, or empty if none is needed."""
    files = Path(str(mounted.files))
    disks = VmDisks(
        base=_find(files / _BASE),
        layer=_find(files / _LAYER),
        files=_find(files / runtime / _FILES),
        stamp=max(path.stat().st_mtime_ns for path in files.glob("*.ext4")),
    )
    if built.base is not None:
        return msgspec.structs.replace(mounted, disks=disks)
    # The guest has Blixard's modules. A fork of its agent keeps the msgspec that is already loaded.
    has_msgspec = "msgspec" in built.packages
    paths = _GUEST_LIBRARY if has_msgspec else f"{_GUEST_LIBRARY}:{_GUEST_PACKAGES}"
    environment = built.environment | {"PYTHONPATH": paths}
    python = ImagePython(built.executable, environment, None if has_msgspec else built.site_packages)
    return msgspec.structs.replace(mounted, disks=disks, environment=environment, python=python)


async def _pack_environment(build: Build) -> Path:
    """Link the image's environment to the guest's Python, and return a disk with it."""
    venv, disk = build.directory / FILES / "venv", build.directory / _DISKS / _FILES
    await build.run("linking Python", _RELINK, arguments=(VENV, GUEST_EXECUTABLE), write={venv: VENV})
    await _pack(build, venv, "/venv", disk)
    return disk


async def _pack(build: Build, source: Path, place: str, disk: Path) -> None:
    """Create a disk that has ``source`` at the absolute path ``place``. If that is empty, it is a base."""
    build.report("packing a disk")
    await asyncio.to_thread(disk.touch)
    read, write = {source: _SOURCE + place}, {build.chown_to_sandbox_user(disk): _TARGET}
    await build.run("packing a disk", _PACK, arguments=(_SOURCE, _TARGET, not place), read=read, write=write)
    _seal(disk)


def _seal(disk: Path) -> None:
    """Take a finished disk from the user that a root worker's sandboxes and hypervisors run as."""
    os.chown(disk, os.geteuid(), -1)
    disk.chmod(0o444)


def _find(disk: Path) -> str | None:
    return str(disk) if disk.exists() else None
