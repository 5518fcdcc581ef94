"""Give jobs their images: each is built once, and kept while jobs use it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.config.settings import ImageSettings
from blixard.domain.image import Image, ImagePins, python_range
from blixard.domain.text.quantities import format_duration
from blixard.errors import CallerError, ImageBuildFailed, ImageUnavailable, is_disk_full
from blixard.execution.backends.contract import BackendSettings, MountedImage
from blixard.execution.images.build import ImageTarget, JobImageBuilder
from blixard.execution.images.contract import ImageRequest, Report, StaleLock
from blixard.execution.images.interpreters import HostPython, find_python, is_installed, worker_python
from blixard.execution.images.project_files import read_dependency_files
from blixard.execution.images.runtime import MIN_PYTHON, runtime_name
from blixard.execution.images.steps import DISK_FULL, MAX_SHOWN_CHARACTERS, StepFailed
from blixard.execution.images.store import ImageDirectory, mark_used
from blixard.execution.vm.service import VmService
lazy from blixard.execution.vm.manager import VmManager

FAILURE_SECONDS = 60.0
"""How long a failed build answers for all jobs with its image."""
RETRY_SECONDS = 10.0
"""How long a build that found its index or registry unreachable does."""
UNAVAILABLE_SECONDS = 600.0
"""How long an image may be unavailable before its jobs fail."""
TARGET_SECONDS = 10.0
"""How long the cache assumes that the host's Pythons and their packages have not changed."""
REPORT_INTERVAL = 1.0
MAX_REMEMBERED = 256
MAX_NOTES = 50
MAX_OUTPUT_COPIES = 32
"""How many jobs get the output of one failed build. A large map would otherwise fill the disk with copies."""
logger = logging.getLogger(__name__)


class _RunningBuild:
    task: asyncio.Task[ImagePins | None]

    def __init__(self) -> None:
        self.started_at = time.monotonic()
        self.activity = "waiting for another build"
        self.notes: list[str] = []
        self.output_copies = 0


class _Pin(msgspec.Struct):
    lock: int
    jobs: int = 0


