"""The interface between the VM layer and a hypervisor. ``base.py`` implements it; ``blixard.testing`` has a fake."""

from __future__ import annotations

import asyncio
import enum
import mmap
from pathlib import Path
from typing import Protocol

import msgspec

from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.vm.image.guest_image import GuestImage


class Accelerator(enum.StrEnum):
    KVM = "kvm"
    TCG = "tcg"


class MachineShape(msgspec.Struct, frozen=True, kw_only=True):
    """The properties that a VM shares with its template."""

    image: GuestImage
    memory_mb: int
    vcpus: int = 1
    network: bool = False
    """Whether the guest has a network interface, with user-mode networking."""


class HypervisorInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The host's VM support. If ``accelerator`` is None, VMs cannot run, and ``missing`` explains what to install."""

    name: str
    version: str = ""
    accelerator: Accelerator | None = None
    missing: str = ""
    notes: tuple[str, ...] = ()
    """Remarks for ``blixard doctor``, such as why KVM is not used."""


class Template(msgspec.Struct, frozen=True, kw_only=True):
    """A saved VM to clone: its memory and device state, verified by checksum when it was opened."""

    key: str
    shape: MachineShape
    directory: Path
    origin: str = ""
    """The version and accelerator of the hypervisor that saved it, which its clones need too."""


class Machine(Protocol):
    """A running VM, for use on the event loop. Once it has exited, methods raise only where documented."""

    id: str
    directory: Path

    @property
    def pid(self) -> int:
        """The PID of its first host process, which leads the VM's own session; 0 if there is none."""

    @property
    def inbox(self) -> mmap.mmap | None:
        """The contents of the guest's small bulk transfer disk, if it has one. Closed by ``destroy``."""

    async def open_agent(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the guest agent, one connection at a time. Raises ``MachineLost``.

        The guest sees one continuous stream and cannot tell when a connection is replaced. After a cold boot, this may
        wait until the agent listens, so set a deadline.
        """

    async def pause(self) -> None:
        """Pause the vCPUs. Raises ``MachineLost``, or ``NotSupportedHere`` if the VM could not be resumed."""

    async def resume(self) -> None:
        """Resume the vCPUs. Raises ``MachineLost``."""

    @property
    def console(self) -> str:
        """The last few KB of guest and hypervisor output, for diagnosing a failed boot."""

    def private_memory(self) -> int:
        """Return the bytes of host memory that only this VM uses, or 0 if it has exited."""

    async def wait(self) -> str:
        """Wait for the VM to exit, and return the cause, such as "guest shut down" or "killed by signal 9"."""

    async def destroy(self) -> None:
        """Kill the VM immediately and remove its process, sockets and files. Idempotent."""


class Hypervisor(Protocol):
    def info(self) -> HypervisorInfo:
        """Return the host's VM support. The first call may block for seconds on a probe boot, which is cached."""

    async def boot(self, machine_id: str, shape: MachineShape, directory: Path) -> Machine:
        """Cold-boot a VM. The caller creates ``directory`` for it, and ``destroy`` removes it.

        Raises ``MachineLost``, ``NotSupportedHere`` or ``NotEnoughMemory``.
        """

    async def save(self, machine: Machine, template: Path) -> Template:
        """Atomically save a VM with an idle agent to the directory ``template``, replacing any existing template.

        The VM is destroyed, even if saving fails. Save to ``template_path`` for ``find_template`` to find the result.
        Raises ``MachineLost``, ``StoreFull`` (disk full) or ``StoreUnavailable`` (other write errors).
        """

    def template_path(self, shape: MachineShape, templates: Path) -> Path:
        """Return the path of this shape's template, ``templates/<key>``, whether or not it exists.

        ``<key>`` hashes everything that a template depends on, including the accelerator, so this may probe like
        ``info``.
        """

    def find_template(self, shape: MachineShape, templates: Path) -> Template | None:
        """Return this shape's template if an intact one exists. Corrupt or incomplete templates are removed.

        The first call in a process reads the template's memory, which takes a few tenths of a second. Thread-safe.
        """

    async def clone(self, machine_id: str, template: Template, directory: Path, disks: VmDisks = NO_DISKS) -> Machine:
        """Start a copy-on-write clone of a template and return it running. ``directory`` is as for ``boot``.

        Raises ``MachineLost``, ``NotEnoughMemory``, or ``NotFound`` if the template is missing, corrupt, or from
        before the hypervisor changed.
        """

    async def suspend(self, machine: Machine) -> None:
        """Durably save a VM to the directory ``memory`` of its disks, and destroy it. Raises like ``snapshot``."""

    async def restore(self, machine_id: str, shape: MachineShape, directory: Path, disks: VmDisks) -> Machine:
        """Continue a suspended VM. If it has a state disk, its saved memory is deleted just before it runs.

        Raises like ``clone``, or ``NotSupportedHere`` if the VM needs KVM and this host has lost it. ``NotFound`` means
        that the memory was deleted because it is corrupt or from an incompatible host. Other errors leave it intact.
        """

    async def snapshot(self, machine: Machine, saved: Path) -> None:
        """Suspend a copy of a live VM to the directory ``saved``. The VM is paused only while it is copied.

        Raises ``NotEnoughMemory``, the errors of ``save``, or ``NotSupportedHere`` if the hypervisor cannot do this.
        """

    def kill_orphans(self, directory: Path) -> int:
        """Kill the VMs under a dead manager's ``directory`` and return their number. Blocks briefly.

        VMs are identified by the locks they hold, never by a stored PID. Their directories are not removed.
        """

    def close(self) -> None:
        """Release the memory of cached templates. Running VMs are unaffected. Idempotent."""
