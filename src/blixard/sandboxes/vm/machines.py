"""What a sandbox host does only for virtual machines: starting runs, and copying their directories."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from blixard.domain.lease import GrantedSecrets
from blixard.domain.rules.limits import MIB
from blixard.domain.values.vm_snapshot import VmSnapshot
from blixard.errors import InvalidRequest, NotSupportedHere
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.vm.backend.persistent import STATE_DISK, copy_sparse, link_or_copy
from blixard.execution.vm.backend.plan import vm_memory_mb
from blixard.execution.vm.hypervisor.saved import discard_suspended
from blixard.execution.vm.service import VmService
from blixard.sandboxes.copies import temporary_directory
from blixard.sandboxes.fleet.checkpoints import Checkpoints, Untrusted
from blixard.sandboxes.fleet.store import HostStore
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from blixard.sandboxes.images import PinnedImage
from blixard.sandboxes.records import PROGRAMS, VM, SandboxRecord
from blixard.sandboxes.run import SandboxRun
from blixard.sandboxes.vm.disks import drop_image
from blixard.sandboxes.vm.run import VmRun
from blixard.system.threads import finish_in_thread


class SandboxMachines:
    """Raises ``NotSupportedHere`` on a host without VMs."""

    def __init__(self, vms: VmService, settings: BackendSettings, job_store: HostStore) -> None:
        if not vms.is_available():
            raise NotSupportedHere(
                "maximum isolation needs virtual machines, which this host cannot run", hint=vms.reason
            )
        self._vms = vms
        self._settings = settings
        self._job_store = job_store

    async def close(self) -> None:
        await self._vms.close(self)

    def get_memory_mb(self, record: SandboxRecord) -> int:
        return vm_memory_mb(record.asked.memory_mb or self._settings.memory_mb)

    def has_capacity(self, records: list[SandboxRecord]) -> bool:
        """Return whether these sandboxes can run together. The manager rejects a single one that is too large."""
        limits = self._vms.vm_manager.config.routing
        sizes = list(map(self.get_memory_mb, records))
        return len(sizes) <= limits.max_vms and (sum(sizes) <= limits.memory_mb or max(sizes) > limits.memory_mb)

    async def create_run(
        self, record: SandboxRecord, directory: Path, number: int, granted: GrantedSecrets, image: PinnedImage | None
    ) -> SandboxRun:
        if image is None:  # Its permission may have been revoked.
            drop_image(directory / VM)
        return VmRun(record, directory, number, granted, image, vms=await self._vms.open(self), settings=self._settings)

    @contextlib.asynccontextmanager
    async def copy(self, source: SandboxRun | Path) -> AsyncIterator[Path]:
        """Yield a temporary copy of a running VM, or of a stopped one's directory. The caller may rename it."""
        assert isinstance(source, VmRun | Path)
        stopped = VmRun.suspended(source) if isinstance(source, VmRun) else contextlib.nullcontext(source)
        async with temporary_directory(self._settings.scratch) as target:
            async with stopped as saved:
                await finish_in_thread(_copy_files, saved, target / VM)
            yield target / VM

    async def discard_memory(self, directory: Path) -> None:
        (directory / PROGRAMS).unlink(missing_ok=True)
        await finish_in_thread(discard_suspended, directory)

    async def pack(self, run: SandboxRun) -> str:
        """Store a running VM as a checkpoint, and return the digest of the blob that refers to it."""
        namespace, call = run.record.namespace, self._job_store.call
        async with self.copy(run) as directory:
            manifest, chunks = await self._open_checkpoints(namespace).save(directory.parent)
        snapshot = VmSnapshot(manifest, chunks, await call(WorkerCalls.sign, namespace, manifest))
        return await call(WorkerCalls.put_snapshot_chunk, namespace, snapshot.encode())

    async def unpack(self, namespace: str, snapshot: VmSnapshot, target: Path) -> None:
        """Create a VM's directory from a snapshot. Without a signature that this worker trusts, use only its disk."""
        is_trusted = await self._job_store.call(WorkerCalls.verify, namespace, snapshot.manifest, snapshot.signature)
        limits = Untrusted(in_vm=True, disk=self._settings.disk_mb * MIB)
        async with temporary_directory(self._settings.scratch) as directory:
            copy = directory / "copy"
            await self._open_checkpoints(namespace).restore(copy, snapshot.manifest, None if is_trusted else limits)
            if not (copy / VM / STATE_DISK).exists():
                raise InvalidRequest("the snapshot is incomplete", field="image")
            limits.check_size((copy / VM / STATE_DISK).stat().st_size)
            (copy / VM).rename(target)

    def _open_checkpoints(self, namespace: str) -> Checkpoints:
        return Checkpoints(
            lambda content: self._job_store.call(WorkerCalls.put_snapshot_chunk, namespace, content),
            lambda digest: self._job_store.call(WorkerCalls.get_snapshot_chunk, namespace, digest),
            None,
        )


def _copy_files(source: Path, target: Path) -> None:
    target.mkdir(mode=0o700)
    for path in source.iterdir():
        (copy_sparse if path.name == STATE_DISK else link_or_copy)(path, target / path.name)
