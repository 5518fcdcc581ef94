"""Starts one hypervisor process with the file descriptors that it needs."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from blixard.errors import MachineLost, NotEnoughMemory, NotSupportedHere
from blixard.execution.vm.guest.protocol import INBOX_BYTES
from blixard.execution.vm.hypervisor.confinement import Confinement
from blixard.execution.vm.hypervisor.contract import Accelerator, MachineShape
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, create_memory
from blixard.execution.vm.hypervisor.orphans import LOCK
from blixard.locks import FileLock


class MachineFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The file descriptors that every VM has. The hypervisor inherits all except ``writable_inbox``."""

    root: int
    inbox: int
    writable_inbox: int
    lock: int


class MachineLaunch(msgspec.Struct, frozen=True):
    """Starts one VM. A failed start cleans up everything, including the VM's directory."""

    confinement: Confinement
    accelerator: Accelerator
    shape: MachineShape
    machine_id: str
    directory: Path
    version: str = ""
    """The hypervisor's version."""

    @contextlib.contextmanager
    def open_files(self) -> Iterator[MachineFiles]:
        """Open the VM's files for the duration of its start. Raises ``NotSupportedHere``."""
        with contextlib.ExitStack() as on_error, Descriptors() as owned:
            on_error.callback(shutil.rmtree, self.directory, ignore_errors=True)
            root = owned.own(self._open_root())
            inbox = owned.own(create_memory("inbox", INBOX_BYTES))
            readable = owned.own(os.open(f"/proc/self/fd/{inbox}", os.O_RDONLY | os.O_CLOEXEC))
            lock = FileLock.create(self.directory / LOCK)
            owned.callback(lock.release)
            yield MachineFiles(root=root, inbox=readable, writable_inbox=inbox, lock=lock.fd)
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
                keep=[files.root, files.inbox, files.lock, *keep],
                links=links,
                space_mb=self.shape.memory_mb,
                file_bytes=file_bytes,
                network=self.shape.network,
                kvm=self.accelerator is Accelerator.KVM,
            )
        except OSError as error:
            if error.errno in {errno.ENOMEM, errno.EAGAIN}:
                raise NotEnoughMemory(f"the host cannot start another process: {error.strerror}") from error
            title = self.confinement.program.title
            raise MachineLost(f"machine {self.machine_id}: {title} cannot be started: {error}") from error

    def _open_root(self) -> int:
        try:
            return os.open(self.shape.image.root, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise unreadable_image_error(self.shape, error) from error


def unreadable_image_error(shape: MachineShape, error: OSError) -> NotSupportedHere:
    return NotSupportedHere(
        f"the guest image {shape.image.name!r} cannot be read: {error.strerror}: {error.filename}",
        hint="make the image readable by this user, or rebuild it with `blixard image build`",
    )
