"""The Firecracker hypervisor, which requires KVM. See DESIGN.md for how it differs from QEMU."""

from __future__ import annotations

import asyncio
import functools
import logging
import platform
from pathlib import Path

from blixard.errors import NotSupportedHere
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.guest.protocol import DISKS, VSOCK_VARIABLE
from blixard.execution.vm.hypervisor.accelerator import check_kvm_device
from blixard.execution.vm.hypervisor.base import BaseHypervisor, OnLoaded
from blixard.execution.vm.hypervisor.confinement import FIRECRACKER, LINKS, Confinement, can_access_sandboxes
from blixard.execution.vm.hypervisor.contract import Accelerator, Machine, MachineShape, Template
from blixard.execution.vm.hypervisor.definition import KERNEL_ARGUMENTS
from blixard.execution.vm.hypervisor.elf_kernel import idle_kernel, unpack_kernel
from blixard.execution.vm.hypervisor.firecracker_machine import (
    CANNOT_PAUSE,
    VSOCK_PATH,
    FirecrackerMachine,
    start_firecracker,
)
from blixard.execution.vm.hypervisor.firecracker_versions import check_support, recommend_version
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, create_memory_from_bytes
from blixard.execution.vm.hypervisor.host_memory import MemoryReservations
from blixard.execution.vm.hypervisor.launch import MachineLaunch, unreadable_image_error
from blixard.execution.vm.hypervisor.machine import destroy_on_error
from blixard.execution.vm.hypervisor.trimming import MemoryTrimmer

BOOT_ARGUMENTS = f"{KERNEL_ARGUMENTS} reboot=k pci=off i8042.noaux i8042.nomux i8042.dumbkbd {VSOCK_VARIABLE}=1"
"""Firecracker exits when the guest resets through the keyboard controller, the only part of it that is emulated."""
GUEST_CID = 3
NO_NESTING = (("0x1", 5), ("0x80000001", 2))
"""The CPUID leaves and bits in ECX that announce VMX and SVM."""
USE_QEMU = 'use a worker with vm.hypervisor = "qemu"'
_VSOCK_DRIVER = b"modules/vsock.ko\0"
"""The name of an entry that the initrds of older images lack."""
CANNOT_CLONE = "1.16.0"
"""A clone hangs if a vsock packet was in flight: https://github.com/firecracker-microvm/firecracker/issues/5969"""
_BOOT_WARNING = f"clones can hang in Firecracker {CANNOT_CLONE}, so every VM boots from scratch, which is slower"
logger = logging.getLogger(__name__)


class FirecrackerHypervisor(BaseHypervisor):
    """Requires firecracker, bubblewrap and /dev/kvm; ``info`` reports what is missing."""

    program = FIRECRACKER
    definition_version = 2
    _has_warned = False

    def _choose_accelerator(self, kernel: Path | None, *, retry: bool = False) -> tuple[Accelerator, tuple[str, ...]]:
        del kernel, retry  # there is no fallback, so a probe would only delay the error
        if reason := check_kvm_device():
            raise NotSupportedHere(f"Firecracker needs KVM, but {reason}", hint=f"enable KVM, or {USE_QEMU}")
        if not can_access_sandboxes():
            raise NotSupportedHere(
                "a root worker needs CAP_SYS_PTRACE to reach Firecracker's sockets",
                hint="grant the capability, or run the worker as an ordinary user in the kvm group",
            )
        self._accelerator = Accelerator.KVM
        notes = [_BOOT_WARNING] if self._version == CANNOT_CLONE else []
        if self._version in CANNOT_PAUSE:
            notes.append(f"Firecracker {self._version} cannot pause VMs; {recommend_version()}, or use QEMU")
        return self._accelerator, (*notes, *check_support(self._version))

    def _read_machine_types(self, confinement: Confinement, version: str) -> list[str]:
        del confinement
        return [version]  # Even a patch release can change the format of snapshots.

    def _expect_accelerators(self) -> list[Accelerator]:
        return [Accelerator.KVM]

    def _describe(self, accelerator: Accelerator, machine_type: str) -> str:
        """Add the host's kernel, because Firecracker saves KVM's state without translating it."""
        return f"{super()._describe(accelerator, machine_type)} with Linux {platform.release()}"

    async def _prepare(
        self, machine_id: str, shape: MachineShape, directory: Path, disks: VmDisks = NO_DISKS
    ) -> MachineLaunch:
        if shape.network:
            raise NotSupportedHere(
                "Firecracker VMs have no network interface, which --allow-net requires",
                hint=f"list the hosts with --allow-host, or {USE_QEMU}",
            )
        return await super()._prepare(machine_id, shape, directory, disks)

    async def clone(self, machine_id: str, template: Template, directory: Path, disks: VmDisks = NO_DISKS) -> Machine:
        if self._version != CANNOT_CLONE or not template.shape.image.digest:  # the self-test's VM sends no packets
            return await super().clone(machine_id, template, directory, disks)
        if not self._has_warned:
            self._has_warned = True
            logger.warning("%s; %s", _BOOT_WARNING, recommend_version())
        # Templates are always freshly booted guests, because running VMs cannot be snapshotted.
        return await self._boot(await self._prepare(machine_id, template.shape, directory, disks), can_save=False)

    async def _boot(self, launch: MachineLaunch, *, can_save: bool = True) -> FirecrackerMachine:
        with Descriptors() as owned:
            kernel, initrd = map(owned.own, await asyncio.to_thread(_load_boot_files, launch.shape))
            arguments = f"{BOOT_ARGUMENTS} {self._kernel_arguments}"
            return await _start_guest(
                launch, {"kernel": kernel, "initrd": initrd}, can_save=can_save, boot_args=arguments
            )

    async def _boot_empty(self, launch: MachineLaunch) -> FirecrackerMachine:
        with Descriptors() as owned:
            return await _start_guest(launch, {"kernel": owned.own(create_memory_from_bytes("kernel", idle_kernel()))})

    async def _restore(
        self, launch: MachineLaunch, memory: int, state: bytes, on_loaded: OnLoaded | None = None
    ) -> FirecrackerMachine:
        with Descriptors() as owned:
            files = {"memory": memory, "state": owned.own(create_memory_from_bytes("state", state))}
            machine = start_firecracker(launch, files, can_save=launch.disks.memory is not None)
        async with destroy_on_error(machine):
            if self._owns_memory(launch):  # Unlike QEMU, Firecracker maps even a VM's own memfd copy-on-write.
                machine.start_trimming(memory, MemoryTrimmer(memory))
            await machine.connect()
            backend = {"backend_type": "File", "backend_path": f"{LINKS}/memory"}
            await machine.call(
                "PUT",
                "/snapshot/load",
                snapshot_path=f"{LINKS}/state",
                mem_backend=backend,
                resume_vm=on_loaded is None,
            )
            if on_loaded is not None:
                await on_loaded()
                await machine.resume()
            if launch.disks.system is not None:
                await machine.displace_saved_connection()
            if launch.shape.image.digest:  # the empty VM of the self-test has no agent
                await machine.connect_agent()  # Connect now, since a paused guest cannot accept connections.
        return machine

    async def suspend(self, machine: Machine) -> None:
        assert isinstance(machine, FirecrackerMachine)
        # A snapshot allocates all of the guest's memory by reading it, and the same again by writing it to a memfd.
        async with self._reservations.reserve(2 * machine.shape.memory_mb) as is_reserved:
            machine.saves_to_disk = not is_reserved
            await super().suspend(machine)

    @functools.cached_property
    def _reservations(self) -> MemoryReservations:
        return MemoryReservations(self._available)

    async def snapshot(self, machine: Machine, saved: Path) -> None:
        del saved
        raise NotSupportedHere(
            f"Firecracker cannot snapshot the running VM {machine.id}: that would reset its agent's connection",
            hint=f"to snapshot or fork a VM, {USE_QEMU}",
        )


