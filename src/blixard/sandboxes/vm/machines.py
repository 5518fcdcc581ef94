"""What a sandbox host does only for virtual machines: starting runs, and copying their directories."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from blixard.domain.lease import GrantedSecrets
from blixard.domain.rules.limits import MIB
from blixard.errors import InvalidRequest, NotSupportedHere
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.microvm.persistent import STATE_DISK, copy_sparse, link_or_copy
from blixard.execution.backends.microvm.plan import vm_memory_mb
from blixard.execution.threads import finish_in_thread
from blixard.execution.vm.hypervisor.saved import MANIFEST, discard_suspended
from blixard.execution.vm.service import VmService
from blixard.filesystem import sync_tree, translate_os_errors
from blixard.sandboxes.images import PinnedImage
from blixard.sandboxes.job_store import HostStore
from blixard.sandboxes.records import PROGRAMS, VM, SandboxRecord
from blixard.sandboxes.run import SandboxRun
from blixard.sandboxes.vm.archive import SnapshotReader, pack_files, pack_signature
from blixard.sandboxes.vm.disks import drop_image
from blixard.sandboxes.vm.run import VmRun


class SandboxMachines:
    """Raises ``NotSupportedHere`` on a host without VMs. ``max_snapshot_bytes`` limits an unpacked snapshot."""

    def __init__(
        self, vms: VmService, settings: BackendSettings, job_store: HostStore, max_snapshot_bytes: int
    ) -> None:
        if not vms.is_available():
            raise NotSupportedHere(
                "maximum isolation needs virtual machines, which this host cannot run", hint=vms.reason
            )
        self._vms = vms
        self._settings = settings
        self._job_store = job_store
        self._max_snapshot_bytes = max_snapshot_bytes

    async def close(self) -> None:
        await self._vms.close(self)

    def has_capacity(self, records: list[SandboxRecord]) -> bool:
        """Return whether these sandboxes can run together. The manager rejects a single one that is too large."""
        limits = self._vms.vm_manager.config.routing
        sizes = [vm_memory_mb(record.asked.memory_mb or self._settings.memory_mb) for record in records]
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
        async with self._temporary_directory() as target:
            async with stopped as saved:
                await finish_in_thread(_copy_files, saved, target)
            yield target

    async def discard_memory(self, directory: Path) -> None:
        (directory / PROGRAMS).unlink(missing_ok=True)
        await finish_in_thread(discard_suspended, directory)

    async def pack(self, run: SandboxRun) -> str:
        """Store a snapshot of a running VM, and return the digest of its blob."""
        namespace = run.record.namespace

        async def stream(directory: Path) -> AsyncIterator[bytes]:
            digest, chunks = hashlib.sha256(), pack_files(directory)
            while chunk := await finish_in_thread(lambda: next(chunks, b"")):
                digest.update(chunk)
                yield chunk
            yield pack_signature(await self._job_store.sign(namespace, digest.hexdigest()))

        async with self.copy(run) as directory:
            return await self._job_store.put_blob(namespace, stream(directory))

    async def unpack(self, namespace: str, digest: str, target: Path) -> None:
        """Create a VM's directory from a snapshot. Raises ``InvalidRequest``."""
        async with self._temporary_directory() as directory:
            reader = SnapshotReader(directory, self._max_snapshot_bytes)
            async for chunk in self._job_store.read_blob(digest):
                await finish_in_thread(reader.feed, chunk)
            if reader.signature is None or not (directory / STATE_DISK).exists():
                raise InvalidRequest("the snapshot is incomplete", field="image")
            if (size := (directory / STATE_DISK).stat().st_size // MIB) > self._settings.disk_mb:
                raise InvalidRequest(f"the snapshot has a disk of {size} MiB", hint="increase sandbox.disk")
            expected = await self._job_store.sign(namespace, reader.digest.hexdigest())
            if not hmac.compare_digest(expected.encode(), reader.signature.encode()):
                await finish_in_thread(_keep_state_disk, directory)
            await finish_in_thread(sync_tree, directory)
            directory.rename(target)

    @contextlib.asynccontextmanager
    async def _temporary_directory(self) -> AsyncIterator[Path]:
        with translate_os_errors(self._settings.scratch, "the copy of the sandbox"):
            directory = tempfile.mkdtemp(dir=self._settings.scratch)
            try:
                yield Path(directory)
            finally:
                await asyncio.to_thread(remove_tree, directory)


def _copy_files(source: Path, target: Path) -> None:
    for path in source.iterdir():
        (copy_sparse if path.name == STATE_DISK else link_or_copy)(path, target / path.name)


def _keep_state_disk(directory: Path) -> None:
    for path in directory.iterdir():
        if path.name != STATE_DISK:
            path.unlink()
    (directory / MANIFEST).touch()  # This lets the first run report that there was memory.
