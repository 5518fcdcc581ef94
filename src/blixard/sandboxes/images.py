"""Provides persistent sandboxes with their images, from the cache that the data directory's workers use."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.domain.image import BUILDING_IMAGE, Image
from blixard.errors import ImageBuildFailed, ImageUnavailable, SandboxEnded
from blixard.execution.backends.contract import MountedImage
from blixard.execution.images.contract import ImageProvider, ImageRequest
from blixard.sandboxes.agent.messages import ContextPython
from blixard.sandboxes.fleet.store import HostStore
from blixard.sandboxes.records import LOCK, VM, SandboxRecord
from blixard.sandboxes.request import get_build_image
from blixard.system.threads import finish_in_thread
lazy from blixard.execution.worker.job_images import get_guest_image
lazy from blixard.sandboxes.vm.disks import find_image, keep_image


class PinnedImage(msgspec.Struct, frozen=True):
    mounted: MountedImage
    python: ContextPython


class SandboxImages:
    """Keeps the image of each run in the cache. ``create_provider`` is called when a sandbox first needs an image."""

    def __init__(self, create_provider: Callable[[], ImageProvider], job_store: HostStore) -> None:
        self._create_provider = create_provider
        self._job_store = job_store
        self._pinning: dict[str, asyncio.Task[PinnedImage | None]] = {}
        self.progress: dict[str, str] = {}
        """Describes the build that each starting sandbox is waiting for."""

    @functools.cached_property
    def _provider(self) -> ImageProvider:
        return self._create_provider()

    async def close(self) -> None:
        if "_provider" in vars(self):
            await self._provider.close()

    async def pin(self, record: SandboxRecord, directory: Path) -> PinnedImage | None:
        """Return the sandbox's image, building it if needed. Raises ``ImageBuildFailed`` or ``ImageUnavailable``."""
        if (image := get_build_image(record.asked)) is None:
            return None
        self.progress[record.id] = BUILDING_IMAGE
        task = self._pinning[record.id] = asyncio.create_task(self._pin(record, image, directory), name="pin image")
        try:
            return await task
        except ImageBuildFailed, ImageUnavailable:
            if image.if_missing:
                return None
            raise
        except asyncio.CancelledError:
            if record.id in self._pinning:
                raise
            raise SandboxEnded("the sandbox was deleted while its image was being built") from None
        finally:
            self._pinning.pop(record.id, None)
            del self.progress[record.id]

    def cancel(self, record: SandboxRecord) -> None:
        """Stop waiting for the image of a sandbox that is being deleted."""
        if (task := self._pinning.pop(record.id, None)) is not None:
            task.cancel()

    def unpin(self, image: PinnedImage | None) -> None:
        if image is not None and image.mounted.files is not None:
            self._provider.unpin(image.mounted)

    async def _pin(self, record: SandboxRecord, image: Image, directory: Path) -> PinnedImage | None:
        lock = None if image.lock is None else directory / LOCK
        if image.lock is not None and not (directory / LOCK).exists():
            await self._job_store.save_lock(image.lock, directory / LOCK)
        if record.in_vm:
            return await self._add_disks(record, image, lock, directory / VM)
        mounted, python = await self._pin_with_python(record, image, lock)
        return None if mounted is None else PinnedImage(mounted, python)

    async def _add_disks(self, record: SandboxRecord, image: Image, lock: Path | None, directory: Path) -> PinnedImage:
        if (kept := find_image(directory)) is None:
            image = get_guest_image(msgspec.structs.replace(image, if_missing=False))
            mounted, python = await self._pin_with_python(record, image, lock)
            assert mounted is not None
            try:
                kept = await finish_in_thread(keep_image, directory, mounted, python)
            finally:
                self._provider.unpin(mounted)
        return PinnedImage(MountedImage(environment=kept.environment), kept.python)

    async def _pin_with_python(
        self, record: SandboxRecord, image: Image, lock: Path | None
    ) -> tuple[MountedImage | None, ContextPython]:
        secrets = await self._job_store.open_secrets(record.namespace, image.secrets, ())
        request = ImageRequest(
            namespace=record.namespace,
            namespace_created_at=await self._job_store.get_created_at(record.namespace),
            image=image,
            lock=lock,
            secrets=secrets.values,
            in_vm=record.in_vm,
            memory_mb=record.asked.memory_mb,
        )
        report = functools.partial(self._report, record.id)
        if (mounted := await self._provider.pin(request, report)) is None:
            return None, ContextPython()
        try:
            complete = await self._provider.pin(msgspec.structs.replace(request, needs_python=True), report)
        except (ImageBuildFailed, ImageUnavailable) as error:  # commands and files work without Python
            return mounted, ContextPython(problem=error.message, is_temporary=isinstance(error, ImageUnavailable))
        except BaseException:
            self._provider.unpin(mounted)
            raise
        if complete is None or complete.python is None:
            return mounted, ContextPython(problem="the image has no Python")
        self._provider.unpin(complete)
        python = ContextPython(complete.python.executable, complete.environment["PYTHONPATH"])
        return msgspec.structs.replace(mounted, disks=complete.disks), python

    def _report(self, sandbox_id: str, seconds: float, activity: str) -> None:
        self.progress[sandbox_id] = f"{BUILDING_IMAGE} ({int(seconds)} s): {activity}"
