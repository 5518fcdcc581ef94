"""Build an image: its base, its packages, and the modules that run functions in it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import os
import re
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from packaging.version import Version

from blixard.config.settings import ImageSettings
from blixard.domain.image import (
    MAX_LOCK_BYTES,
    ImagePins,
    RequirementLine,
    find_credentials,
    parse_packages,
    parse_requirements,
)
from blixard.domain.network.registry import LocalImage, parse_base
from blixard.domain.text.quantities import format_duration, format_size
from blixard.errors import ImageBuildFailed
from blixard.execution.backends.contract import BackendSettings, MountedImage
from blixard.execution.backends.environment import SYSTEM_PATH
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox import layout
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.execution.backends.sandbox.plan import VENV, ImagePython
from blixard.execution.backends.sandbox.wrappers import WRAPPERS
from blixard.execution.images.build_vm import BuildVm, OpenVms
from blixard.execution.images.contract import ImageRequest
from blixard.execution.images.interpreters import HostPython, worker_python
from blixard.execution.images.project_files import read_dependency_files
from blixard.execution.images.runtime import MIN_PYTHON, add_runtime, check_python, runtime_name, runtime_path
from blixard.execution.images.steps import Build, StepFailed
from blixard.execution.images.store import FILES, ROOT, UV, BuiltImage, ImageDirectory, measure_tree, sanitize_tree
from blixard.execution.images.vm_disks import add_disks, open_system, replace_with_disks
from blixard.execution.images.worker_indexes import describe_worker_indexes
lazy from blixard.execution.images.base import prepare_base
lazy from blixard.execution.images.packages import PackageInstaller

BUILDER_VERSION = 1
"""Part of every key. Increase it when images built by an earlier version no longer work."""
BUILD_LIMITS = {"memory_mb": 4096, "processes": 1024, "open_files": 4096}
"""The lowest limits of a build's sandboxes. Compilers need more than most jobs."""
LOCK_POLL_INTERVAL = 0.1
SIZE_POLL_INTERVAL = 1.0


class ImageTarget(msgspec.Struct, frozen=True):
    """The name of an image on this host, and its Python unless it has a base."""

    key: str
    python: HostPython | None