def _load_boot_files(shape: MachineShape) -> tuple[int, int]:
    """Return memfds with the ELF kernel and the initrd. Raises ``NotSupportedHere``."""
    try:
        kernel, initrd = shape.image.kernel.read_bytes(), shape.image.initrd.read_bytes()
    except OSError as error:
        raise unreadable_image_error(shape, error) from error
    if _VSOCK_DRIVER not in initrd:
        raise NotSupportedHere(
            f"the guest image {shape.image.name!r} was built without the drivers that Firecracker needs",
            hint="select the image by its name, which updates it, or rebuild it with `blixard image build`",
        )
    return unpack_kernel(kernel), create_memory_from_bytes("initrd", initrd)


async def _start_guest(
    launch: MachineLaunch, files: dict[str, int], *, can_save: bool = True, **boot: str
) -> FirecrackerMachine:
    """Define the virtual hardware and boot it. ``files`` holds the kernel and, optionally, the initrd."""
    machine, shape = start_firecracker(launch, files, can_save=can_save), launch.shape
    boot |= {"initrd_path": f"{LINKS}/initrd"} if "initrd" in files else {}
    async with destroy_on_error(machine):
        await machine.connect()
        await machine.call("PUT", "/machine-config", vcpu_count=shape.vcpus, mem_size_mib=shape.memory_mb)
        await machine.call("PUT", "/cpu-config", cpuid_modifiers=[_clear_bit(*feature) for feature in NO_NESTING])
        await machine.call("PUT", "/boot-source", kernel_image_path=f"{LINKS}/kernel", **boot)
        for name in ("root", "inbox", *(f"{disk}_disk" for disk in DISKS)):  # The guest relies on this order.
            is_state = name == "state_disk"
            await machine.call(
                "PUT",
                f"/drives/{name}",
                drive_id=name,
                path_on_host=f"{LINKS}/{name}",
                is_root_device=False,
                is_read_only=not is_state,
                cache_type="Writeback" if is_state else "Unsafe",  # "Unsafe" ignores the guest's flushes
            )
        await machine.call("PUT", "/vsock", guest_cid=GUEST_CID, uds_path=VSOCK_PATH)
        await machine.call("PUT", "/actions", action_type="InstanceStart")
    return machine


def _clear_bit(leaf: str, bit: int) -> dict[str, object]:
    """Return a modifier for a CPU template. In its bitmap, ``x`` leaves a bit unchanged."""
    bitmap = f"0b{'x' * (31 - bit)}0{'x' * bit}"
    return {"leaf": leaf, "subleaf": "0x0", "flags": 0, "modifiers": [{"register": "ecx", "bitmap": bitmap}]}
