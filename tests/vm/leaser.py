"""The simplest keeper of virtual machines: a clone per lease, one service machine per need. For tests of the backend by
itself.

``python -m tests.vm.leaser`` makes the templates of most tests ahead: a guest that boots under emulation on a busy
machine takes a minute.
"""

from __future__ import annotations

import asyncio
import fcntl
import functools
import itertools
import os
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from blixard.domain.requirements import VmMode
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.vm.agent_link import AgentLink, connect, new_identity
from blixard.execution.vm.hypervisor.accelerator import CACHE_FILE
from blixard.execution.vm.hypervisor.contract import Machine, MachineShape, Template
from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
from blixard.execution.vm.image.builder import ensure_default_image
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.execution.vm.image.store import ImageStore
from blixard.execution.vm.lease import VmLease, VmRequirements
from tests.cache import CACHE as TEST_CACHE

CACHE = TEST_CACHE / "vm"
SHARED_VM_SETTINGS = {"vm": {"directory": str(CACHE), "default_memory": "256MiB"}}
"""Lets a server use the prepared image and template. Building its own would take minutes."""
"""Images and templates are kept between runs: they take seconds to make."""
BOOT_SECONDS = 120.0
_numbers = itertools.count(1)


class DirectLease:
    """``lost``: the machine is gone, or its link has broken."""

    def __init__(self, machine: Machine, link: AgentLink) -> None:
        self.id = machine.id
        self.pid = machine.pid
        self.machine = machine
        self.link = link
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.watch = asyncio.create_task(self._watch(), name=f"watch {self.id}")
        self.need: VmRequirements | None = None

    async def _watch(self) -> None:
        cause = await self.machine.wait()
        if not self.lost.done():
            self.lost.set_result(cause)


class DirectLeaser:
    def __init__(self) -> None:
        self.hypervisor, self.templates = kept()
        self.directory = Path()
        self.leases: set[DirectLease] = set()
        self.idle: list[DirectLease] = []
        self._making: defaultdict[tuple[int, int, bool], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._is_stopped = True

    def open(self) -> None:
        """Begin. Harmless when called twice."""
        if self._is_stopped:
            self._is_stopped = False
            self.directory = Path(tempfile.mkdtemp(prefix="vms-"))

    async def acquire(self, need: VmRequirements) -> VmLease:
        need = msgspec.structs.replace(need, job_id="")
        for lease in self.idle:
            if lease.need == need and not lease.lost.done():
                self.idle.remove(lease)
                return lease
        template = await self.template(need)
        lease = await self.clone(template, need.disks)
        lease.need = need
        return lease

    async def clone(self, template: Template, disks: VmDisks = NO_DISKS) -> DirectLease:
        machine_id = f"vm-{os.getpid()}-{next(_numbers)}"
        directory = self.directory / machine_id
        directory.mkdir(mode=0o700)
        machine = await self.hypervisor.clone(machine_id, template, directory, disks)
        try:
            link = await connect(machine)
            await link.reseed(new_identity(machine_id))
        except BaseException:
            await machine.destroy()
            raise
        lease = DirectLease(machine, link)
        self.leases.add(lease)
        return lease

    async def release(self, lease: VmLease, *, broken: bool) -> None:
        assert isinstance(lease, DirectLease)
        keeps = lease.need is not None and lease.need.mode is VmMode.SERVICE
        if keeps and not broken and not self._is_stopped:
            self.idle.append(lease)
        elif lease in self.leases:
            await self.end(lease)

    async def end(self, lease: DirectLease) -> None:
        self.leases.discard(lease)
        await lease.link.close()
        await lease.machine.destroy()
        await lease.watch

    async def stop(self) -> None:
        """End every machine and leave nothing but the cache. Harmless at any time."""
        if self._is_stopped:
            return
        self._is_stopped = True
        for lease in list(self.leases):
            await self.end(lease)
        self.idle.clear()
        shutil.rmtree(self.directory, ignore_errors=True)

    async def template(self, need: VmRequirements) -> Template:
        """Return the template of such machines, kept between runs of the tests."""
        key = (need.memory_mb, need.vcpus, need.network)
        async with self._making[key]:
            if key not in self.templates:
                image = await asyncio.to_thread(default_image)
                shape = MachineShape(image=image, memory_mb=need.memory_mb, vcpus=need.vcpus, network=need.network)
                with ExitStack() as held:
                    await asyncio.to_thread(held.enter_context, _only_one("template-" + "-".join(map(str, key))))
                    self.templates[key] = await self._find_or_make(shape)
        return self.templates[key]

    async def _find_or_make(self, shape: MachineShape) -> Template:
        templates = CACHE / "templates"
        templates.mkdir(parents=True, exist_ok=True)
        found = await asyncio.to_thread(self.hypervisor.find_template, shape, templates)
        if found is not None:
            return found
        directory = self.directory / f"template-{next(_numbers)}"
        directory.mkdir(mode=0o700)
        machine = await self.hypervisor.boot(directory.name, shape, directory)
        try:
            link = await connect(machine, BOOT_SECONDS)
            await link.close()
            return await self.hypervisor.save(machine, self.hypervisor.template_path(shape, templates))
        except BaseException:  # a test that has no more time cancels this
            await machine.destroy()
            raise


@functools.cache
def kept() -> tuple[QemuHypervisor, dict[tuple[int, int, bool], Template]]:
    """Return what all keepers of this process share: to check a template's files takes a second."""
    return QemuHypervisor(CACHE), {}


def share_finding(directory: Path) -> None:
    """Let a directory of a test know what was found out about KVM here: where it hangs, each new one would try it for
    20 s.
    """
    (directory / CACHE_FILE).symlink_to(CACHE / CACHE_FILE)


@functools.cache
def default_image() -> GuestImage:
    """Return the image of now, built if need be: by one process at a time."""
    with _only_one("image"):
        return ensure_default_image(ImageStore(CACHE / "images"), lambda _: None)


@contextmanager
def _only_one(what: str) -> Iterator[None]:
    """Let one process at a time make it."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"tests-{what}.lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


async def make_templates() -> None:
    leaser = DirectLeaser()
    leaser.open()
    for pair in ((256, 384), (512, 768)):  # a guest that boots takes a whole processor
        needs = [VmRequirements(namespace="default", memory_mb=memory_mb) for memory_mb in pair]
        await asyncio.gather(*map(leaser.template, needs))
    await leaser.stop()


if __name__ == "__main__":
    asyncio.run(make_templates())
