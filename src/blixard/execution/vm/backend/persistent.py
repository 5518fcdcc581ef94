"""A VM whose disks and memory are kept in a directory, from which any worker can continue it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from blixard.domain.grants import Grants
from blixard.domain.rules.limits import MIB
from blixard.errors import MachineLost
from blixard.execution.backends.contract import BackendSettings, Execution, MountedImage
from blixard.execution.backends.sandbox.host_forwarder import copy_stream
from blixard.execution.backends.vm_disks import VmDisks
from blixard.execution.vm.backend.backend import run_setup_job
from blixard.execution.vm.backend.plan import plan_job
from blixard.execution.vm.backend.relay import GuestConnection, Relay, start_relay
from blixard.execution.vm.hypervisor.guest_memory import copy_data
from blixard.execution.vm.hypervisor.saved import discard_suspended
from blixard.execution.vm.image.ext4 import create_empty_disk
from blixard.execution.vm.lease import VmRequirements
from blixard.execution.vm.manager import VmManager
from blixard.execution.vm.pool import Lease
from blixard.system.filesystem import sync_path
from blixard.system.threads import finish_in_thread

STATE_DISK, SYSTEM_DISK = "state.ext4", "system.ext4"
FIRST_SYSTEM_DISK = "first-system.ext4"
"""Without a base, the state disk holds changes to this guest image, even if a newer one runs the agent."""
_TEMPORARY = "new"


class VmSize(msgspec.Struct, frozen=True):
    memory_mb: int
    vcpus: int


class PersistentVm:
    """Runs ``execution``, whose command is a function and its arguments, as root in the background.

    The image's disks must be in ``directory``, as ``<name>.ext4``. After ``stop``, the VM can be started again.
    """

    def __init__(
        self,
        vms: VmManager,
        settings: BackendSettings,
        directory: Path,
        execution: Execution,
        warn: Callable[[str], None],
    ) -> None:
        self._vms = vms
        self._settings = settings
        self._directory = directory
        self._execution = execution
        self._warn = warn
        self._lease: Lease | None = None
        self._relay: Relay | None = None
        self._bridges: set[asyncio.Task[None]] = set()

    @property
    def lost(self) -> asyncio.Future[str]:
        """See ``VmLease``."""
        return self._get_lease().lost

    async def boot(self) -> VmSize:
        """Start from the disks, discarding any saved memory. Raises ``AttemptRefused``, and like ``acquire``."""
        await finish_in_thread(self._prepare_disks)
        image = self._execution.image or MountedImage()
        image = msgspec.structs.replace(image, disks=self._find_disks(), is_writable=True)
        execution = msgspec.structs.replace(self._execution, image=image)
        plan = await asyncio.to_thread(plan_job, execution, self._settings)
        lease = await self._acquire(plan.need)
        await finish_in_thread(link_or_copy, lease.system_disk, self._directory / SYSTEM_DISK)
        plan = msgspec.structs.replace(plan, order=msgspec.structs.replace(plan.order, entry="daemon"))
        spec = msgspec.structs.replace(execution.spec, grants=Grants())  # The job needs no relay of its own.
        await run_setup_job(msgspec.structs.replace(execution, spec=spec), plan, lease, self._settings)
        self._relay = start_relay(lease.link, execution, self._warn, self._settings)
        return VmSize(plan.need.memory_mb, plan.need.vcpus)

    async def resume(self, size: VmSize) -> None:
        """Continue from the saved memory. Raises like ``acquire`` and ``Hypervisor.restore``."""
        execution = self._execution
        need = VmRequirements(
            namespace=execution.ref.namespace,
            job_id=execution.ref.job_id,
            memory_mb=size.memory_mb,
            vcpus=size.vcpus,
            network=execution.spec.grants.network,
            disks=self._find_disks(),
        )
        self._relay = start_relay((await self._acquire(need)).link, execution, self._warn, self._settings)

    async def suspend(self) -> None:
        """Save the memory, and stop. Raises like ``Hypervisor.suspend``."""
        try:
            await self._disconnect()
            await self._vms.suspend_vm(self._get_lease().id)
        finally:
            await self.stop(flush=False)

    async def stop(self, *, flush: bool) -> None:
        """Stop the VM, with ``flush`` after letting the guest write its changes to the disk. Idempotent."""
        lease, self._lease = self._lease, None
        if lease is None:
            return
        try:
            await self._disconnect()
            if flush:
                with contextlib.suppress(MachineLost):
                    await lease.link.quiesce()
        finally:
            await self._vms.release(lease, broken=False)

    @contextlib.contextmanager
    def listen(self, path: str) -> Iterator[asyncio.Task[socket.socket]]:
        """Create a Unix socket in the guest, and yield the task that accepts one connection. Raises ``MachineLost``."""
        connection = GuestConnection(self._get_lease().link, path)
        accepting = asyncio.create_task(self._accept(connection), name="accept from a guest")
        try:
            yield accepting
        finally:
            if accepting.cancel() or accepting.cancelled() or accepting.exception():
                connection.abort()

    async def _accept(self, connection: GuestConnection) -> socket.socket:
        if not await connection.read():
            raise MachineLost("the virtual machine stopped before it connected")
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        task = asyncio.create_task(_bridge(connection, ours), name="relay a guest's connection")
        self._bridges.add(task)
        task.add_done_callback(self._bridges.discard)
        return theirs

    async def _acquire(self, need: VmRequirements) -> Lease:
        self._lease = await self._vms.acquire(need)
        return self._lease

    def _get_lease(self) -> Lease:
        if self._lease is None:
            raise MachineLost("the virtual machine is not running", hint="try again")
        return self._lease

    async def _disconnect(self) -> None:
        relay, self._relay = self._relay, None
        for task in self._bridges:
            task.cancel()
        await asyncio.gather(*self._bridges, return_exceptions=True)
        if relay is not None:
            await relay.close()

    def _prepare_disks(self) -> None:
        directory = self._directory
        discard_suspended(directory)
        (directory / _TEMPORARY).unlink(missing_ok=True)
        if not (directory / STATE_DISK).exists():
            create_empty_disk(directory / _TEMPORARY, self._settings.disk_mb * MIB, has_journal=True)
            (directory / _TEMPORARY).rename(directory / STATE_DISK)
        if (disks := self._find_disks()).system and not disks.base:
            (directory / SYSTEM_DISK).rename(directory / FIRST_SYSTEM_DISK)
        (directory / SYSTEM_DISK).unlink(missing_ok=True)
        sync_path(directory)

    def _find_disks(self) -> VmDisks:
        found = {path.name: str(path) for path in self._directory.glob("*.ext4")}
        return VmDisks(
            base=found.get("base.ext4") or found.get(FIRST_SYSTEM_DISK),
            layer=found.get("layer.ext4"),
            files=found.get("files.ext4"),
            state=found.get(STATE_DISK),
            system=found.get(SYSTEM_DISK),
            memory=str(self._directory),
        )


async def _bridge(connection: GuestConnection, local: socket.socket) -> None:
    reader, writer = await asyncio.open_unix_connection(sock=local)
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(copy_stream(reader, connection), name="send to a guest")
            tasks.create_task(copy_stream(connection, writer), name="receive from a guest")
        writer.close()
        await writer.wait_closed()
    except* OSError:
        pass  # One side has disconnected, which the other learns below.
    finally:
        connection.abort()
        writer.transport.abort()


def link_or_copy(source: Path, target: Path) -> None:
    """Give a file that is never modified another name, or copy it to another file system."""
    try:
        os.link(source, target)
    except OSError:
        copy_sparse(source, target)


def copy_sparse(source: Path, target: Path) -> None:
    """Copy a file atomically and durably, keeping its holes."""
    temporary = target.with_name(_TEMPORARY)
    with source.open("rb") as old, temporary.open("wb") as new:
        new.truncate(os.fstat(old.fileno()).st_size)
        copy_data(old.fileno(), new.fileno())
        os.fsync(new.fileno())
    temporary.rename(target)
