"""Starts one hypervisor process with the file descriptors that it needs."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import stat
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from blixard.errors import MachineLost, NotEnoughMemory, NotSupportedHere
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.guest.protocol import DISKS, INBOX_BYTES
from blixard.execution.vm.hypervisor.confinement import NOBODY, Confinement
from blixard.execution.vm.hypervisor.contract import Accelerator, MachineShape
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, create_memory
from blixard.execution.vm.hypervisor.orphans import LOCK
from blixard.execution.vm.image.manifest import READ_ONLY
from blixard.system.locks import FileLock

PLACEHOLDER_BYTES = 4096
CONNECTIONS_PER_OPEN_FILE = 4
"""A guest's limit applies to each of its processes, and QEMU keeps a UDP socket for minutes after its last use."""


class MachineFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The file descriptors that every VM has. The hypervisor inherits all except ``writable_inbox``."""

    root: int
    inbox: int
    writable_inbox: int
    lock: int
    disks: dict[str, int]
    """Each of ``DISKS``, or its placeholder."""


class MachineLaunch(msgspec.Struct, frozen=True):
    """Starts one VM. A failed start cleans up everything, including the VM's directory."""

    confinement: Confinement
    accelerator: Accelerator
    shape: MachineShape
    machine_id: str
    directory: Path
    version: str = ""
    """The hypervisor's version."""
    disks: VmDisks = NO_DISKS
    guest_open_files: int = 0
    """The open file limit of a job's process."""
    machine_type: str = ""
    """The version of the virtual hardware. A restored VM keeps the one that it was booted with."""

    @property
    def origin(self) -> str:
        """See ``Template.origin``."""
        return describe_origin(self.version, self.accelerator)

    @contextlib.contextmanager
    def open_files(self) -> Iterator[MachineFiles]:
        """Open the VM's files for the duration of its start. Raises ``NotSupportedHere``."""
        with contextlib.ExitStack() as on_error, Descriptors() as owned:
            on_error.callback(shutil.rmtree, self.directory, ignore_errors=True)
            root = self._open_disk("system", owned) if self.disks.system else owned.own(self._open_root())
            inbox = owned.own(create_memory("inbox", INBOX_BYTES))
            readable = owned.own(os.open(f"/proc/self/fd/{inbox}", os.O_RDONLY | os.O_CLOEXEC))
            lock = FileLock.create(self.directory / LOCK)
            owned.callback(lock.release)
            disks = {name: self._open_disk(name, owned) for name in DISKS}
            yield MachineFiles(root=root, inbox=readable, writable_inbox=inbox, lock=lock.fd, disks=disks)
            on_error.pop_all()

    def spawn(
        self,
        arguments: list[str],
        files: MachineFiles,
        *,
        keep: Sequence[int] = (),
        links: Mapping[str, int] = {},
        file_bytes: int = 0,
    ) -> subprocess.Popen[bytes]:
        """Start the process; see ``Confinement.start``. Raises ``MachineLost`` or ``NotEnoughMemory``."""
        try:
            return self.confinement.start(
                arguments,
                keep=[files.root, files.inbox, files.lock, *files.disks.values(), *keep],
                links=links,
                space_mb=self.shape.memory_mb,
                vcpus=self.shape.vcpus,
                connections=CONNECTIONS_PER_OPEN_FILE * self.guest_open_files if self.shape.network else 0,
                file_bytes=max(file_bytes, os.fstat(files.disks["state"]).st_size if self.disks.state else 0),
                network=self.shape.network,
                kvm=self.accelerator is Accelerator.KVM,
            )
        except OSError as error:
            if error.errno in {errno.ENOMEM, errno.EAGAIN}:
                raise NotEnoughMemory(f"the host cannot start another process: {error.strerror}") from error
            title = self.confinement.program.title
            raise MachineLost(f"machine {self.machine_id}: {title} cannot be started: {error}") from error

    def _open_disk(self, name: str, owned: Descriptors) -> int:
        """Open one of the VM's own disks. Raises ``MachineLost``."""
        path = getattr(self.disks, name) or f"/proc/self/fd/{owned.own(create_memory(name, PLACEHOLDER_BYTES))}"
        try:
            disk = owned.own(os.open(path, (os.O_RDWR if name == "state" else os.O_RDONLY) | os.O_CLOEXEC))
            # Firecracker reopens its disks, possibly as another user. It must not be able to write to shared ones.
            if name == "state":
                fcntl.flock(disk, fcntl.LOCK_EX | fcntl.LOCK_NB)  # A second VM would corrupt the file system.
                if os.geteuid() == 0 and self.disks.state:
                    os.fchown(disk, NOBODY, NOBODY)
            elif stat.S_IMODE(os.fstat(disk).st_mode) != READ_ONLY:
                os.fchmod(disk, READ_ONLY)
        except OSError as error:
            reason = "another VM is using it" if isinstance(error, BlockingIOError) else error.strerror
            raise MachineLost(f"machine {self.machine_id}: cannot open the disk {path}: {reason}") from error
        return disk

    def _open_root(self) -> int:
        try:
            return os.open(self.shape.image.root, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise unreadable_image_error(self.shape, error) from error


def describe_origin(version: str, accelerator: Accelerator) -> str:
    return f"version {version} with {accelerator}"


def unreadable_image_error(shape: MachineShape, error: OSError) -> NotSupportedHere:
    return NotSupportedHere(
        f"the guest image {shape.image.name!r} cannot be read: {error.strerror}: {error.filename}",
        hint="make the image readable by this user, or rebuild it with `blixard image build`",
    )