class JobImageBuilder:
    """Builds images into ``directory``, one at a time for each namespace among all processes."""

    def __init__(
        self, directory: ImageDirectory, settings: ImageSettings, backend: BackendSettings, open_vms: OpenVms
    ) -> None:
        self._open_vms = open_vms
        self._directory = directory
        self._settings = settings
        self._backend_settings = backend

    def get_target(self, request: ImageRequest, python: HostPython | None) -> ImageTarget:
        image = request.image
        content = msgspec.structs.replace(image, python=None, files=None, if_missing=False)
        index = None if image.index else self._settings.index or describe_worker_indexes()
        key = msgspec.json.encode([BUILDER_VERSION, content, python, index, image.base and get_base_stamp(image.base)])
        return ImageTarget(hashlib.sha256(key + b"vm" * request.in_vm).hexdigest()[:32], python)

    def mount(self, built: BuiltImage, python: HostPython | None, *, needs_python: bool) -> MountedImage | None:
        """Describe a built image to a backend. Return None if it lacks the runtime."""
        path = self._directory.get_path(built.namespace, built.key)
        environment, start = built.environment, None
        needs_runtime = needs_python and not (built.in_vm and built.base is None)
        if needs_runtime:
            if not (path / FILES / runtime_name()).exists():
                return None
            paths = filter(None, (runtime_path(), environment.get("PYTHONPATH")))
            environment = {**environment, "PYTHONPATH": ":".join(paths)}
            # A process forked from the zygote keeps the msgspec version that is already loaded.
            has_same_msgspec = built.packages.get("msgspec", msgspec.__version__) == msgspec.__version__
            may_switch = python == worker_python() and has_same_msgspec
            start = ImagePython(built.executable, environment, built.site_packages if may_switch else None)
        mounted = MountedImage(
            files=str(path / FILES),
            root=None if built.base is None else str(path / ROOT),
            interpreter=_prefix_to_mount(python),
            environment=environment,
            python=start,
            unmet_dependencies=built.unmet_dependencies,
        )
        return add_disks(mounted, built, runtime_name() * needs_runtime) if built.in_vm else mounted

    async def build(
        self, request: ImageRequest, target: ImageTarget, report: Callable[[str], None], *, resolves: bool
    ) -> ImagePins | None:
        """Build what the image lacks. With ``resolves``, resolve it afresh, build it, and return its pins."""
        while (lock := self._directory.lock_builds(request.cache_name)) is None:  # noqa: ASYNC110 -- polls a file lock
            await asyncio.sleep(LOCK_POLL_INTERVAL)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(lock.release)
            report("starting")
            staging = await asyncio.to_thread(self._directory.create_staging_directory, request.cache_name)
            stack.push_async_callback(asyncio.to_thread, remove_tree, str(staging))
            backend = self._create_backend(request, lock.fd)
            stack.push_async_callback(backend.stop)
            vm = BuildVm(self._open_vms, backend.settings, request.namespace, request.memory_mb)
            stack.push_async_callback(vm.stop)
            files = await asyncio.to_thread(read_dependency_files, request)
            build = Build(request, files, self._settings, staging, backend, vm, report)
            work = asyncio.create_task(self._build(build, request, target, resolves=resolves))
            stack.push_async_callback(lambda: asyncio.gather(work, return_exceptions=True))
            stack.callback(work.cancel)
            await self._enforce_limits(work, staging)
            return work.result()

    def _create_backend(self, request: ImageRequest, lock: int) -> SandboxBackend:
        """Return a backend for one build, which needs no job slot.

        Its sandboxes hold the lock until they have exited.
        """
        settings = self._backend_settings
        limits = {name: max(getattr(settings, name), least) for name, least in BUILD_LIMITS.items()}
        calls_functions = request.image.base or request.in_vm  # to unpack layers and pack disks
        settings = msgspec.structs.replace(settings, uses_proxy=True, only_commands=not calls_functions)
        return SandboxBackend(
            msgspec.structs.replace(settings, slots=1, shared_slots=None, lock_fd=lock, waits_for_jobs=True, **limits)
        )

    async def _enforce_limits(self, work: asyncio.Task[ImagePins | None], staging: Path) -> None:
        """Wait for a build. Raise ``ImageBuildFailed`` if it takes too long or too much space."""
        measure = functools.partial(measure_tree, staging, staging.parent / UV, max_links=2)
        deadline, interval = time.monotonic() + self._settings.build_timeout, SIZE_POLL_INTERVAL
        before = await asyncio.to_thread(measure)
        while not (await asyncio.wait([work], timeout=min(interval, deadline - time.monotonic())))[0]:
            if (started_at := time.monotonic()) >= deadline:
                limit = format_duration(self._settings.build_timeout)
                raise ImageBuildFailed(f"the build took longer than {limit}", hint="increase images.build_timeout")
            # Halve the size, since each file exists twice during a build: downloaded and installed.
            self._check_size((await asyncio.to_thread(measure) - before) // 2)
            interval = max(SIZE_POLL_INTERVAL, 20 * (time.monotonic() - started_at))

    def _check_size(self, size: int) -> None:
        if size > self._settings.max_size:
            limit = format_size(self._settings.max_size)
            raise ImageBuildFailed(f"the image is larger than {limit}", hint="increase images.max_size")

    async def _build(
        self, build: Build, request: ImageRequest, target: ImageTarget, *, resolves: bool
    ) -> ImagePins | None:
        pins = None
        opened = None if resolves else self._directory.open(request.cache_name, target.key)
        while opened is None:
            built, pins = await self._assemble(build, request, target, resolves=resolves)
            await asyncio.to_thread(self._directory.publish, build.directory, built)
            opened = self._directory.open(built.namespace, built.key)
        built, lock = opened
        try:
            if request.needs_python and self.mount(built, target.python, needs_python=True) is None:
                await self._add_runtime(build, built, target.python)
        finally:
            os.close(lock)
        return pins

    async def _assemble(
        self, build: Build, request: ImageRequest, target: ImageTarget, *, resolves: bool
    ) -> tuple[BuiltImage, ImagePins | None]:
        image, python = request.image, target.python
        lines = await asyncio.to_thread(_read_requirements, request)
        (build.directory / FILES).mkdir()
        (build.directory / FILES).chmod(0o755)
        built = BuiltImage(namespace=request.cache_name, key=target.key, image=image, in_vm=request.in_vm)
        if python is None:
            built, lock = await _assemble_base(build, built, lines, resolves=resolves)
        else:
            environment = {"PATH": f"{VENV}/bin:{WRAPPERS}:{SYSTEM_PATH}", "VIRTUAL_ENV": VENV}
            built = msgspec.structs.replace(built, executable=f"{VENV}/bin/python", environment=environment)
            installer = _create_installer(build, python.executable, MountedImage(interpreter=_prefix_to_mount(python)))
            built, lock = await _install(installer, built, lines, resolves=resolves)
            await asyncio.to_thread(sanitize_tree, build.directory / FILES)
        if request.in_vm:
            await replace_with_disks(build)
        size = await asyncio.to_thread(measure_tree, build.directory / FILES, build.root)
        self._check_size(size)
        built = msgspec.structs.replace(built, size=size, unmet_dependencies=tuple(build.unmet_dependencies))
        _report_notes(build, built)
        if not resolves:
            return built, None
        pins = ImagePins(
            python=None if python is None else ".".join(built.python.split(".")[:2]),
            base=built.base,
            lock=lock,
            packages=built.packages,
            size=size,
        )
        pinned = pins.apply(image)
        key = self.get_target(msgspec.structs.replace(request, image=pinned), python).key
        return msgspec.structs.replace(built, image=pinned, key=key), pins

    async def _add_runtime(self, build: Build, built: BuiltImage, python: HostPython | None) -> None:
        check_python(built)
        mounted = self.mount(built, python, needs_python=False)
        assert mounted is not None
        executable = built.executable if python is None else python.executable
        installer = _create_installer(build, executable, msgspec.structs.replace(mounted, files=None))
        has_login = find_credentials(build.secrets, "INDEX")[1] or "@" in (build.image.index or "")
        if python is None and (built.in_vm or has_login):
            # No password enters a base, and a finished image's VM has no uv.
            installer = _create_installer(build, worker_python().executable, MountedImage())
        size = await add_runtime(build, installer, built, mounted, is_own_python=python == worker_python())
        await asyncio.to_thread(self._directory.update, msgspec.structs.replace(built, size=built.size + size))


async def _assemble_base(
    build: Build, built: BuiltImage, lines: list[RequirementLine], *, resolves: bool
) -> tuple[BuiltImage, str | None]:
    """Prepare the base, and install the packages into its own Python."""
    base = await prepare_base(build, resolves=resolves)
    built = msgspec.structs.replace(
        built, base=base.reference, executable=base.python or "", environment=base.environment
    )
    lock = None
    if base.python is not None:
        system = await open_system(build, base.environment)
        try:
            built, lock = await _install(_create_installer(build, base.python, system), built, lines, resolves=resolves)
        except StepFailed:
            if lines or build.files:  # Otherwise, commands can run even if the base image's Python is incomplete.
                raise
    elif lines or build.files:
        hint = "use a base such as python:3.13-slim, or install Python with a build command"
        raise ImageBuildFailed("the image has packages, but the base has no python3 on its PATH", hint=hint)
    await asyncio.to_thread(sanitize_tree, build.root)
    return built, lock


def get_base_stamp(reference: str) -> str:
    """Return a value that changes when a local base is replaced. A tag keeps the content of its first pull."""
    source = parse_base(reference)
    if isinstance(source, LocalImage):
        for path in (f"{source.path}/index.json", source.path):
            with contextlib.suppress(OSError):
                found = Path(path).stat()
                return f"{found.st_ino}-{found.st_size}-{found.st_mtime_ns}"
    return ""


def _create_installer(build: Build, python: str, system: MountedImage) -> PackageInstaller:
    return PackageInstaller(build, python, system)


async def _install(
    installer: PackageInstaller, built: BuiltImage, lines: list[RequirementLine], *, resolves: bool
) -> tuple[BuiltImage, str | None]:
    """Install the requirements. Return the image with its Python's details, and its new lock if it ``resolves``."""
    found, lock = await installer.install(lines, resolves=resolves)
    built = msgspec.structs.replace(
        built,
        python=found.version,
        site_packages=found.site_packages,
        extension_suffix=found.extension_suffix,
        packages=found.packages,
    )
    return built, lock


def _report_notes(build: Build, built: BuiltImage) -> None:
    if (files := build.files) is None or files.pins:
        return
    for note in files.notes:
        build.note(note)
    wanted = None if build.image.python or build.image.base else files.preferred_python
    if wanted and not f"{built.python}.".startswith(f"{wanted}."):
        reason = f"it has no such version that the project accepts; to require it, use --python {wanted}"
        if re.fullmatch(r"[0-9]+(\.[0-9]+)+", wanted) and Version(wanted) < Version(MIN_PYTHON):
            reason = f"scripts and functions need {MIN_PYTHON} or later; a command can use --python {wanted}"
        build.note(f".python-version asks for {wanted}, but this worker uses {built.python}, because {reason}")


def _read_requirements(request: ImageRequest) -> list[RequirementLine]:
    """Validate the requirements again, because an option in a lock could make uv run a setup.py."""
    lines = parse_packages(request.image.packages)
    if request.lock is not None and not request.image.requirements:
        with request.lock.open(encoding="utf-8", errors="replace") as file:
            lines += parse_requirements(file.read(MAX_LOCK_BYTES + 1))
    return [line for line in lines if line.name != "blixard"]


def _prefix_to_mount(python: HostPython | None) -> str | None:
    """Return the directory of a Python that sandboxes do not see anyway."""
    if python is None or python == worker_python() or layout.is_system_path(python.prefix):
        return None
    return python.prefix
