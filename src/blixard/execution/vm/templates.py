"""Finds or creates the template from which VMs of each shape are cloned."""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Protocol
lazy from collections.abc import AsyncIterator

import msgspec

from blixard.domain.identifiers.ids import new_id
from blixard.errors import Conflict, MachineLost, NotSupportedHere
from blixard.execution.backends.vm_disks import NO_DISKS
from blixard.execution.vm.hypervisor.contract import Hypervisor, Machine, MachineShape, Template
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.execution.vm.policy import VmShape
from blixard.system.locks import FileLock
lazy from blixard.execution.vm.agent_link import AgentLink

LOCK_POLL_INTERVAL = 0.2
"""Polling interval while another process is creating the same template."""
CONSOLE_CHARS = 4000
logger = logging.getLogger(__name__)
Connect = Callable[[Machine, float], Awaitable["AgentLink"]]
Spawn = Callable[[Coroutine[Any, Any, Any], str], asyncio.Task[Any]]  # Result types vary.


class ImageSource(Protocol):
    async def open(self, name: str) -> GuestImage:
        """Return the image with this name or digest, building the default if needed. Raises ``ImageNotFound``."""


class TemplateCache:
    """Keeps one template per shape and image.

    Concurrent callers, even in different processes, share a single build. A template left incomplete by a crash is
    never used.
    """

    def __init__(
        self,
        hypervisor: Hypervisor,
        images: ImageSource,
        directory: Path,
        runtime: Path,
        *,
        connect: Connect,
        spawn: Spawn,
        start_timeout: float,
    ) -> None:
        self._hypervisor = hypervisor
        self._images = images
        self._directory = directory
        self._runtime = runtime
        self._connect = connect
        self._spawn = spawn
        self._start_timeout = start_timeout
        self._futures: dict[tuple[VmShape, str], asyncio.Future[Template]] = {}

    async def get(self, shape: VmShape) -> Template:
        """Return the template, creating it if necessary. Cancelling one caller does not cancel the creation.

        Raises ``ImageNotFound``, ``NotSupportedHere``, ``NotEnoughMemory`` or ``MachineLost``.
        """
        image = await self._images.open(shape.image)
        key = (msgspec.structs.replace(shape, disks=NO_DISKS), image.digest)
        future = self._futures.get(key)
        if future is None or (future.done() and not _has_succeeded(future)):
            future = self._futures[key] = asyncio.get_running_loop().create_future()
            self._spawn(self._fill(future, shape, image), f"template of {shape.image}")
        return await asyncio.shield(future)

    async def resolve(self, shape: VmShape) -> MachineShape:
        """Return the shape with its guest image, without creating a template."""
        return _with_image(shape, await self._images.open(shape.image))

    def evict(self, template: Template) -> None:
        """Evict a template that failed to clone, so that its files are checked again before the next use."""
        for key, future in list(self._futures.items()):
            if _has_succeeded(future) and future.result() is template:
                del self._futures[key]

    async def _fill(self, future: asyncio.Future[Template], shape: VmShape, image: GuestImage) -> None:
        """Resolve the future. Errors go to its waiters, not to the owner of this task."""
        try:
            future.set_result(await self._find_or_create(shape, image))
        except Exception as error:  # noqa: BLE001 -- raised to the tasks that wait for the template
            future.set_exception(error)
            future.exception()  # mark as retrieved, in case nothing awaits it
        finally:
            if not future.done():
                future.cancel()

    async def _find_or_create(self, shape: VmShape, image: GuestImage) -> Template:
        info = await asyncio.to_thread(self._hypervisor.info)
        if info.accelerator is None:
            raise NotSupportedHere(
                f"virtual machines cannot run on this host: {info.missing}", hint="see `blixard doctor`"
            )
        machine = _with_image(shape, image)
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        found = await asyncio.to_thread(self._hypervisor.find_template, machine, self._directory)
        if found is not None:
            return found
        path = await asyncio.to_thread(self._hypervisor.template_path, machine, self._directory)
        async with self._creation_lock(path):
            found = await asyncio.to_thread(self._hypervisor.find_template, machine, self._directory)
            return found or await self._make(machine, path)

    async def _make(self, shape: MachineShape, path: Path) -> Template:
        """Boot and save a template. ``path`` is chosen first, since the hypervisor may be upgraded during the boot."""
        logger.info("booting image %s with %d MB to create its template", shape.image.name, shape.memory_mb)
        machine_id = new_id("template")
        directory = self._runtime / machine_id
        directory.mkdir(mode=0o700)
        try:
            machine = await self._hypervisor.boot(machine_id, shape, directory)
            try:
                link = await self._connect(machine, self._start_timeout)
                await link.close()
                return await self._hypervisor.save(machine, path)
            except MachineLost:
                logger.warning(
                    "image %s did not boot; last console output:\n%s",
                    shape.image.name,
                    machine.console[-CONSOLE_CHARS:],
                )
                raise
            finally:
                await machine.destroy()
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    @asynccontextmanager
    async def _creation_lock(self, template: Path) -> AsyncIterator[None]:
        lock = await _acquire(self._directory / f"{template.name}.lock")
        try:
            yield
        finally:
            lock.release()  # keep the file: waiting processes already have it open


def _with_image(shape: VmShape, image: GuestImage) -> MachineShape:
    return MachineShape(image=image, memory_mb=shape.memory_mb, vcpus=shape.vcpus, network=shape.network)


def _has_succeeded(future: asyncio.Future[Template]) -> bool:
    return future.done() and not future.cancelled() and future.exception() is None


async def _acquire(path: Path) -> FileLock:
    """Wait for a file lock, which is released at the latest when its holder exits."""
    while True:
        try:
            return await asyncio.to_thread(FileLock.acquire, path)
        except Conflict:
            await asyncio.sleep(LOCK_POLL_INTERVAL)