class ImageCache:
    """Implements ``ImageProvider`` with the images in ``path``. ``get_vms`` is called when a build needs a VM."""

    def __init__(
        self,
        path: Path,
        settings: ImageSettings,
        backend: BackendSettings,
        get_vms: Callable[[], VmService] = VmService.unavailable,
    ) -> None:
        self._get_vms = get_vms
        self._vms: VmService | None = None
        self._directory = ImageDirectory(path)
        self._settings = settings
        self._builder = JobImageBuilder(self._directory, settings, backend, self._open_vms)
        self._targets: dict[tuple[Image, bool], tuple[float, ImageTarget | None]] = {}
        """Where each image is, and until when that is assumed. None means that the worker's Python suffices."""
        self._pins: dict[str | None, _Pin] = {}
        self._mounted: dict[tuple[str, str, bool], MountedImage] = {}
        self._builds: dict[object, _RunningBuild] = {}
        """Running builds, and those that failed recently."""
        self._outages: dict[object, tuple[float, float]] = {}
        """When each unavailable image was first and last tried."""
        self._turn = asyncio.Lock()
        self._locating = asyncio.Lock()
        """The jobs of a map arrive together, and only the first needs to locate their image."""

    async def pin(self, request: ImageRequest, report: Report) -> MountedImage | None:
        while (target := await self._find_target(request)) is not None:
            if (mounted := self._open(request, target)) is not None:
                return mounted
            await self._wait_for_build(request, target, report, resolves=False)
        return None

    def pin_ready(self, request: ImageRequest) -> tuple[bool, MountedImage | None]:
        until, target = self._targets.get((request.image, request.in_vm), (0.0, None))
        if time.monotonic() >= until:
            return False, None
        mounted = None if target is None else self._open(request, target)
        return target is None or mounted is not None, mounted

    def unpin(self, mounted: MountedImage) -> None:
        pin = self._pins[mounted.files]
        pin.jobs -= 1
        if not pin.jobs:
            mark_used(pin.lock)
            os.close(self._pins.pop(mounted.files).lock)
            self._mounted = {key: each for key, each in self._mounted.items() if each.files != mounted.files}

    async def resolve(self, request: ImageRequest, report: Report) -> ImagePins:
        image = msgspec.structs.replace(request.image, if_missing=False)
        target = await self._find_target(msgspec.structs.replace(request, image=image))
        assert target is not None
        pins = await self._wait_for_build(request, target, report, resolves=True)
        assert pins is not None
        return pins

    async def close(self) -> None:
        tasks = [build.task for build in self._builds.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._vms is not None:
            await self._vms.close(self)

    async def _open_vms(self) -> VmManager:
        self._vms = self._vms or self._get_vms()
        return await self._vms.open(self)

    async def _find_target(self, request: ImageRequest) -> ImageTarget | None:
        name = request.image, request.in_vm
        async with self._locating:
            until, target = self._targets.get(name, (0.0, None))
            if time.monotonic() >= until:
                target = await asyncio.to_thread(self._locate, request)
                if len(self._targets) >= MAX_REMEMBERED:
                    self._targets.clear()
                self._targets[name] = time.monotonic() + TARGET_SECONDS, target
        return target

    def _locate(self, request: ImageRequest) -> ImageTarget | None:
        image = request.image
        if image.if_missing and is_installed(image):
            return None
        runtime_name()  # The first call reads many files, so keep it off the event loop.
        return self._builder.get_target(request, None if image.base else _choose_python(request))

    def _open(self, request: ImageRequest, target: ImageTarget) -> MountedImage | None:
        """Pin an image if it is built. The jobs of this process share one lock on it."""
        name = request.cache_name, target.key, request.needs_python
        if (mounted := self._mounted.get(name)) is None:
            if (opened := self._directory.open(request.cache_name, target.key)) is None:
                return None
            built, lock = opened
            mounted = self._builder.mount(built, target.python, needs_python=request.needs_python)
            if mounted is None or self._pins.setdefault(mounted.files, _Pin(lock)).lock != lock:
                os.close(lock)
            if mounted is None:
                return None
            self._mounted[name] = mounted
        self._pins[mounted.files].jobs += 1
        return mounted

    async def _wait_for_build(
        self, request: ImageRequest, target: ImageTarget, report: Report, *, resolves: bool
    ) -> ImagePins | None:
        # Include the passwords, so that correcting one triggers a new build immediately.
        passwords = hash(frozenset(request.secrets.items()))
        name = request.cache_name, target.key, request.needs_python, resolves, passwords
        if (build := self._builds.get(name)) is None:
            build = self._builds[name] = _RunningBuild()
            build.task = asyncio.create_task(self._run(name, build, request, target, resolves=resolves))
            build.task.add_done_callback(lambda task: self._on_build_done(name, task, resolves=resolves))
        while not build.task.done():
            await asyncio.wait([build.task], timeout=REPORT_INTERVAL)
            if not build.task.done():
                report(time.monotonic() - build.started_at, build.activity)
        if (error := build.task.exception()) is not None:
            output = _find_cut_output(error)
            if output and request.on_output is not None and build.output_copies < MAX_OUTPUT_COPIES:
                build.output_copies += 1
                request.on_output(output)
            raise error.with_traceback(None)  # The traceback would otherwise grow with every job.
        notes = [note[:MAX_SHOWN_CHARACTERS] for note in dict.fromkeys(build.notes)][:MAX_NOTES]
        if request.on_note is not None:
            for note in notes:
                request.on_note(note)
        return (pins := build.task.result()) and msgspec.structs.replace(pins, notes=notes)

    def _on_build_done(self, name: object, task: asyncio.Task[ImagePins | None], *, resolves: bool) -> None:
        error = None if task.cancelled() else task.exception()
        if error is None or resolves:
            del self._builds[name]
        else:
            delay = RETRY_SECONDS if isinstance(error, ImageUnavailable) else FAILURE_SECONDS
            asyncio.get_running_loop().call_later(delay, self._builds.pop, name)

    async def _run(
        self, name: object, build: _RunningBuild, request: ImageRequest, target: ImageTarget, *, resolves: bool
    ) -> ImagePins | None:
        def report(activity: str) -> None:
            build.activity = activity

        request = msgspec.structs.replace(request, on_note=build.notes.append)
        async with self._turn:
            try:
                pins = await self._builder.build(request, target, report, resolves=resolves)
            except (ImageUnavailable, CallerError, OSError) as error:
                raise self._classify(name, build, error) from error
            finally:
                await self._prune(request.cache_name, target.key)
        self._outages.pop(name, None)
        return pins

    def _classify(self, name: object, build: _RunningBuild, error: Exception) -> Exception:
        """Return the error for the jobs of a failed build: ``ImageUnavailable`` while a retry may help."""
        message = DISK_FULL if is_disk_full(error) else getattr(error, "message", str(error))
        if not (isinstance(error, ImageUnavailable) or is_disk_full(error)):
            kind = StaleLock if isinstance(error, StaleLock) else ImageBuildFailed
            return kind(message, hint=getattr(error, "hint", None))
        first, last = self._outages.pop(name, (0.0, float("-inf")))
        if build.started_at - last > UNAVAILABLE_SECONDS:  # The recorded failure belongs to an earlier outage.
            first = build.started_at
        if time.monotonic() - first >= UNAVAILABLE_SECONDS:
            return ImageBuildFailed(f"the image was unavailable for {format_duration(UNAVAILABLE_SECONDS)}: {message}")
        if len(self._outages) >= MAX_REMEMBERED:
            self._outages.clear()
        self._outages[name] = first, time.monotonic()
        return ImageUnavailable(message)

    async def _prune(self, namespace: str, key: str) -> None:
        """Enforce the size limit, but keep the image for which jobs are waiting."""
        with contextlib.ExitStack() as stack:
            try:
                if (opened := self._directory.open(namespace, key)) is not None:
                    stack.callback(os.close, opened[1])
                await asyncio.to_thread(self._directory.prune, self._settings.cache_size)
            except OSError as error:
                logger.warning("cannot prune the image cache: %s", error)


def _find_cut_output(error: BaseException | None) -> str | None:
    """Return the output of the step that caused an error, if it was too long for the message."""
    while error is not None and not isinstance(error, StepFailed):
        error = error.__cause__
    return error.output if error is not None and error.is_cut else None


def _choose_python(request: ImageRequest) -> HostPython:
    """Return the image's Python, or else one that its files prefer or accept. Blocks."""
    if request.in_vm:
        try:
            return find_python(request.image.python)
        except ImageBuildFailed:  # The build then uses the guest's own Python, which is slower.
            return worker_python()
    if request.image.python is not None or (files := read_dependency_files(request)) is None:
        return find_python(request.image.python)
    if files.preferred_python is not None:
        with contextlib.suppress(ImageBuildFailed):  # The build reports the substitute.
            return find_python(f"{python_range(files.preferred_python)},>={MIN_PYTHON},{files.requires_python or ''}")
    return find_python(files.requires_python or None)
