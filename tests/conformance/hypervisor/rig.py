"""What the hypervisor suite needs of each hypervisor."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import shutil
from pathlib import Path
from typing import Protocol

import pytest

from blixard.execution.backends.vm_disks import VmDisks
from blixard.execution.vm.hypervisor.base import BaseHypervisor
from blixard.execution.vm.hypervisor.contract import Accelerator, Hypervisor, Machine, MachineShape, Template
from blixard.execution.vm.hypervisor.firecracker import FirecrackerHypervisor
from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.testing.fake_hypervisor import FakeHypervisor, ScriptedGuest
from tests.conformance.hypervisor.shell_guest import SECONDS, make_image, ready, run
from tests.vm.leaser import share_finding

MEMORY_MB = 128
REAL_RIGS = [
    pytest.param("qemu", marks=pytest.mark.vm),
    pytest.param("qemu-kvm", marks=pytest.mark.kvm),
    pytest.param("firecracker", marks=pytest.mark.kvm),
]
NESTED_KERNEL_ARGUMENTS = "noxsave mitigations=off"
"""The outer guest's emulated CPU cannot virtualize XSAVE: a guest kernel that uses it hangs."""
NESTED_ATTEMPTS = 3
"""Under nested emulation, a boot occasionally hangs, and the KVM probe times out on a busy host."""


class Rig(Protocol):
    shape: MachineShape
    templates: Path
    can_snapshot: bool
    boot_attempts: int

    def hypervisor(self, directory: Path, *, available: int = 1 << 20) -> Hypervisor: ...


class RealRig:
    """One of ``REAL_RIGS``, with one template for the whole session, made by the first test that asks for a clone."""

    def __init__(self, name: str, directory: Path) -> None:
        is_nested = name != "qemu"
        self.kind = FirecrackerHypervisor if name == "firecracker" else QemuHypervisor
        self.can_snapshot = self.kind is QemuHypervisor
        self.kernel_arguments = NESTED_KERNEL_ARGUMENTS if is_nested else ""
        self.boot_attempts = NESTED_ATTEMPTS if is_nested else 1
        image = directory / "image"
        image.mkdir(parents=True)
        self.shape = MachineShape(image=make_image(image), memory_mb=MEMORY_MB)
        self.templates = directory / "templates"
        self._directory = directory
        share_finding(directory)
        if is_nested:
            infos = (self.hypervisor(directory).info(retry=True) for _ in range(NESTED_ATTEMPTS))
            assert any(info.accelerator is Accelerator.KVM for info in infos), self.hypervisor(directory).info()

    def hypervisor(self, directory: Path, *, available: int = 1 << 20, share_memory: bool = True) -> BaseHypervisor:
        return self.kind(
            self._directory,
            available=lambda: available,
            share_memory=share_memory,
            kernel_arguments=self.kernel_arguments,
        )


@functools.cache
def real_rig(name: str, base: Path) -> RealRig:
    """Return the rig that all test files of this process share."""
    directory = base / f"hypervisor-{name}"
    shutil.rmtree(directory, ignore_errors=True)  # left by a failed attempt, which is not cached
    return RealRig(name, directory)


class FakeRig:
    can_snapshot = True
    boot_attempts = 1

    def __init__(self, directory: Path) -> None:
        image = GuestImage(name="shell", digest="0" * 64, directory=directory)
        self.shape = MachineShape(image=image, memory_mb=MEMORY_MB)
        self.templates = directory / "templates"
        self._saved = FakeHypervisor(tiny_shell)

    def hypervisor(self, directory: Path, *, available: int = 1 << 20) -> FakeHypervisor:
        self._saved.available = available
        return self._saved


async def tiny_shell(guest: ScriptedGuest) -> None:
    """The few words of a shell that the suite speaks."""
    if guest.booted:
        await guest.write(b"ready\n")
    while line := (await guest.reader.readline()).decode().strip():
        if line == "poweroff -f":
            guest.shut_down()
            return
        said = _run(guest.memory, line)
        await guest.write(f"{said}end 0\n".encode())


def _run(memory: dict[str, object], line: str) -> str:
    if line.startswith("echo $"):
        return f"{memory.get(line.removeprefix('echo $'), '')}\n"
    name, _, value = line.partition("=")
    memory[name] = value
    return ""


class Machines:
    """Makes machines for one test and ends what the test leaves."""

    def __init__(self, hypervisor: Hypervisor, rig: Rig, directory: Path) -> None:
        self.hypervisor = hypervisor
        self.rig = rig
        self.directory = directory
        self._made: list[Machine] = []
        self._places = 0

    def place(self) -> tuple[str, Path]:
        self._places += 1
        name = f"vm-{self._places}"
        (self.directory / name).mkdir()
        return name, self.directory / name

    async def boot(self) -> Machine:
        for _ in range(self.rig.boot_attempts - 1):
            with contextlib.suppress(TimeoutError):
                return await self._boot_once()
            await self._made.pop().destroy()
        return await self._boot_once()

    async def _boot_once(self) -> Machine:
        name, place = self.place()
        machine = await self.hypervisor.boot(name, self.rig.shape, place)
        self._made.append(machine)
        async with asyncio.timeout(SECONDS):
            await ready(machine)
        return machine

    async def template(self) -> Template:
        """Return the session's template, in which the guest remembers ``origin=template``."""
        found = self.hypervisor.find_template(self.rig.shape, self.rig.templates)
        return found or await self.save(await self.boot())

    async def save(self, machine: Machine) -> Template:
        """Let the machine become the session's template."""
        await run(machine, "origin=template")
        return await self.hypervisor.save(machine, self.hypervisor.template_path(self.rig.shape, self.rig.templates))

    async def clone(self, template: Template | None = None) -> Machine:
        chosen = template or await self.template()
        name, place = self.place()
        machine = await self.hypervisor.clone(name, chosen, place)
        self._made.append(machine)
        return machine

    async def restore(self, saved: Path) -> Machine:
        name, place = self.place()
        self._made.append(await self.hypervisor.restore(name, self.rig.shape, place, VmDisks(memory=str(saved))))
        return self._made[-1]

    async def end(self) -> None:
        for machine in self._made:
            await machine.destroy()
        self.hypervisor.close()
